//! How a newcomer finds its cluster, or decides that there is none.
//!
//! It founds one only if *every* other address of `--members` answers that it is a newcomer with the
//! same list, and only the first of them does. Silence proves nothing: the cluster may be down.
//! Members that expect one of theirs at this address greet it, and are followed even without
//! `--members`: the first member of a cluster that has grown may still have its old command line.
//! With `--bootstrap never`, which is the default beyond loopback, it also needs an administrator's
//! permission (`founding.rs`).

use super::GREETING_INTERVAL;
use super::peers::{greet, is_original};
use crate::client::{channel, reason};
use crate::config::Bootstrap;
use crate::data_dir::Identity;
use flotilla_placement::pb::members_client::MembersClient;
use flotilla_placement::pb::members_server::Members;
use flotilla_placement::pb::{Greeting, JoinResponse};
use flotilla_raftstore::host::first_start::{self, Obstacle, Step};
use flotilla_raftstore::host::greetings::DOWN_AFTER;
use flotilla_server::context::NodeContext;
use flotilla_server::health::{Health, Phase};
use futures::future::join_all;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Request, Response, Status};

/// How long a newcomer listens for members before it founds a cluster.
const LISTEN_TIME: Duration = GREETING_INTERVAL.saturating_mul(3);
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// A permission to found a cluster must not outlast the command that gave it.
const PERMISSION_LIFETIME: Duration = Duration::from_secs(3);

/// An address, and who is there.
type Answer = (String, Result<Greeting, String>);

/// The flag by which the operator has listed the members. Messages use its name and its addresses.
#[derive(Clone, Copy)]
pub(crate) enum List {
    Members,
    /// It has the addresses of the stores. Each member has the port after that of its store.
    Peers,
}

impl List {
    fn flag(self) -> &'static str {
        match self {
            List::Members => "--members",
            List::Peers => "--peers",
        }
    }

    /// What the list has for the member at `address`.
    fn entry(self, address: &str) -> String {
        let of_store = || {
            let (host, port) = address.rsplit_once(':')?;
            Some(format!("{host}:{}", port.parse::<u16>().ok()?.checked_sub(1)?))
        };
        match self {
            List::Members => address.to_owned(),
            List::Peers => of_store().unwrap_or_else(|| address.to_owned()),
        }
    }

    /// For a failed call. A firewall may block only the member's port, so the text keeps that.
    fn port(self, address: &str) -> String {
        match self {
            List::Members => address.to_owned(),
            List::Peers => {
                format!("{address}, the second port of the peer {}", self.entry(address))
            }
        }
    }
}

/// A process with an empty directory.
pub(crate) struct Newcomer {
    node: Arc<NodeContext>,
    own: Greeting,
    bootstrap: Bootstrap,
    list: List,
    permitted_at: Mutex<Option<Instant>>,
    /// The address of the last member that expected another one here.
    expected_by: Mutex<Option<(Instant, String)>>,
}

impl Newcomer {
    pub(crate) fn new(
        node: &Arc<NodeContext>,
        own: Greeting,
        bootstrap: Bootstrap,
        list: List,
    ) -> Newcomer {
        let (permitted_at, expected_by) = Default::default();
        Newcomer { node: Arc::clone(node), own, bootstrap, list, permitted_at, expected_by }
    }

    /// Suspends `--bootstrap never` for [`PERMISSION_LIFETIME`].
    pub(crate) fn permit_founding(&self) {
        *self.permitted_at.lock() = Some(Instant::now());
    }

    fn may_found(&self) -> bool {
        self.bootstrap == Bootstrap::Auto
            || self.own.recovers
            || self.permitted_at.lock().is_some_and(|at| at.elapsed() < PERMISSION_LIFETIME)
    }

    /// Waits until a cluster has given this process an identity; `None`: it is to found one.
    pub(crate) async fn find_cluster(&self, health: &Health) -> Option<Identity> {
        sleep(LISTEN_TIME).await;
        loop {
            let text = match self.attempt().await {
                Ok(identity) => return identity,
                Err(why) => format!("waiting to join placement: {why}"),
            };
            if health.state().text != text {
                tracing::warn!("{text}");
                health.enter(Phase::Waiting, text);
            }
            sleep(GREETING_INTERVAL).await;
        }
    }

    async fn attempt(&self) -> Result<Option<Identity>, String> {
        let expected_by = self.expected_by.lock().clone();
        let caller = expected_by.filter(|(at, _)| at.elapsed() < DOWN_AFTER).map(|(_, from)| from);
        let answers = greet_all(&self.node, &self.own, self.own.seeds.iter().chain(&caller)).await;
        let unpermitted = || no_permit(&self.own, &answers, self.list, self.node.requires_tls());
        match choose(&self.own, &answers, self.list, (!self.may_found()).then(unpermitted))? {
            None => Ok(None),
            Some(address) => {
                self.join_at(address).await.map(Some).map_err(|why| format!("{address}: {why}"))
            }
        }
    }

