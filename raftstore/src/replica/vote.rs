//! Whom a replica votes for. A request for a vote or a pre-vote is decided in this order:
//!
//! 1. It is dropped while a promise to the leader is in force (`lease.rs`), unless that leader has
//!    caused it by a transfer.
//! 2. In an early election, a pre-vote is dropped if this replica is the better successor
//!    (`failover.rs`).
//! 3. raft-rs grants it if the candidate's log is at least as up to date as this one, and nobody
//!    else has this term's vote (Raft paper, 5.2 and 5.4.1).
//! 4. The response leaves once term and vote are durable (`ready.rs`).

use super::codec;
use super::core::Core;
use super::lease::Lease;
use crate::clock::Time;
use crate::log::GroupLog;
use crate::log::terms::Terms;
use crate::transport::Payload;
use crate::types::{LogPosition, ReplicaId};
use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

/// The context of a vote request that the leader itself has caused by a leader transfer.
const FORCED: &[u8] = raft::CAMPAIGN_TRANSFER;

/// Why `message` must not reach raft-rs, if it would break a promise.
pub(super) fn promise_violation(
    core: &Core,
    lease: &Lease,
    message: &Message,
    time: Time,
) -> Option<&'static str> {
    let later = message.term > core.raw.raft.term;
    if !later || !lease.vote_withheld(core, time) {
        return None;
    }
    match message.get_msg_type() {
        MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
            (message.context != FORCED).then_some("asks for a vote that is promised to nobody")
        }
        MessageType::MsgAppend
        | MessageType::MsgHeartbeat
        | MessageType::MsgSnapshot
        | MessageType::MsgTimeoutNow => None,
        _ => Some("would raise the term while the vote is promised to nobody"),
    }
}

/// When a candidate learns a higher commit index from a vote message, raft-rs reads all entries
/// up to there at once, and steps down if one of them changes the members. If there are many,
/// this replica steps down without reading them, and campaigns again once they are applied.
#[inline]
pub(super) fn commit_by_vote(core: &mut Core, message: &Message) {
    let raft = &core.raw.raft;
    let campaigns = matches!(raft.state, StateRole::Candidate | StateRole::PreCandidate);
    let (index, term) = (message.commit, message.commit_term);
    if !campaigns || term == 0 || index <= raft.raft_log.committed {
        return;
    }
    let entries = index - raft.raft_log.committed;
    if !core.may_read_inline(entries) && core.raw.raft.raft_log.maybe_commit(index, term) {
        core.raw.raft.become_follower(core.raw.raft.term, raft::INVALID_ID);
    }
}

/// What a quarantined replica keeps sending when it holds committed entries that its group may
/// lack: the response of raft-rs to a candidate whose log is not up to date. A leader whose log
/// contradicts its commit index detects the conflict (`step.rs`); everybody else sees only a
/// rejected vote.
#[derive(Clone, Copy, Debug)]
pub(crate) struct VoteRejection {
    /// The replica's own term. A leader of a later term does not necessarily have what leaders of
    /// earlier terms have committed since.
    term: u64,
    committed: LogPosition,
}

impl VoteRejection {
    pub(crate) fn running(core: &Core) -> Self {
        let (index, term) = core.log().commit_info();
        VoteRejection { term: core.raw.raft.term, committed: LogPosition { index, term } }
    }

    /// For a replica that was found at a start, with the commit index that is known.
    pub(crate) fn recovered(log: &GroupLog, commit: u64) -> Self {
        let terms = Terms::new(log.truncated, &log.terms, log.last_index);
        let term = terms.term(commit).unwrap_or_default();
        VoteRejection { term: log.hard_state.term, committed: LogPosition { index: commit, term } }
    }

    pub(crate) fn payload(self, from: ReplicaId, to: ReplicaId) -> Payload {
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgRequestVoteResponse);
        (message.from, message.to, message.term) = (from.0, to.0, self.term);
        (message.commit, message.commit_term) = (self.committed.index, self.committed.term);
        message.reject = true;
        Payload::Raft { bytes: codec::encode(&message, None), bulk: false }
    }
}
