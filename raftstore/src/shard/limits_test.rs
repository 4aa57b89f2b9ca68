//! The shard's limits in bytes, each tested at its edge.

use super::*;
use crate::completion::{Answer, OnceCompletion, Outcome};
use crate::disk::Shortage;
use crate::log::MemoryLog;
use crate::log::writer::LogWriter;
use crate::members::{GroupDesc, ReplicaDesc, ReplicaRole};
use crate::message::{Applied, ApplyTask, LogTask, Request, ShardMessage};
use crate::replica::codec;
use crate::status::ReplicaStatus;
use crate::transport::{Envelope, NO_GROUP, Payload, StoreHeartbeat};
use crate::types::{Nanos, ReplicaId};
use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};
use std::sync::mpsc;

/// A store with the only voter of its groups; their learners are down. The tests write its log and
/// apply its entries step by step.
struct SoleVoter {
    shard: Shard,
    log: Arc<MemoryLog>,
    written: Vec<LogTask>,
    scheduled: Vec<ApplyTask>,
    /// How many reads of old entries were requested.
    fetched: usize,
}

type Answers = mpsc::Receiver<Outcome>;

fn caller() -> (Reply, Answers) {
    let (sender, answers) = mpsc::channel();
    // The test may have dropped its receiver.
    (OnceCompletion::reply(move |outcome| drop(sender.send(outcome))), answers)
}

fn busy(answers: &Answers) -> String {
    match answers.try_recv() {
        Ok(Err(Error::Busy { what, .. })) => what.to_owned(),
        other => panic!("{other:?}"),
    }
}

fn waits(answers: &Answers) -> bool {
    answers.try_recv() == Err(mpsc::TryRecvError::Empty)
}

impl SoleVoter {
    fn new(config: Config, groups: u64) -> SoleVoter {
        let log = MemoryLog::new();
        let config = Arc::new(config);
        let parts = ShardConfig { config, shard: 0, store: StoreId(1), seed: 1, log: log.clone() };
        let shard = Shard::new(parts, Vec::new()).unwrap();
        let mut voter =
            SoleVoter { shard, log, written: Vec::new(), scheduled: Vec::new(), fetched: 0 };
        let create = |group: u64| {
            let member = |store: u64, role| {
                let replica = ReplicaId(group * 10 + store);
                ReplicaDesc { replica, store: StoreId(store), role }
            };
            let members = vec![member(1, ReplicaRole::Voter), member(2, ReplicaRole::Learner)];
            let own = members[0].replica;
            let record = GroupRecord::new(GroupDesc::new(GroupId(group), members), own);
            Request::CreateGroup { record, reply: caller().0 }
        };
        voter.round(vec![ShardMessage::Requests((1..=groups).map(create).collect())]);
        for _ in 0..40 {
            voter.round(vec![ShardMessage::Tick]);
            voter.work();
        }
        assert!(voter.shard.statuses().iter().all(|s| s.leader.is_some()), "all lead");
        voter
    }

    fn round(&mut self, inbox: Vec<ShardMessage>) {
        let round = self.shard.round(inbox, Nanos(1)).unwrap();
        self.written.extend(round.log);
        self.scheduled.extend(round.apply);
        self.fetched += round.fetch.len();
    }

    /// A message arrives from store 2.
    fn hear(&mut self, group: GroupId, payload: Payload) {
        let replica = |store| ReplicaId(group.0 * 10 + store);
        let envelope = Envelope { group, from: replica(2), to: replica(1), payload };
        self.round(vec![ShardMessage::Deliver { from: StoreId(2), envelopes: vec![envelope] }]);
    }

    fn propose(&mut self, group: u64, bytes: usize) -> Answers {
        let (reply, answers) = caller();
        let (group, command) = (GroupId(group), Bytes::from(vec![7; bytes]));
        let request = Request::Propose { group, command, takes_away: false, reply };
        self.round(vec![ShardMessage::Requests(vec![request])]);
        answers
    }

    /// Makes the first `count` writes durable.
    fn persist(&mut self, count: usize) {
        let rest = self.written.split_off(count);
        let tasks = std::mem::replace(&mut self.written, rest);
        let log = Arc::clone(&self.log) as Arc<dyn LogStore>;
        let done = LogWriter::new(log).run_once(tasks).unwrap();
        done.created.into_iter().for_each(|reply| reply.send(Ok(Answer::Accepted)));
        let persisted = done.persisted.into_iter().map(|(_, list)| ShardMessage::Persisted(list));
        self.round(persisted.collect());
    }

