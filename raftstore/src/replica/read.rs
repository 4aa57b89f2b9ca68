//! Reads, and how the replica makes sure that they see every write that was acknowledged before.
//!
//! - **ReadIndex** ([`ReadMode::Linearizable`]): all reads of a round share one context, which a
//!   quorum confirms (Raft thesis, 6.4; `read_quorum.rs`). There is an exception for a group that waits for its turn
//!   to propose (`small_entries_max`): its reads are *piggybacked* on the next entry. A quorum that
//!   accepts an entry which was proposed after the read arrived knows no newer leader, and that is
//!   all that the heartbeats of a context would prove. This saves four messages.
//! - **Lease** ([`ReadMode::Lease`], `lease.rs`): served at the commit index, at once. Without a
//!   lease they are treated as ReadIndex reads.
//! - **Follower reads** (`follower_read.rs`): another member asks for a read index. It is treated
//!   like any other reader; the response is the index.
//!
//! A context is never used twice (it consists of replica, term and a counter), so a late response
//! cannot match a newer read. Reads fail as soon as the role or the term changes. They wait until
//! this replica has applied up to their index, and none is served while a snapshot replaces the
//! state.

use super::core::Core;
use super::follower_read::FollowerReads;
use super::lease::Lease;
use super::read_quorum::Question;
use crate::clock::Time;
use crate::completion::{Answer, Reply};
use crate::effects::{ReadCounts, Round};
use crate::error::Error;
use crate::message::ReadMode;
use crate::transport::Payload;
use crate::types::{GroupId, LogPosition, Nanos, ReplicaId, StoreId};
use bytes::{BufMut, Bytes, BytesMut};
use raft::StateRole;
use raft::eraftpb::Message;
use std::collections::VecDeque;

/// How many contexts, or requests to the leader, may be in flight. Reads that arrive meanwhile
/// share the next one.
pub(super) const CONTEXTS_MAX: usize = 2;
/// How many reads may wait in one group.
const WAITING_MAX: usize = 1 << 16;

/// Everybody who waits for the same read index.
#[derive(Default)]
struct Readers {
    callers: Vec<Reply>,
    /// Members that asked for a read index, with the numbers of their requests.
    members: Vec<(ReplicaId, u64)>,
}

impl Readers {
    fn len(&self) -> usize {
        self.callers.len() + self.members.len()
    }

    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn append(&mut self, mut other: Readers) {
        self.callers.append(&mut other.callers);
        self.members.append(&mut other.members);
    }
}

struct ReadIndexBatch {
    context: Bytes,
    question: Question,
    readers: Readers,
    asked: Nanos,
    /// The same moment by the clock that deadlines use.
    began: Nanos,
    expires: Nanos,
}

/// Reads that are confirmed when the entry at `index` is committed.
struct PiggybackedReads {
    index: u64,
    readers: Readers,
    asked: Nanos,
    expires: Nanos,
}

/// Reads that are served once their index is applied.
pub(super) struct ConfirmedReads {
    /// The read index. Its term is 0 unless the leader has told it.
    pub(super) position: LogPosition,
    /// By [`Time::ahead`]. Everything that was acknowledged before this moment is at or below
    /// `position`.
    pub(super) asked: Nanos,
    pub(super) expires: Nanos,
    pub(super) callers: Vec<Reply>,
}

/// All reads that wait in this replica.
pub(crate) struct Reads {
    counter: u64,
    queued: Readers,
    /// Reads that may be served by the lease.
    lease_reads: Readers,
    confirming: VecDeque<ReadIndexBatch>,
    /// In the order of their entries, all of this term.
    piggybacked: VecDeque<PiggybackedReads>,
    /// In the order in which they were confirmed.
    awaiting_apply: VecDeque<ConfirmedReads>,
    /// The applied state holds everything that was acknowledged before this moment, by
    /// [`Time::ahead`].
    as_of: Option<Nanos>,
    /// Responses to members that are to be sent: member, request number, read index. Index 0 =
    /// none.
    responses: Vec<(ReplicaId, u64, u64)>,
    follower_reads: FollowerReads,
    counts: ReadCounts,
}

impl Reads {
    pub(super) fn new(seed: u64) -> Self {
        Reads {
            counter: 0,
            queued: Readers::default(),
            lease_reads: Readers::default(),
            confirming: VecDeque::new(),
            piggybacked: VecDeque::new(),
            awaiting_apply: VecDeque::new(),
            as_of: None,
            responses: Vec::new(),
            follower_reads: FollowerReads::new(seed),
            counts: ReadCounts::default(),
        }
    }

