//! What a candidate does with commands, and with a commit that is far ahead of its own.

use super::promise_tests::{GROUP, OVER, Voter, message};
use super::*;
use crate::commands::pack;
use crate::completion::Reply;
use crate::error::{Error, LogError};
use crate::log::{GroupWrite, MemoryLog};
use crate::members::GroupDesc;
use crate::message::{Request, ShardMessage};
use crate::status::Role;
use crate::types::{EntryKind, HardState, LogEntry, ReplicaId};
use bytes::Bytes;
use raft::eraftpb::MessageType;
use std::sync::atomic::{AtomicU64, Ordering};

/// Counts the bytes that are read.
struct Counted {
    log: Arc<MemoryLog>,
    read: AtomicU64,
}

impl LogStore for Counted {
    fn load(&self) -> Result<Vec<GroupLog>, LogError> {
        self.log.load()
    }

    fn write(&self, writes: &[GroupWrite]) -> Result<(), Fatal> {
        self.log.write(writes)
    }

    fn entries(
        &self,
        group: GroupId,
        low: u64,
        high: u64,
        bytes_max: usize,
        out: &mut Vec<LogEntry>,
    ) -> Result<(), LogError> {
        let before = out.len();
        let found = self.log.entries(group, low, high, bytes_max, out);
        let bytes: usize = out[before..].iter().map(|entry| entry.data.len()).sum();
        self.read.fetch_add(bytes as u64, Ordering::Relaxed);
        found
    }

    fn group_bytes(&self, group: GroupId) -> u64 {
        self.log.group_bytes(group)
    }

    fn live_bytes(&self) -> u64 {
        self.log.live_bytes()
    }
}

/// A candidate has `entries` entries, none of which it knows to be committed, and learns that all
/// of them are. Returns its role after that, and how many bytes were read at once.
fn hears_of_commit(entries: u64, bytes: usize) -> (Role, u64) {
    let log = MemoryLog::new();
    let desc = GroupDesc::of_voters(GROUP, (1..=3).map(StoreId));
    let data = pack([Bytes::from(vec![0; bytes])].iter());
    let entry = |index| LogEntry { index, term: 1, kind: EntryKind::Normal, data: data.clone() };
    log.write(&[GroupWrite {
        group: GROUP,
        record: Some(GroupRecord::new(desc, ReplicaId(1))),
        hard_state: Some(HardState { term: 1, vote: 2, commit: 0 }),
        append: (1..=entries).map(entry).collect(),
        ..GroupWrite::default()
    }])
    .unwrap();
    let log = Arc::new(Counted { log, read: AtomicU64::new(0) });
    let mut voter = Voter::over(Arc::clone(&log) as Arc<dyn LogStore>);
    voter.now += OVER;
    while voter.shard.statuses()[0].role == Role::Follower {
        voter.now += 100_000_000;
        voter.work(vec![ShardMessage::Tick]);
    }
    let mut refusal = message(MessageType::MsgRequestPreVoteResponse, 2, 1);
    (refusal.reject, refusal.commit, refusal.commit_term) = (true, entries, 1);
    log.read.store(0, Ordering::Relaxed);
    voter.hear(refusal);
    let status = &voter.shard.statuses()[0];
    assert_eq!(status.commit, entries);
    (status.role, log.read.load(Ordering::Relaxed))
}

#[test]
fn a_candidate_does_not_read_all_that_it_missed_at_once() {
    /// The most that one round may hand to apply.
    const ROUND_MAX: u64 = 32 << 20;
    assert_eq!(hears_of_commit(10, 100).0, Role::PreCandidate, "few are looked through");
    for (entries, bytes) in [(3_000, 100_000), (500, 1_000_000)] {
        let (role, read) = hears_of_commit(entries, bytes);
        assert_eq!(role, Role::Follower);
        assert!(read < ROUND_MAX, "{read} bytes of {entries} entries");
    }
}

#[test]
fn the_child_of_a_split_keeps_commands_for_a_moment_until_it_is_elected() {
    for elected in [true, false] {
        let mut voter = Voter::following();
        voter.shard.touch(GROUP, |replica| replica.campaign_once_created());
        let ((reply, outcome), command) = (Reply::pending(), Bytes::from("put"));
        let propose = Request::Propose { group: GROUP, command, takes_away: false, reply };
        voter.work(vec![ShardMessage::Requests(vec![propose])]);
        if elected {
            voter.hear(message(MessageType::MsgRequestVoteResponse, 2, 6));
        }
        (0..3).for_each(|_| drop(voter.work(vec![ShardMessage::Tick])));
        let refused = (!elected).then_some(Err(Error::NotLeader { group: GROUP, leader: None }));
        assert_eq!(outcome.wait(Default::default()), refused);
        assert_eq!(voter.shard.statuses()[0].last_index, if elected { 2 } else { 0 });
    }
}

#[test]
fn a_follower_that_gets_its_state_from_a_late_split_gets_entries_without_a_snapshot() {
    let mut voter = Voter::following();
    voter.shard.touch(GROUP, |replica| replica.campaign_once_created());
    voter.hear(message(MessageType::MsgRequestVoteResponse, 2, 6));
    let mut request = message(MessageType::MsgAppendResponse, 2, 6);
    (request.reject, request.request_snapshot) = (true, 1);
    voter.hear(request);
    let mut gets_append = |commit| {
        let mut response = message(MessageType::MsgHeartbeatResponse, 2, 6);
        response.commit = commit;
        let mut appends = voter.hear(response).into_iter().filter(|sent| sent.to == 2);
        appends.any(|sent| sent.get_msg_type() == MessageType::MsgAppend && sent.index == commit)
    };
    assert!(!gets_append(0), "it is still empty");
    assert!(gets_append(1));
}