    fn persist_all(&mut self) {
        while !self.written.is_empty() {
            self.persist(self.written.len());
        }
    }

    /// Applies everything that was scheduled.
    fn apply(&mut self) {
        let mut notes = Vec::new();
        for task in std::mem::take(&mut self.scheduled) {
            notes.push(Applied {
                group: task.group,
                replica: task.replica,
                index: task.entries.last().map_or(0, |c| c.entry.position.index),
                bytes: task.bytes,
                destroyed: false,
                failure: None,
            });
            for reply in task.entries.into_iter().flat_map(|committed| committed.callers) {
                reply.send(Ok(Answer::Applied(Bytes::new())));
            }
        }
        self.round(vec![ShardMessage::Applied(notes)]);
    }

    fn work(&mut self) {
        while !self.written.is_empty() || !self.scheduled.is_empty() {
            self.persist_all();
            self.apply();
        }
    }

    fn status(&mut self, group: u64) -> ReplicaStatus {
        let all = self.shard.describe();
        all.into_iter().find(|status| status.group == GroupId(group)).unwrap()
    }
}

#[test]
fn a_group_with_too_many_commands_under_way_is_busy_and_the_others_are_not() {
    let config = Config { group_proposal_bytes_max: 1_000, ..Config::default() };
    let mut voter = SoleVoter::new(config, 3);
    let first = voter.propose(1, 600);
    let exact = voter.propose(1, 400);
    let refused = voter.propose(1, 1);
    assert_eq!(busy(&refused), "too many bytes of commands of this group are under way");
    let other = voter.propose(2, 1_000);
    let large = voter.propose(3, 5_000);
    assert!(waits(&other) && waits(&large), "a single one always fits");
    // Committed commands count until they are applied.
    voter.persist_all();
    assert_eq!(voter.status(1).proposal_bytes, 1_000);
    assert_eq!(
        busy(&voter.propose(1, 1)),
        "too many bytes of commands of this group are under way"
    );
    assert!(waits(&first) && waits(&exact));
    voter.work();
    assert_eq!(first.try_recv(), Ok(Ok(Answer::Applied(Bytes::new()))));
    let next = voter.propose(1, 1_000);
    assert!(waits(&next));
    voter.work();
    for group in 1..=3 {
        assert_eq!(voter.status(group).proposal_bytes, 0);
    }
}

/// Commands that raft-rs refuses no longer count.
#[test]
fn a_group_with_too_much_uncommitted_is_busy() {
    let config =
        Config { entry_bytes_max: 100, group_uncommitted_bytes_max: 1_000, ..Config::default() };
    let mut voter = SoleVoter::new(config, 2);
    let first = voter.propose(1, 600);
    assert_eq!(busy(&voter.propose(1, 600)), "too many uncommitted bytes in this group");
    assert_eq!(voter.status(1).proposal_bytes, 600);
    assert!(waits(&voter.propose(2, 600)));
    voter.persist_all();
    assert!(waits(&first) && waits(&voter.propose(1, 600)), "committed, so not uncommitted");
}

#[test]
fn a_group_with_a_full_apply_queue_is_busy_its_entries_wait_and_the_others_go_on() {
    let config = Config { entry_bytes_max: 100, group_apply_bytes_max: 1_000, ..Config::default() };
    let mut voter = SoleVoter::new(config, 2);
    let first = voter.propose(1, 1_000);
    let second = voter.propose(1, 500);
    voter.persist(1);
    assert_eq!(voter.scheduled.len(), 1);
    assert_eq!(busy(&voter.propose(1, 1)), "the group's part of the apply queue is full");
    let writes = voter.written.len();
    voter.persist(writes);
    let status = voter.status(1);
    assert!(status.apply_bytes >= 1_000 && status.parked == 1, "{status:?}");
    assert_eq!(voter.scheduled.len(), 1, "the second entry waits in the log");
    let other = voter.propose(2, 500);
    voter.persist_all();
    assert_eq!(voter.scheduled.len(), 2, "that of the other group does not");

    voter.apply();
    assert!(first.try_recv().is_ok() && other.try_recv().is_ok());
    assert_eq!(voter.scheduled.len(), 1, "there is room for it");
    voter.work();
    assert!(second.try_recv().is_ok());
    let status = voter.status(1);
    assert_eq!((status.apply_bytes, status.parked, status.proposal_bytes), (0, 0, 0));
}