    async fn join_at(&self, address: &str) -> Result<Identity, String> {
        let mut client = MembersClient::new(channel(address, self.node.credentials())?);
        let answer = timeout(JOIN_TIMEOUT, client.join(self.own.clone())).await;
        let answer = answer.map_err(|_| "no answer in time")?.map_err(|status| reason(&status))?;
        let JoinResponse { cluster, lineage, member } = answer.into_inner();
        let cluster = cluster.parse().map_err(|e| format!("cluster id {cluster:?}: {e}"))?;
        Ok(Identity::of_joined(cluster, lineage, member))
    }
}

/// The address among `own.seeds` at which the member of this directory runs already.
pub(crate) async fn find_original(node: &NodeContext, own: &Greeting) -> Option<String> {
    // As nobody: the others must not send this member's messages here.
    let nobody = Greeting { address: own.address.clone(), ..Greeting::default() };
    let same = |other: &Greeting| is_original(other, own);
    let answers = greet_all(node, &nobody, own.seeds.iter()).await;
    answers.into_iter().find(|(_, answer)| answer.as_ref().is_ok_and(same)).map(|(at, _)| at)
}

async fn greet_all(
    node: &NodeContext,
    own: &Greeting,
    addresses: impl Iterator<Item = &String>,
) -> Vec<Answer> {
    let ask = async |address: &str| greet(channel(address, node.credentials())?, own.clone()).await;
    let others = addresses.filter(|address| **address != own.address);
    join_all(others.map(|address| async { (address.clone(), ask(address).await) })).await
}

/// What a newcomer waits for if it must not found a cluster, and finds none.
fn no_permit(own: &Greeting, answers: &[Answer], list: List, requires_tls: bool) -> String {
    let failure =
        |(at, answer): &Answer| Some(format!(" ({}: {})", list.port(at), answer.as_ref().err()?));
    let failure = answers.iter().find_map(failure).unwrap_or_default();
    let members =
        if own.seeds.is_empty() { std::slice::from_ref(&own.address) } else { &own.seeds };
    let members = Vec::from_iter(members.iter().map(|member| list.entry(member))).join(",");
    let root = if requires_tls { " --tls-dir DIR/users/root" } else { "" };
    format!(
        "no listed member answers with a cluster{failure}, and --bootstrap is never: this data \
         directory is empty, so if the cluster exists, check that its volume is mounted, or start a \
         member; a new cluster waits for `kv init --create --placement {members}{root}`"
    )
}

/// The address at which to join; `None`: found the cluster. The error says what to wait for.
/// `unpermitted` is that error for a newcomer that must not found one.
fn choose<'a>(
    own: &Greeting,
    answers: &'a [Answer],
    list: List,
    unpermitted: Option<String>,
) -> Result<Option<&'a str>, String> {
    let standings = answers.iter().map(|(at, answer)| match answer {
        Err(_) => first_start::Answer::Silent,
        // The leader if it was heard: another member may be cut off from it.
        Ok(other) if other.member != 0 => {
            first_start::Answer::Member(other.lineage, (other.member_max, other.synced))
        }
        Ok(other) if list.entry(&other.address) == list.entry(at) && other.seeds == own.seeds => {
            first_start::Answer::Empty
        }
        Ok(_) => first_start::Answer::Disagrees,
    });
    let (flag, entry) = (list.flag(), |at: usize| list.entry(&answers[at].0));
    let heard = |at: usize| answers[at].1.as_ref().expect("it has answered");
    let step = first_start::decide(&Vec::from_iter(standings), unpermitted.is_none());
    Err(match (step, unpermitted) {
        (Ok(Step::Create), _) => return be_first(own, answers, list).map(|()| None),
        (Ok(Step::Enter(at)), _) if own.recovers && heard(at).member_max == 0 => {
            format!("a member runs at {}: stop all old ones for --recover-from", answers[at].0)
        }
        (Ok(Step::Enter(at)), _) => return Ok(Some(&answers[at].0)),
        (Err(Obstacle::TwoClusters(one, other)), _) => format!(
            "{} and {} are members of two placements: stop one, or take it out of {flag}",
            entry(one),
            entry(other)
        ),
        (Err(Obstacle::NoPermit), why) | (Err(_), why @ Some(_)) => why.unwrap_or_default(),
        (Err(Obstacle::Silent(at)), None) => {
            let (port, why) = (list.port(&answers[at].0), answers[at].1.as_ref().err());
            let why = why.expect("its call has failed");
            format!("{port}: {why}; a new cluster begins once all of {flag} run")
        }
        (Err(Obstacle::Disagrees(at)), None) => disagreement(&entry(at), heard(at), list),
    })
}

