//! What lets a group come back soon after all of its stores were down.

use super::promise_tests::{GROUP, Voter, message};
use super::*;
use crate::commands::pack;
use crate::log::{GroupWrite, MemoryLog};
use crate::members::GroupDesc;
use crate::message::ShardMessage;
use crate::types::{HardState, ReplicaId};
use bytes::Bytes;
use raft::eraftpb::{Entry, MessageType};

/// Replica 1 of three, started from a log with this vote in term 1.
fn started(vote: u64) -> (Voter, Arc<MemoryLog>) {
    let log = MemoryLog::new();
    let desc = GroupDesc::of_voters(GROUP, (1..=3).map(StoreId));
    let record = Some(GroupRecord::new(desc, ReplicaId(1)));
    let hard_state = Some(HardState { term: 1, vote, commit: 0 });
    log.write(&[GroupWrite { group: GROUP, record, hard_state, ..GroupWrite::default() }]).unwrap();
    (Voter::over(Arc::clone(&log) as Arc<dyn LogStore>), log)
}

/// The ticks, from 1, at which it asks for votes.
fn campaigns(voter: &mut Voter, ticks: u32) -> Vec<u32> {
    let asks = |_: &u32| {
        voter.now += 100_000_000;
        let sent = voter.work(vec![ShardMessage::Tick]);
        sent.iter().any(|message| message.get_msg_type() == MessageType::MsgRequestPreVote)
    };
    (1..=ticks).filter(asks).collect()
}

#[test]
fn a_former_leader_campaigns_first_and_a_few_times() {
    let asked = campaigns(&mut started(1).0, 60);
    assert!(asked[0] == 10 && asked[2] <= 14, "{asked:?}");
    assert!(asked.len() <= 3 + 60 / 10, "{asked:?}");
    assert!(campaigns(&mut started(2).0, 19).len() <= 1, "a former follower waits for its timeout");
}

#[test]
fn a_former_leader_leaves_its_successor_alone() {
    let (mut voter, _) = started(1);
    for _ in 0..10 {
        voter.hear(message(MessageType::MsgHeartbeat, 2, 2));
        assert!(campaigns(&mut voter, 2).is_empty());
    }
}

#[test]
fn the_commit_index_reaches_the_log_with_entries_and_never_passes_them() {
    let (mut voter, log) = started(2);
    let data = pack([Bytes::from("put")].iter());
    for index in 1..=40 {
        let mut append = message(MessageType::MsgAppend, 2, 1);
        (append.index, append.log_term) = (index - 1, u64::from(index > 1));
        append.entries.push(Entry { index, term: 1, data: data.clone(), ..Entry::default() });
        append.commit = 1_000;
        voter.hear(append);
        let stored = log.load().unwrap().remove(0);
        assert_eq!((stored.last_index, stored.hard_state.commit), (index, index / 16 * 16));
    }
}