#[test]
fn a_full_apply_queue_is_everybodys() {
    let config = Config { apply_queue_bytes_max: 1_000, ..Config::default() };
    let mut voter = SoleVoter::new(config, 2);
    let first = voter.propose(1, 1_000);
    voter.persist_all();
    assert_eq!(busy(&voter.propose(2, 1)), "the apply queue is full");
    voter.work();
    assert!(first.try_recv().is_ok() && waits(&voter.propose(2, 1)));
}

#[test]
fn the_entry_cache_keeps_to_the_stores_limit_and_to_the_groups() {
    for (store, group, most) in [(4_000, 1 << 20, 2_000), (1 << 20, 3_000, 3_000)] {
        let config = Config {
            entry_cache_bytes_max: store,
            group_entry_cache_bytes_max: group,
            ..Config::default()
        };
        let mut voter = SoleVoter::new(config, 2);
        for _ in 0..50 {
            for group in 1..=2 {
                drop(voter.propose(group, 200));
            }
            voter.work();
        }
        voter.round(vec![ShardMessage::Tick]);
        for group in 1..=2 {
            let held = voter.status(group).cache_bytes;
            assert!(held <= most && held > most / 2, "{held} of {most} bytes");
        }
    }
    let parts = Config { shards: 4, ..Config::default() };
    assert_eq!(parts.group_cache_bytes(2) * 8, parts.entry_cache_bytes_max);
    assert_eq!(parts.shard_apply_bytes_max() * 4, parts.apply_queue_bytes_max);
}

/// The leader would otherwise read the same entries again and again while that store has no disk
/// space.
#[test]
fn nothing_is_read_for_a_store_that_takes_no_entries() {
    let config = Config { group_entry_cache_bytes_max: 1_000, ..Config::default() };
    let mut voter = SoleVoter::new(config, 1);
    for _ in 0..20 {
        drop(voter.propose(1, 200));
        voter.work();
    }
    let message = Message { from: 12, to: 11, term: voter.status(1).term, ..Message::default() };
    let mut fetched_with = |free: u64| {
        let shortage = Some(Shortage { free, limit: 100 }).filter(|shortage| free < shortage.limit);
        let alive = StoreHeartbeat { shard: 0, shards: 1, life: 1, slow: false, shortage };
        voter.hear(NO_GROUP, Payload::Alive(alive));
        voter.round(vec![ShardMessage::Tick]);
        let before = voter.fetched;
        // The second response accepts the empty probe that follows the first.
        for msg_type in [MessageType::MsgHeartbeatResponse, MessageType::MsgAppendResponse] {
            let bytes = codec::encode(&Message { msg_type, ..message.clone() }, None);
            voter.hear(GroupId(1), Payload::Raft { bytes, bulk: false });
        }
        voter.fetched - before
    };
    assert_eq!((fetched_with(24), fetched_with(5)), (0, 0));
    assert_eq!(fetched_with(100), 1);
}

#[test]
fn levels_are_what_there_is() {
    let mut voter = SoleVoter::new(Config::default(), 3);
    let first = voter.propose(1, 600);
    let (sender, levels) = mpsc::channel();
    voter.round(vec![ShardMessage::Measure(sender)]);
    let levels = levels.try_recv().unwrap();
    assert_eq!((levels.replicas, levels.leased, levels.waiting_proposals), (3, 3, 1));
    assert!(levels.cache_bytes > 600, "{levels:?}");
    assert!(waits(&first));
}

#[test]
fn a_few_large_entries_are_truncated_and_as_many_small_ones_are_not() {
    let mut voter = SoleVoter::new(Config::default(), 2);
    for (group, bytes, is_truncated) in [(1, 100 << 10, true), (2, 100, false)] {
        for _ in 0..20 {
            drop(voter.propose(group, bytes));
            voter.work();
        }
        let (index, replica) = (voter.status(group).applied, ReplicaId(group * 10 + 1));
        let durable = crate::message::DurableApplied {
            group: GroupId(group),
            replica,
            index,
            log_needed: u64::MAX,
        };
        voter.round(vec![ShardMessage::DurableApplied(vec![durable])]);
        voter.hear(GroupId(group), Payload::DurableApplied(index));
        assert_eq!(voter.status(group).first_index > index, is_truncated);
    }
}
