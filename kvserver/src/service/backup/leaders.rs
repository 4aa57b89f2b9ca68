//! Which regions this store leads, and whether it has led them without a break. Blocks on read barriers.
//!
//! A ReadIndex before the pause and one after it, both in the same term, prove that no other replica has
//! committed anything in between. So the pause itself needs no message to another store.

use crate::kv::backup::LedRegion;
use crate::service::core::Core;
use flotilla_client::pb;
use flotilla_raftstore::{GroupId, OnceCompletion, ReadMode, Request};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// Longer than a Raft group waits for a quorum by default.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
const MISSED_MAX: usize = 100;

/// Wakes the regions that this store leads. Returns those for which a quorum confirms that, ascending
/// by key, and some of the others.
pub(super) fn wake(core: &Core) -> (Vec<LedRegion>, Vec<pb::MissedRegion>) {
    let regions = core.machine.regions_in(b"", b"", usize::MAX);
    let with_term = |group| Some((group, leading_term(core, group)?));
    let leading: Vec<_> = regions.iter().filter_map(|meta| with_term(meta.group)).collect();
    let groups = leading.iter().map(|(group, _)| *group);
    let outcomes = barriers(core, groups, ReadMode::Linearizable, Instant::now() + QUORUM_TIMEOUT);
    let (mut led, mut missed) = (Vec::new(), Vec::new());
    for ((group, term), outcome) in leading.into_iter().zip(outcomes) {
        let Some(meta) = core.machine.region_of(group).filter(|meta| !meta.has_ended()) else {
            continue;
        };
        let serves = match meta.is_fenced() {
            true => Err("it waits for the end of a forced recovery".to_owned()),
            false => core.check_raised(&meta).map_err(|error| error.message),
        };
        match outcome.and(serves) {
            Ok(()) => led.push(core.machine.led_region(meta, term)),
            Err(reason) if missed.len() < MISSED_MAX => {
                let (region, start) = (meta.region, meta.start.clone());
                missed.push(pb::MissedRegion { region, start, reason });
            }
            Err(_) => {}
        }
    }
    // A leader has a lease only after a read has asked for one. With it, the pause needs no quorum.
    let _ = catch_up(core, &led, Instant::now() + QUORUM_TIMEOUT);
    (led, missed)
}

/// Waits until each region has applied what it has committed: a follower may have shown that to a
/// client already. A lease is enough here, because [`confirm`] asks a quorum afterwards.
pub(super) fn catch_up(core: &Core, led: &[LedRegion], deadline: Instant) -> Result<(), String> {
    pass_barriers(core, led, ReadMode::Lease, deadline)
}

/// Checks that this store still leads each region, in the same term.
pub(super) fn confirm(core: &Core, led: &[LedRegion]) -> Result<(), String> {
    pass_barriers(core, led, ReadMode::Linearizable, Instant::now() + QUORUM_TIMEOUT)?;
    match led.iter().find(|led| leading_term(core, led.meta.group) != Some(led.term)) {
        Some(led) => Err(format!("region {} has changed its leader", led.meta.region)),
        None => Ok(()),
    }
}

fn leading_term(core: &Core, group: GroupId) -> Option<u64> {
    core.store.group(group).filter(|view| view.leading).map(|view| view.term)
}

fn pass_barriers(
    core: &Core,
    led: &[LedRegion],
    mode: ReadMode,
    deadline: Instant,
) -> Result<(), String> {
    let outcomes = barriers(core, led.iter().map(|led| led.meta.group), mode, deadline);
    led.iter().zip(outcomes).try_for_each(|(led, outcome)| {
        outcome.map_err(|why| format!("region {} has missed the barrier: {why}", led.meta.region))
    })
}

/// The outcome of one read barrier for each of `groups`.
fn barriers(
    core: &Core,
    groups: impl Iterator<Item = GroupId>,
    mode: ReadMode,
    deadline: Instant,
) -> Vec<Result<(), String>> {
    let (sender, receiver) = mpsc::channel();
    let mut requests = Vec::new();
    for (number, group) in groups.enumerate() {
        let sender = sender.clone();
        let reply = OnceCompletion::reply(move |outcome| {
            // After the deadline, nobody waits for the outcome.
            let _ = sender.send((number, outcome));
        });
        requests.push(Request::ReadBarrier { group, mode, reply });
    }
    let mut outcomes = vec![None; requests.len()];
    core.store.submit(requests);
    for _ in 0..outcomes.len() {
        let left = deadline.saturating_duration_since(Instant::now());
        let Ok((number, outcome)) = receiver.recv_timeout(left) else { break };
        outcomes[number] = Some(outcome.map(drop).map_err(|error| error.to_string()));
    }
    let late = || Err("its leader has not answered in time".to_owned());
    outcomes.into_iter().map(|outcome| outcome.unwrap_or_else(late)).collect()
}
