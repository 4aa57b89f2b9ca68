use super::*;
use crate::apply::task::{Committed, Notice, NotifiedRole};
use crate::apply::{ApplyEntry, ByGroup, Callbacks, GroupApply, StateMachine, Unfinished};
use crate::error::Fatal;
use crate::types::{LogPosition, ReplicaId};
use bytes::Bytes;
use parking_lot::Mutex;
use std::io::{Read, Write};

const ENTRY_BYTES: usize = 100;
/// What a shard counts for an entry with the command `a`.
const SMALL_ENTRY_BYTES: usize = 70;

/// Stops once before the commands `park` and `yield`, and applies `long` only in a long turn.
#[derive(Default)]
struct Script {
    stopped_at: Mutex<Vec<(GroupId, u64)>>,
    events: Mutex<Vec<String>>,
}

impl ByGroup for Script {
    fn apply_turn(&self, batch: &mut [GroupApply], lane: Lane) -> Result<Vec<Unfinished>, Fatal> {
        let mut left = Vec::new();
        for GroupApply { group, entries, .. } in batch {
            for (applied, entry) in entries.iter().enumerate() {
                let place = (*group, entry.position.index);
                let is_new = !self.stopped_at.lock().contains(&place);
                let resume = match &entry.commands[0][..] {
                    b"park" if is_new => Resume::Parked(Box::new(|wake| wake())),
                    b"yield" if is_new => Resume::Yield,
                    b"long" if lane != Lane::Long => Resume::Long,
                    _ => {
                        self.events.lock().push(format!("{group}:{}", place.1));
                        continue;
                    }
                };
                self.stopped_at.lock().push(place);
                left.push(Unfinished { group: *group, applied, resume });
                break;
            }
        }
        Ok(left)
    }
}

impl StateMachine for Script {
    fn apply(&self, _: &mut [GroupApply]) -> Result<(), Fatal> {
        unreachable!("it applies by group")
    }

    fn by_group(&self) -> Option<&dyn ByGroup> {
        Some(self)
    }

    fn snapshot_save(&self, _: GroupId, _: &mut dyn Write) -> Result<Option<u64>, Fatal> {
        Ok(None)
    }

    fn snapshot_load(&self, _: GroupId, _: LogPosition, _: &mut dyn Read) -> Result<(), Fatal> {
        Ok(())
    }

    fn on_leader_start(&self, group: GroupId, _: u64) {
        self.events.lock().push(format!("{group} leads"));
    }

    fn on_leader_stop(&self, group: GroupId, _: crate::LeaderStop) {
        self.events.lock().push(format!("{group} stops"));
    }
}

struct Bench {
    script: Arc<Script>,
    callbacks: Callbacks,
    mailboxes: Mailboxes,
}

