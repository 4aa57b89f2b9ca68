//! The sync thread: makes the state machine durable from time to time, and reports to the shards
//! how far, so that they can truncate their logs.
//!
//! A sync may take seconds, because the state machine writes everything that it has in memory. So
//! the thread pauses between two syncs, unless too much would have to be replayed after a crash.

use super::threads::{Shell, seconds_since};
use crate::apply::StateMachine;
use crate::message::{Applied, ApplyTask, DurableApplied, ShardMessage};
use crate::reshape::is_sync_urgent;
use crate::types::{GroupId, ReplicaId};
use crossbeam::channel::{Receiver, never, select};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

/// The pause after a sync, as a multiple of the sync's duration: at most half of the time is spent
/// syncing. How hard the state machine works during a sync is its own decision.
const PAUSE_PER_SYNC: u32 = 1;
/// If a replay would take this long, the next sync starts without a further pause. Entries that are
/// applied during the sync come on top.
const REPLAY_MAX: Duration = Duration::from_millis(2_500);
/// Replay time of a command, measured with small ones on one core.
const REPLAY_PER_COMMAND: Duration = Duration::from_micros(1);
/// Replay time of a KiB of entries, measured with large ones.
const REPLAY_PER_KIB: Duration = Duration::from_micros(4);
/// How often in an interval the thread checks whether a sync is due.
const CHECKS_PER_INTERVAL: u32 = 4;
/// The longest time between two checks. A received snapshot may wait for the sync of a split.
const CHECK_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// How far each group is applied, for the sync thread and for readers of the log.
#[derive(Default)]
pub(crate) struct Unsynced {
    /// The last applied index of every group, durable or not.
    applied: BTreeMap<GroupId, (ReplicaId, u64)>,
    /// Something was applied since the last sync began.
    changed: bool,
    /// How long it would take to replay what was applied since then.
    pub(super) replay: Duration,
}

impl Unsynced {
    /// Begins with the state that a start has recovered.
    pub(crate) fn new(applied: BTreeMap<GroupId, (ReplicaId, u64)>) -> Self {
        Unsynced { applied, changed: true, replay: Duration::ZERO }
    }

    /// The last index that is applied here.
    pub(crate) fn applied(&self, group: GroupId) -> Option<u64> {
        self.applied.get(&group).map(|(_, index)| *index)
    }

    pub(super) fn note(&mut self, applied: &[Applied]) {
        self.changed = true;
        for note in applied.iter().filter(|note| note.index > 0) {
            self.applied.insert(note.group, (note.replica, note.index));
        }
        for note in applied.iter().filter(|note| note.destroyed) {
            self.applied.remove(&note.group);
        }
    }
}

/// How long it would take to replay the task.
pub(super) fn replay_time(task: &ApplyTask) -> Duration {
    let commands: usize = task.entries.iter().map(|c| c.entry.commands.len()).sum();
    let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
    REPLAY_PER_COMMAND * count(commands) + REPLAY_PER_KIB * count(task.bytes >> 10)
}

/// Whether a sync is due. `since`: time since the end of the last one. `took`: its duration.
fn is_due(since: Duration, took: Duration, interval: Duration, replay: Duration) -> bool {
    since >= interval && (since >= took * PAUSE_PER_SYNC || replay >= REPLAY_MAX)
}

/// The sync thread's loop. Syncs at once when that is urgent, and once more at its end. A message on
/// `reshaped` makes it check that now.
pub(crate) fn run_sync(
    state_machine: &dyn StateMachine,
    interval: Duration,
    stop: &Receiver<()>,
    mut reshaped: Receiver<()>,
    unsynced: &Mutex<Unsynced>,
    shell: &Shell,
) {
    let mut synced = BTreeMap::new();
    let mut took = Duration::ZERO;
    let mut end = shell.clock.now();
    loop {
        let mut ended = false;
        select! {
            recv(stop) -> _ => ended = true,
            recv(reshaped) -> message => {
                if message.is_err() {
                    reshaped = never();
                }
            }
            default(CHECK_INTERVAL_MAX.min(interval / CHECKS_PER_INTERVAL)) => {}
        }
        if flotilla_base::scope::is_halted() {
            return;
        }
        let since = Duration::from_nanos(shell.clock.now().0 - end.0);
        let applied = {
            let mut unsynced = unsynced.lock();
            let due = unsynced.changed && is_due(since, took, interval, unsynced.replay);
            let is_urgent = |reshape| is_sync_urgent(reshape, &unsynced.applied, &synced);
            if !ended && !due && !state_machine.reshape().is_some_and(is_urgent) {
                continue;
            }
            (unsynced.changed, unsynced.replay) = (false, Duration::ZERO);
            unsynced.applied.clone()
        };
        let is_new =
            |(group, state): &(&GroupId, &(ReplicaId, u64))| synced.get(*group) != Some(*state);
        if applied.iter().any(|state| is_new(&state)) {
            let start = shell.clock.now();
            if let Err(fatal) = state_machine.sync() {
                return (shell.on_fatal)(fatal);
            }
            let seconds = seconds_since(start, shell);
            shell.router.metrics.sync_seconds.observe(seconds);
            took = Duration::from_secs_f64(seconds);
            let durable: Vec<DurableApplied> = applied
                .iter()
                .filter(is_new)
                .map(|(group, (replica, index))| DurableApplied {
                    group: *group,
                    replica: *replica,
                    index: state_machine.recovered(*group).applied.min(*index),
                    log_needed: state_machine.log_needed(*group),
                })
                .collect();
            synced = applied;
            shell.router.broadcast(|| ShardMessage::DurableApplied(durable.clone()));
        }
        if ended {
            return;
        }
        end = shell.clock.now();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_sync_rests_until_too_much_would_be_replayed() {
        let seconds = Duration::from_secs;
        let (interval, none) = (seconds(2), Duration::ZERO);
        assert!(!is_due(seconds(1), none, interval, none));
        assert!(is_due(seconds(2), none, interval, none));
        assert!(!is_due(seconds(2), seconds(3), interval, none));
        assert!(is_due(seconds(3), seconds(3), interval, none));
        assert!(is_due(seconds(2), seconds(3), interval, REPLAY_MAX));
        assert!(!is_due(seconds(1), seconds(3), interval, 2 * REPLAY_MAX), "never in a row");
    }
}
