//! How the members of a cluster find each other after their addresses have changed.
//!
//! The log cannot tell addresses: a member that has moved may be needed for a majority, and one that lags must
//! answer a leader that has joined later. So each member regularly *greets* every address at which another one may
//! be. The greeting tells that member where the sender is. The answer lists the addresses that it knows.
//!
//! Such a list may be outdated, so an address in it is only greeted. A member that is there learns the sender's
//! address, and tells its own with its next greeting.

use crate::simulation;
use futures::StreamExt;
use futures::future::{BoxFuture, join_all};
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior};

/// A member that is silent for so long is down.
pub const DOWN_AFTER: Duration = Duration::from_secs(2);
/// Beyond so many, the member with the lowest id is forgotten.
const HEARD_MAX: usize = 64;

/// What a member says of itself and of the others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Whereabouts {
    /// Its id.
    pub member: u64,
    /// Where it is.
    pub address: String,
    /// The members that it knows, by id. An address is empty if it is unknown.
    pub members: BTreeMap<u64, String>,
}

/// The last word of each other member. `G` is the rest of the host's greeting.
pub struct Heard<G>(Mutex<BTreeMap<u64, (Instant, Whereabouts, G)>>);

impl<G> Default for Heard<G> {
    fn default() -> Self {
        Heard(Mutex::default())
    }
}

impl<G: Clone> Heard<G> {
    /// The caller has checked that the sender is another member of this cluster.
    pub fn note(&self, sender: Whereabouts, greeting: G) {
        let mut heard = self.0.lock();
        heard.insert(sender.member, (Instant::now(), sender, greeting));
        if heard.len() > HEARD_MAX {
            heard.pop_first();
        }
    }

    /// Notes that `member` is still up, and returns its last greeting.
    pub fn renew(&self, member: u64) -> Option<G> {
        let mut heard = self.0.lock();
        let (at, _, greeting) = heard.get_mut(&member)?;
        *at = Instant::now();
        Some(greeting.clone())
    }

    /// The last greetings of the members that are up.
    #[must_use]
    pub fn up(&self) -> BTreeMap<u64, G> {
        let heard = self.0.lock();
        let up = heard.iter().filter(|(_, (at, ..))| at.elapsed() < DOWN_AFTER);
        up.map(|(member, (.., greeting))| (*member, greeting.clone())).collect()
    }

    /// Where `member` was heard last.
    #[must_use]
    pub fn address(&self, member: u64) -> Option<String> {
        self.0.lock().get(&member).map(|(_, sender, _)| sender.address.clone())
    }

    /// The `seeds`, and all addresses that this member or a running one knows.
    fn addresses_to_greet(&self, own: &Whereabouts, seeds: &[String]) -> BTreeSet<String> {
        let heard = self.0.lock();
        let up = heard.values().filter(|(at, ..)| at.elapsed() < DOWN_AFTER);
        let known = up.map(|(_, sender, _)| sender).chain([own]).flat_map(|sender| {
            let others = sender.members.iter().filter(|(member, _)| **member != own.member);
            others.map(|(_, address)| address).chain([&sender.address])
        });
        let is_other = |address: &&String| !address.is_empty() && **address != own.address;
        known.chain(seeds).filter(is_other).cloned().collect()
    }
}

/// The host's side of the greetings.
pub trait Greeter {
    /// The answer to a greeting.
    type Answer;
    /// What the host keeps of each member in [`Heard`].
    type Kept: Clone;
    /// Why the greetings end.
    type End;

    /// The host notes there whom it hears.
    fn heard(&self) -> &Heard<Self::Kept>;

    /// Called before each round.
    fn begin_round(&self) -> ControlFlow<Self::End, Whereabouts>;

    /// Closes the connections to all other addresses.
    fn keep_connections(&self, addresses: &BTreeSet<String>);

    /// Exchanges greetings, within a time limit. `None` unless another member of this cluster answers.
    fn greet(&self, address: String) -> BoxFuture<'_, Option<Self::Answer>>;
}

/// Begins a round of greetings in each `interval`. Rounds overlap, so a silent address delays no greeting of
/// another. `end_round` gets the answers from the addresses that the host knows, and waits for no other.
pub async fn run<H: Greeter>(
    host: &H,
    seeds: &[String],
    interval: Duration,
    mut end_round: impl FnMut(Vec<H::Answer>),
) -> H::End {
    let mut ticks = tokio::time::interval(interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut rounds, mut guesses) = (FuturesUnordered::new(), FuturesUnordered::new());
    loop {
        simulation::select! {
            _ = ticks.tick() => {
                let own = match host.begin_round() {
                    ControlFlow::Continue(own) => own,
                    ControlFlow::Break(end) => return end,
                };
                let addresses = host.heard().addresses_to_greet(&own, seeds);
                host.keep_connections(&addresses);
                let (known, guessed): (Vec<_>, Vec<_>) =
                    addresses.into_iter().partition(|it| own.members.values().any(|at| at == it));
                rounds.push(join_all(known.into_iter().map(|address| host.greet(address))));
                guesses.extend(guessed.into_iter().map(|address| host.greet(address)));
            }
            Some(answers) = rounds.next() => end_round(answers.into_iter().flatten().collect()),
            Some(_) = guesses.next() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(member: u64, address: &str, known: [&str; 3]) -> Whereabouts {
        let members = (1..).zip(known.map(String::from)).collect();
        Whereabouts { member, address: address.to_owned(), members }
    }

    #[test]
    fn a_member_greets_every_address_at_which_another_one_may_be() {
        let (heard, own) = (Heard::default(), member(1, "new-1", ["new-1", "old-2", ""]));
        let seeds = ["new-1", "seed"].map(String::from);
        let greeted = || Vec::from_iter(heard.addresses_to_greet(&own, &seeds));
        assert_eq!(greeted(), ["old-2", "seed"]);
        heard.note(member(2, "new-2", ["old-1", "new-2", "new-3"]), ());
        assert_eq!(greeted(), ["new-2", "new-3", "old-2", "seed"]);

        heard.0.lock().values_mut().for_each(|(at, ..)| *at -= DOWN_AFTER);
        assert_eq!(greeted(), ["old-2", "seed"]);
        assert_eq!((heard.up().len(), heard.address(2)), (0, Some("new-2".to_owned())));
    }
}