/// Why the newcomer at the entry `at` does not fit the list.
fn disagreement(at: &str, other: &Greeting, list: List) -> String {
    let (flag, name) = (list.flag(), list.entry(&other.address));
    if name != at {
        return format!("{at} calls itself {name}: write that in {flag}");
    }
    let seeds = Vec::from_iter(other.seeds.iter().map(|seed| list.entry(seed))).join(",");
    format!("{at} is new and has {flag} '{seeds}': give all the same list")
}

/// Of the newcomers that may found a cluster, only one does.
fn be_first(own: &Greeting, answers: &[Answer], list: List) -> Result<(), String> {
    if !own.seeds.is_empty() && !own.seeds.contains(&own.address) {
        return Err(format!("no member runs yet, and {} does not name this one", list.flag()));
    }
    let rank = |newcomer: &Greeting| (!newcomer.recovers, newcomer.address.clone());
    match answers
        .iter()
        .flat_map(|(_, answer)| answer)
        .map(rank)
        .min()
        .filter(|first| *first < rank(own))
    {
        Some((_, first)) => Err(format!("{} founds the cluster", list.entry(&first))),
        None => Ok(()),
    }
}

#[tonic::async_trait]
impl Members for Newcomer {
    async fn greet(&self, request: Request<Greeting>) -> Result<Response<Greeting>, Status> {
        let other = request.into_inner();
        if other.members.values().any(|address| *address == self.own.address) {
            *self.expected_by.lock() = Some((Instant::now(), other.address));
        }
        Ok(Response::new(self.own.clone()))
    }

    async fn join(&self, _request: Request<Greeting>) -> Result<Response<JoinResponse>, Status> {
        Err(Status::unavailable("it is no member yet itself"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn newcomer(address: &str) -> Greeting {
        let seeds = ["a", "b", "c"].map(String::from).into();
        Greeting { address: address.into(), seeds, ..Greeting::default() }
    }

    fn member(address: &str, lineage: u64) -> Greeting {
        Greeting { member: 2, lineage, ..newcomer(address) }
    }

    /// What the newcomer at `a` does.
    fn choice(b: Greeting, c: Option<Greeting>) -> String {
        let answers = [("b".into(), Ok(b)), ("c".into(), c.ok_or("silent".into()))];
        match choose(&newcomer("a"), &answers, List::Members, None) {
            Ok(None) => "founds".into(),
            Ok(Some(at)) => format!("joins {at}"),
            Err(why) => why,
        }
    }

    #[test]
    fn a_cluster_is_founded_only_when_all_are_new_and_agree() {
        let (b, c) = (|| newcomer("b"), || newcomer("c"));
        for (b, c, expected) in [
            (b(), Some(c()), "founds"),
            (b(), None, "c: silent"),
            (b(), Some(Greeting { seeds: Vec::new(), ..c() }), "c is new and has --members ''"),
            (b(), Some(newcomer("d")), "c calls itself d"),
            (b(), Some(Greeting { recovers: true, ..c() }), "c founds"),
            (b(), Some(member("c", 1)), "joins c"),
            (member("b", 1), None, "joins b"),
            (Greeting { member_max: 3, ..member("b", 1) }, Some(member("c", 1)), "joins b"),
            (member("b", 1), Some(member("c", 2)), "c and b are members of two"),
        ] {
            let found = choice(b, c);
            assert!(found.starts_with(expected), "{found}");
        }
    }

    #[test]
    fn a_newcomer_that_must_not_found_says_so_until_a_member_answers() {
        let beside_silent = |b| [("b".into(), Ok(b)), ("c".into(), Err("silent".into()))];
        let expect_member = |answers: &[Answer]| {
            let why = no_permit(&newcomer("a"), answers, List::Members, false);
            choose(&newcomer("a"), answers, List::Members, Some(why)).map(drop)
        };
        let why = expect_member(&beside_silent(newcomer("b"))).unwrap_err();
        assert!(why.contains("(c: silent), and --bootstrap is never"), "{why}");
        assert!(why.ends_with("`kv init --create --placement a,b,c`"), "{why}");
        assert!(expect_member(&[]).is_err());
        assert_eq!(expect_member(&beside_silent(member("b", 1))), Ok(()));
    }

    #[test]
    fn a_permission_to_found_expires() {
        let node = NodeContext::unsecured(Arc::default());
        let empty = Newcomer::new(&node, newcomer("a"), Bootstrap::Never, List::Members);
        assert!(!empty.may_found());
        empty.permit_founding();
        assert!(empty.may_found());
        *empty.permitted_at.lock() = Some(Instant::now() - PERMISSION_LIFETIME);
        assert!(!empty.may_found());
    }

    #[test]
    fn only_the_first_of_the_list_founds() {
        let founds = |own: &str| {
            let others = ["a", "b", "c"].into_iter().filter(|at| *at != own);
            let answers: Vec<_> = others.map(|at| (at.to_owned(), Ok(newcomer(at)))).collect();
            choose(&newcomer(own), &answers, List::Members, None) == Ok(None)
        };
        assert_eq!(["0", "a", "b", "c"].map(founds), [false, true, false, false]);
    }
}