fn task(group: u64, first: u64, commands: &[&'static str]) -> ApplyTask {
    let entry = |(index, command): (u64, &&'static str)| {
        let (position, commands) = (LogPosition { index, term: 1 }, vec![Bytes::from(*command)]);
        Committed { entry: ApplyEntry { position, commands, members: None }, callers: Vec::new() }
    };
    let entries: Vec<_> = (first..).zip(commands).map(entry).collect();
    let (group, bytes, commit) = (GroupId(group), ENTRY_BYTES * entries.len(), Default::default());
    let (replica, proposed, notice) = (ReplicaId(1), None, None);
    ApplyTask { shard: 0, group, replica, entries, commit, bytes, proposed, notice }
}

impl Bench {
    fn new(workers: usize, tasks: Vec<ApplyTask>) -> Bench {
        let (script, mut mailboxes) =
            (Arc::new(Script::default()), Mailboxes::new(workers, Arc::default()));
        mailboxes.push(tasks);
        Bench { callbacks: Callbacks::new(script.clone()), script, mailboxes }
    }

    /// Returns the group, index and bytes of each report.
    fn run(&mut self, mut turn: Turn) -> Vec<(u64, u64, usize)> {
        assert_eq!(turn.apply(&self.callbacks), Ok(true));
        let (done, end) = turn.finish(&self.callbacks, drop).unwrap();
        let _waits = self.mailboxes.finish(end);
        let notes = done.applied.into_iter().flat_map(|(_, notes)| notes);
        notes.map(|note| (note.group.0, note.index, note.bytes)).collect()
    }

    fn run_next(&mut self) -> Vec<(u64, u64, usize)> {
        let turn = self.mailboxes.take().unwrap();
        self.run(turn)
    }

    fn events(&self) -> String {
        std::mem::take(&mut *self.script.events.lock()).join(", ")
    }
}

#[test]
fn a_parked_group_keeps_its_order_and_its_bytes_and_delays_no_other() {
    let mut bench = Bench::new(2, vec![task(1, 1, &["a", "park"]), task(2, 1, &["a"])]);
    assert_eq!(bench.run_next(), [(1, 1, SMALL_ENTRY_BYTES), (2, 1, ENTRY_BYTES)]);
    assert_eq!(bench.mailboxes.held.list(), [GroupId(1)]);
    bench.mailboxes.push(vec![task(1, 3, &["a"]), task(2, 2, &["a"])]);
    assert_eq!(bench.run_next(), [(2, 2, ENTRY_BYTES)]);
    assert!(!bench.mailboxes.has_work() && bench.mailboxes.is_calm());
    bench.mailboxes.wake(GroupId(1));
    assert_eq!(bench.run_next(), [(1, 3, 3 * ENTRY_BYTES - SMALL_ENTRY_BYTES)]);
    assert_eq!(bench.events(), "1:1, 2:1, 2:2, 1:2, 1:3");
    assert_eq!((bench.mailboxes.busy_groups(), bench.mailboxes.held.count()), (0, 0));
}

#[test]
fn long_turns_leave_one_worker_to_the_other_groups() {
    for workers in 2..=4 {
        let mut bench = Bench::new(workers, (1..=5).map(|n| task(n, 1, &["long"])).collect());
        assert!(bench.run_next().is_empty());
        let long = Vec::from_iter(std::iter::from_fn(|| bench.mailboxes.take()));
        assert_eq!(long.len(), workers - 1);
        bench.mailboxes.push(vec![task(1, 2, &["a"]), task(9, 1, &["a"])]);
        assert_eq!(bench.run_next(), [(9, 1, ENTRY_BYTES)]);
    }
}

#[test]
fn every_worker_gets_a_turn_unless_the_state_machine_takes_one_apply_at_a_time() {
    for workers in [1, 4] {
        let mut bench = Bench::new(workers, Vec::new());
        let turn = |group| {
            bench.mailboxes.push(vec![task(group, 1, &["a"])]);
            bench.mailboxes.take()
        };
        assert_eq!((1..=4).filter_map(turn).count(), workers);
    }
}

#[test]
fn a_leader_starts_with_the_first_entry_of_its_term_and_stops_after_its_last() {
    let becomes = |role, task| ApplyTask { notice: Some(Notice::Becomes(role)), ..task };
    let start = becomes(NotifiedRole::Leads { term: 1 }, task(1, 1, &["a", "yield"]));
    let mut bench = Bench::new(2, vec![start]);
    let inline = bench.mailboxes.take_all(Lane::Inline).unwrap();
    assert!(bench.run(inline).is_empty());
    let turn = bench.mailboxes.take().unwrap();
    bench.mailboxes.push(vec![becomes(NotifiedRole::Idle { term: 2 }, task(1, 0, &[]))]);
    bench.run(turn);
    assert_eq!(bench.events(), "1:1, 1 leads");
    bench.run_next();
    assert_eq!(bench.events(), "1:2, 1 stops");
}

#[test]
fn only_a_short_turn_can_stall_the_store() {
    let mut bench = Bench::new(2, vec![task(1, 1, &["long"])]);
    bench.run_next();
    let _long = bench.mailboxes.take().unwrap();
    assert_eq!(bench.mailboxes.short_turn(), None);
    assert!(bench.mailboxes.held.contains(GroupId(1)));
    bench.mailboxes.push(vec![task(2, 1, &["a"])]);
    let _short = bench.mailboxes.take().unwrap();
    let stuck = bench.mailboxes.short_turn();
    assert!(stuck.is_some() && stuck == bench.mailboxes.short_turn());
}