    pub(super) fn waiting(&self) -> usize {
        let confirming: usize = self.confirming.iter().map(|b| b.readers.len()).sum();
        let piggybacked: usize = self.piggybacked.iter().map(|r| r.readers.len()).sum();
        let awaiting_apply: usize = self.awaiting_apply.iter().map(|c| c.callers.len()).sum();
        let queued = self.queued.len() + self.lease_reads.len();
        queued + confirming + piggybacked + awaiting_apply + self.follower_reads.waiting()
    }

    pub(super) fn awaits_applied(&self) -> bool {
        !self.awaiting_apply.is_empty() || !self.piggybacked.is_empty()
    }

    /// Queues a read for this round.
    pub(crate) fn queue(&mut self, core: &Core, mode: ReadMode, reply: Reply) {
        if self.waiting() >= WAITING_MAX {
            return reply.send(Err(core.busy(crate::error::limit::GROUP_READS)));
        }
        match mode {
            ReadMode::Linearizable => self.queued.callers.push(reply),
            ReadMode::Lease => self.lease_reads.callers.push(reply),
            ReadMode::Follower => self.follower_reads.queue(reply, None),
            ReadMode::Stale { bound } => self.follower_reads.queue(reply, Some(bound)),
        }
    }

    /// Another member asks for a read index.
    pub(super) fn on_index_request(
        &mut self,
        core: &Core,
        member: ReplicaId,
        number: u64,
        by_lease: bool,
    ) {
        if !core.is_leader() || self.waiting() >= WAITING_MAX {
            return self.responses.push((member, number, 0));
        }
        crate::planted!(
            "index_told_unconfirmed",
            return self.responses.push((member, number, core.log().committed))
        );
        let readers = if by_lease { &mut self.lease_reads } else { &mut self.queued };
        readers.members.push((member, number));
    }

    /// Whether the state here is at most `bound` old.
    pub(super) fn is_fresh(&self, bound: Nanos, time: Time) -> bool {
        let within = |as_of: Nanos| time.ahead.0.saturating_sub(as_of.0) <= bound.0;
        self.as_of.is_some_and(within)
    }

    /// The queued reads will be confirmed by the entry at `index`, which was proposed just now.
    pub(crate) fn confirm_with_entry(&mut self, core: &Core, index: u64, time: Time) {
        crate::planted!("read_rides_on_older_entry", let index = core.log().committed);
        let readers = std::mem::take(&mut self.queued);
        if !readers.is_empty() {
            let (asked, expires) = (time.ahead, deadline(core, time.now));
            self.piggybacked.push_back(PiggybackedReads { index, readers, asked, expires });
        }
    }

    /// The queued reads get one context, or are refused at once where raft-rs would drop them
    /// silently: on a replica that does not lead, or that has not committed an entry in its term.
    #[inline]
    pub(super) fn confirm_by_quorum(&mut self, core: &mut Core, time: Time) {
        if self.queued.is_empty() {
            return;
        }
        if !core.is_leader() {
            let (queued, error) = (std::mem::take(&mut self.queued), core.not_leader());
            return self.refuse(queued, &error);
        }
        if !core.raw.raft.commit_to_current_term() {
            let queued = std::mem::take(&mut self.queued);
            crate::planted!(
                "serve_before_term_commit",
                return self.confirm_now(core, queued, time)
            );
            return self.refuse(queued, &core.busy("the new leader has not committed yet"));
        }
        if self.confirming.len() >= CONTEXTS_MAX {
            return;
        }
        let context = self.next_context(core);
        let question = Question::ask(core, &context);
        let readers = std::mem::take(&mut self.queued);
        crate::planted!(
            "last_quorum_vouches",
            if question.withholds() {
                return self.confirm_now(core, readers, time);
            }
        );
        self.confirming.push_back(ReadIndexBatch {
            context,
            question,
            readers,
            asked: time.ahead,
            began: time.now,
            expires: deadline(core, time.now),
        });
    }

    /// When the reads began that have not asked all followers yet; the oldest first.
    #[inline]
    pub(crate) fn partly_asked(&self) -> impl DoubleEndedIterator<Item = Nanos> {
        self.confirming.iter().filter(|batch| batch.question.withholds()).map(|batch| batch.began)
    }

