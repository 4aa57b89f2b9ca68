//! Follower reads: a replica that does not lead asks its leader for a read index.
//!
//! 1. All reads of a round share one request, whose number is never used again.
//! 2. The leader treats the request as a read of its own (`read.rs`). A quorum confirms it; if only
//!    reads with a staleness bound wait for it, the leader's lease is enough. The response is an
//!    index, or none.
//! 3. The response also names the term of that index. If this replica's log has the same entry, the
//!    entry is committed here too, without waiting for the leader's next message.
//! 4. The reads are served once this replica has applied up to the index. The state then holds
//!    every write that was acknowledged before the request was sent, so its maximum age is known. A
//!    read with a staleness bound ([`ReadMode::Stale`]) that allows this age is served without a
//!    request.
//!
//! Requests and responses may be lost, so unanswered requests are sent again once a heartbeat
//! interval. Reads fail at their deadline, and at once when the role, the term or the leader
//! changes.
//!
//! raft-rs could forward such reads itself, but it drops them silently when it knows no leader, or
//! when the leader has not committed an entry in its term yet.
//!
//! [`ReadMode::Stale`]: crate::ReadMode::Stale

use super::Replica;
use super::read::CONTEXTS_MAX;
use crate::clock::Time;
use crate::completion::Reply;
use crate::effects::Round;
use crate::error::Error;
use crate::transport::Payload;
use crate::types::{GroupId, LogPosition, Nanos};
use raft::StateRole;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use std::collections::VecDeque;

struct Caller {
    reply: Reply,
    /// How old the state may be. `None`: it must hold everything that was acknowledged before the
    /// read.
    bound: Option<Nanos>,
}

struct ReadIndexRequest {
    number: u64,
    asked: Nanos,
    expires: Nanos,
    callers: Vec<Caller>,
}

/// The reads that wait for a read index from the leader.
pub(super) struct FollowerReads {
    /// Drawn at the start and combined with each number.
    nonce: u64,
    /// The last request's number, before it is combined with `nonce`.
    number: u64,
    queued: Vec<Caller>,
    in_flight: VecDeque<ReadIndexRequest>,
    ticks: usize,
}

impl FollowerReads {
    pub(super) fn new(seed: u64) -> Self {
        let nonce = SmallRng::seed_from_u64(seed ^ 0x0061_736b).random();
        FollowerReads { nonce, number: 0, queued: Vec::new(), in_flight: VecDeque::new(), ticks: 0 }
    }

    /// A late response to an earlier process must not match either. The numbers follow the clock,
    /// which does not go back while the machine runs, and the nonce separates one boot of the
    /// machine from another.
    fn next_number(&mut self, now: Nanos) -> u64 {
        self.number = now.0.max(self.number + 1);
        crate::planted!("question_number_reused", self.number = 0);
        self.number ^ self.nonce
    }

    pub(super) fn tick(&mut self) {
        self.ticks += 1;
    }

    pub(super) fn queue(&mut self, reply: Reply, bound: Option<Nanos>) {
        self.queued.push(Caller { reply, bound });
    }

    pub(super) fn has_queued(&self) -> bool {
        !self.queued.is_empty()
    }

    pub(super) fn waiting(&self) -> usize {
        self.queued.len() + self.in_flight.iter().map(|q| q.callers.len()).sum::<usize>()
    }

    pub(super) fn fail_all(&mut self, error: &Error, group: GroupId) {
        let asked = self.in_flight.drain(..).flat_map(|request| request.callers);
        fail(self.queued.drain(..).chain(asked), error, group);
    }

    /// Fails reads that the leader did not answer in time.
    pub(super) fn expire(&mut self, now: Nanos, group: GroupId) {
        let over = self.in_flight.iter().take_while(|q| q.expires <= now).count();
        let callers = self.in_flight.drain(..over).flat_map(|request| request.callers);
        let what = "the leader did not tell the read's index in time";
        fail(callers, &Error::Busy { group, what }, group);
    }
}

fn fail(callers: impl Iterator<Item = Caller>, error: &Error, group: GroupId) {
    for Caller { reply, bound } in callers {
        let error = match bound {
            Some(Nanos(bound)) => Error::TooOld { group, bound_ms: bound / 1_000_000 },
            None => error.clone(),
        };
        reply.send(Err(error));
    }
}

impl Replica {
    /// Sends this round's request, and repeats those that have no response yet.
    pub(super) fn request_read_index(&mut self, time: Time, round: &mut Round) {
        self.commit_read_index();
        if self.reads.follower_reads.waiting() == 0 {
            return;
        }
        if self.is_leader() {
            let queued = std::mem::take(&mut self.reads.follower_reads.queued);
            let (bounded, exact): (Vec<Caller>, Vec<Caller>) =
                queued.into_iter().partition(|caller| caller.bound.is_some());
            for (callers, by_lease) in [(bounded, true), (exact, false)] {
                self.read_as_leader(callers.into_iter().map(|c| c.reply).collect(), by_lease);
            }
            return;
        }
        let Some(leader) = self.leader() else {
            let error = Error::NotLeader { group: self.group(), leader: None };
            return self.reads.follower_reads.fail_all(&error, self.record.desc.group);
        };
        let expires = self.read_deadline(time.now);
        let follower_reads = &mut self.reads.follower_reads;
        let again = follower_reads.ticks >= self.config.heartbeat_ticks;
        let mut sent: Vec<(u64, bool)> = Vec::new();
        let by_lease = |q: &ReadIndexRequest| q.callers.iter().all(|caller| caller.bound.is_some());
        if again {
            follower_reads.ticks = 0;
            sent.extend(follower_reads.in_flight.iter().map(|q| (q.number, by_lease(q))));
        }
        if !follower_reads.queued.is_empty() && follower_reads.in_flight.len() < CONTEXTS_MAX {
            let callers = std::mem::take(&mut follower_reads.queued);
            let (number, asked) = (follower_reads.next_number(time.now), time.ahead);
            let request = ReadIndexRequest { number, asked, expires, callers };
            sent.push((number, by_lease(&request)));
            follower_reads.in_flight.push_back(request);
        }
        for (number, by_lease) in sent {
            let payload = Payload::AskIndex { number, by_lease };
            round.send(leader.store, self.envelope(leader.replica, payload));
        }
    }

    /// Handles the leader's response.
    pub(super) fn on_read_index_response(&mut self, number: u64, position: LogPosition) {
        let follower_reads = &mut self.reads.follower_reads;
        let Some(at) = follower_reads.in_flight.iter().position(|q| q.number == number) else {
            return;
        };
        let request = follower_reads.in_flight.remove(at).expect("position is inside");
        let callers = request.callers.into_iter();
        if position.index == 0 {
            let group = self.group();
            let what = "the leader could not confirm the read";
            return fail(callers, &Error::Busy { group, what }, group);
        }
        let replies: Vec<Reply> = callers.map(|caller| caller.reply).collect();
        self.reads.counts.asked += replies.len() as u64;
        self.reads.confirm(replies, position, request.asked, request.expires);
    }

    /// The leader has confirmed that the entry at the last read index is committed. If this log
    /// holds that very entry (same index and term), it can be applied.
    fn commit_read_index(&mut self) {
        let Some(LogPosition { index, term }) = self.last_awaited_position() else { return };
        let raft = &mut self.raw.raft;
        if raft.state == StateRole::Follower && term > 0 && index > raft.raft_log.committed {
            raft.raft_log.maybe_commit(index, term);
        }
    }
}