    /// Asks the other followers too, for all reads.
    pub(crate) fn ask_others(&mut self, core: &mut Core) {
        self.confirming.iter_mut().for_each(|batch| batch.question.ask_others(core));
    }

    /// Call it for each heartbeat response, which came from `store`.
    #[inline]
    pub(super) fn note_answer(&mut self, core: &Core, store: StoreId, response: &Message) {
        if let Some(batch) = self.confirming.iter_mut().find(|it| it.context == response.context) {
            batch.question.note_answer(core, store);
        }
    }

    /// Without a valid lease, lease reads are queued for a quorum.
    #[inline]
    pub(super) fn confirm_by_lease(&mut self, core: &Core, lease: &mut Lease, time: Time) {
        if self.lease_reads.is_empty() {
            return;
        }
        let lease_reads = std::mem::take(&mut self.lease_reads);
        if lease.is_valid(core, time) {
            self.counts.leased += lease_reads.len() as u64;
            self.confirm_now(core, lease_reads, time);
        } else {
            if core.is_leader() {
                self.counts.degraded += lease_reads.len() as u64;
            }
            self.queued.append(lease_reads);
        }
    }

    /// These reads need no quorum: their index is the commit index.
    fn confirm_now(&mut self, core: &Core, readers: Readers, time: Time) {
        self.on_confirmed(readers, core.log().committed, time.ahead, deadline(core, time.now));
    }

    /// Follower reads: asks the leader for their index. On the leader they join its own reads.
    #[inline]
    pub(super) fn confirm_by_leader(&mut self, core: &mut Core, time: Time, round: &mut Round) {
        // The leader has confirmed that the entry at the last read index is committed. If this log
        // holds that very entry (same index and term), it can be applied.
        if let Some(LogPosition { index, term }) = self.awaiting_apply.back().map(|c| c.position) {
            let raft = &mut core.raw.raft;
            if raft.state == StateRole::Follower && term > 0 && index > raft.raft_log.committed {
                raft.raft_log.maybe_commit(index, term);
            }
        }
        if self.follower_reads.waiting() == 0 {
            return;
        }
        if !core.is_leader() {
            return self.follower_reads.send_requests(core, time, round);
        }
        for (reply, by_lease) in self.follower_reads.take_queued() {
            let readers = if by_lease { &mut self.lease_reads } else { &mut self.queued };
            readers.callers.push(reply);
        }
    }

    /// The leader has answered the request `number`.
    pub(super) fn on_index_response(&mut self, core: &Core, number: u64, position: LogPosition) {
        if let Some(confirmed) = self.follower_reads.on_response(core, number, position) {
            self.counts.asked += confirmed.callers.len() as u64;
            self.awaiting_apply.push_back(confirmed);
        }
    }

    fn next_context(&mut self, core: &Core) -> Bytes {
        self.counter += 1;
        crate::planted!("reuse_read_context", self.counter = 0);
        let mut context = BytesMut::with_capacity(24);
        context.put_u64(core.me.replica.0);
        context.put_u64(core.raw.raft.term);
        context.put_u64(self.counter);
        context.freeze()
    }

    /// Whether reads wait for the next context, until one in flight is confirmed.
    pub(crate) fn has_queued(&self) -> bool {
        !self.queued.is_empty() || self.follower_reads.has_queued()
    }

    /// Moves the counts and the responses for other members into the round.
    #[inline]
    pub(super) fn flush(&mut self, core: &Core, round: &mut Round) {
        round.reads.add(&std::mem::take(&mut self.counts));
        for (member, number, index) in std::mem::take(&mut self.responses) {
            let Some(store) = core.store_of(member) else { continue };
            // The term lets the other member check whether it has that very entry.
            let term = core.log().term(index).unwrap_or(0);
            let position = LogPosition { index, term };
            round.send(store, core.envelope(member, Payload::ReadIndex { number, position }));
        }
    }

    /// A quorum has confirmed `context`, so its reads may be served at `index`.
    pub(super) fn on_read_state(
        &mut self,
        core: &Core,
        context: &[u8],
        index: u64,
        round: &mut Round,
    ) {
        let at = self.confirming.iter().position(|batch| batch.context == context);
        let Some(batch) = at.and_then(|at| self.confirming.remove(at)) else { return };
        let took = Nanos(round.now.0.saturating_sub(batch.began.0));
        batch.question.finish(core, took);
        self.counts.confirmed += batch.readers.len() as u64;
        round.seen.reads_confirmed.push(took);
        self.on_confirmed(batch.readers, index, batch.asked, batch.expires);
    }

    /// These reads are confirmed: everything that was acknowledged before `asked` is at or below
    /// `index`.
    fn on_confirmed(&mut self, readers: Readers, index: u64, asked: Nanos, expires: Nanos) {
        let members = readers.members.into_iter();
        self.responses.extend(members.map(|(member, number)| (member, number, index)));
        let (position, callers) = (LogPosition { index, term: 0 }, readers.callers);
        self.awaiting_apply.push_back(ConfirmedReads { position, asked, expires, callers });
    }

    /// Answers every confirmed read whose index is applied.
    pub(super) fn serve(&mut self, applied: u64) {
        if self.awaiting_apply.is_empty() && self.piggybacked.is_empty() {
            return; // The usual case.
        }
        let mut done: Vec<Reply> = Vec::new();
        let due = self.awaiting_apply.iter().take_while(|c| c.position.index <= applied).count();
        crate::planted!("read_before_apply", let due = self.awaiting_apply.len());
        for confirmed in self.awaiting_apply.drain(..due) {
            self.as_of = self.as_of.max(Some(confirmed.asked));
            done.extend(confirmed.callers);
        }
        while let Some(reads) = self.piggybacked.pop_front_if(|reads| reads.index <= applied) {
            let PiggybackedReads { index, readers, asked, .. } = reads;
            self.counts.confirmed += readers.len() as u64;
            self.as_of = self.as_of.max(Some(asked));
            done.extend(readers.callers);
            let members = readers.members.into_iter();
            self.responses.extend(members.map(|(member, number)| (member, number, index)));
        }
        if !done.is_empty() {
            Reply::send_all(done.into_iter().map(|reply| (reply, Ok(Answer::ReadReady))));
        }
    }

    /// Fails reads that were not confirmed or applied in time. Callers may repeat them.
    pub(super) fn tick(&mut self, now: Nanos, group: GroupId) {
        let confirming = self.confirming.iter().take_while(|b| b.expires <= now).count();
        let piggybacked = self.piggybacked.iter().take_while(|r| r.expires <= now).count();
        let mut late = Readers::default();
        self.confirming.drain(..confirming).for_each(|batch| late.append(batch.readers));
        self.piggybacked.drain(..piggybacked).for_each(|reads| late.append(reads.readers));
        let what = "no quorum confirmed the read in time";
        self.refuse(late, &Error::Busy { group, what });
        let unapplied = |c: &ConfirmedReads| c.expires <= now;
        if self.awaiting_apply.iter().any(unapplied) {
            let all = std::mem::take(&mut self.awaiting_apply).into_iter();
            let (late, rest): (VecDeque<ConfirmedReads>, _) = all.partition(unapplied);
            self.awaiting_apply = rest;
            let what = "what the read must see was not applied here in time";
            let callers = late.into_iter().flat_map(|confirmed| confirmed.callers);
            callers.for_each(|reply| reply.send(Err(Error::Busy { group, what })));
        }
        self.follower_reads.tick(now, group);
    }

    pub(super) fn fail_all(&mut self, error: &Error, group: GroupId) {
        let mut all = std::mem::take(&mut self.queued);
        all.append(std::mem::take(&mut self.lease_reads));
        self.confirming.drain(..).for_each(|batch| all.append(batch.readers));
        self.piggybacked.drain(..).for_each(|reads| all.append(reads.readers));
        let confirmed = self.awaiting_apply.drain(..).flat_map(|c| c.callers);
        all.callers.extend(confirmed);
        self.refuse(all, error);
        self.follower_reads.fail_all(error, group);
    }

    fn refuse(&mut self, readers: Readers, error: &Error) {
        readers.callers.into_iter().for_each(|reply| reply.send(Err(error.clone())));
        let members = readers.members.into_iter();
        self.responses.extend(members.map(|(member, number)| (member, number, 0)));
    }
}

/// When reads that are not confirmed fail.
pub(super) fn deadline(core: &Core, now: Nanos) -> Nanos {
    let patience = 2 * core.election_ticks() * core.config.tick_interval_ms;
    Nanos(now.0 + patience * 1_000_000)
}
