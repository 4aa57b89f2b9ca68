//! The effects of one round: everything that leaves a shard. The core fills in a [`Round`], and the
//! runtime carries it out.

use crate::health::Reason;
use crate::log::GroupWrite;
use crate::message::{ApplyTask, FetchTask, LogTask, SnapshotTask};
use crate::status::GroupView;
use crate::transport::Envelope;
use crate::types::{GroupId, Nanos, ReplicaId, StoreId};

/// What has to be done after a round, in this order: views, sends, log, apply, fetch, snapshots.
#[derive(Debug, Default)]
pub struct Round {
    /// The shard that made it.
    pub(crate) shard: usize,
    /// The time of the round.
    pub(crate) now: Nanos,
    /// Messages that may leave at once, by destination.
    pub sends: Vec<(StoreId, Vec<Envelope>)>,
    /// For the log writer, in order.
    pub log: Vec<LogTask>,
    /// For the apply worker, in order.
    pub apply: Vec<ApplyTask>,
    /// For the reader.
    pub fetch: Vec<FetchTask>,
    /// For the snapshot threads, in order.
    pub snapshots: Vec<SnapshotTask>,
    /// Groups whose leader, term, role or members changed.
    pub views: Vec<GroupView>,
    /// Replicas that were removed here.
    pub gone: Vec<(GroupId, ReplicaId)>,
    /// Leaders that have begun to give way for health.
    #[doc(hidden)]
    pub moves: Vec<(GroupId, Reason)>,
    /// How reads were served.
    pub reads: ReadCounts,
    /// Events and durations, for metrics.
    pub seen: RoundStats,
}

/// How many reads were served, and what confirmed them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadCounts {
    /// Confirmed by a quorum that answered (ReadIndex), or that accepted an entry proposed after
    /// the reads.
    pub confirmed: u64,
    /// Served by a lease.
    pub leased: u64,
    /// Lease reads while there was no lease: confirmed by a quorum, or refused.
    pub degraded: u64,
    /// Confirmed by a read index that the leader sent.
    pub asked: u64,
    /// Served because the state here was recent enough.
    pub stale: u64,
}

impl ReadCounts {
    pub(crate) fn add(&mut self, other: &ReadCounts) {
        self.confirmed += other.confirmed;
        self.leased += other.leased;
        self.degraded += other.degraded;
        self.asked += other.asked;
        self.stale += other.stale;
    }
}

/// A rare event, counted by a metric of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// A replica started an election or a pre-vote.
    ElectionBegun,
    /// A replica became the leader.
    ElectionWon,
    /// A replica's pre-vote did not get a quorum.
    PreVoteLost,
    /// A replica learned of a new leader.
    LeaderFound,
    /// A leader started to transfer leadership, for any reason.
    TransferBegun,
    /// The reason of the transfer is the slow disk of the leader's store.
    TransferFromSlowDisk,
    /// The new leader was elected.
    TransferDone,
    /// The transfer failed, or its result is unknown.
    TransferFailed,
    /// A change of a group's members or priorities was applied.
    MembersChanged,
    /// A leader started to replace a damaged replica, on request or automatically.
    RebuildBegun,
    /// A replica was found damaged, or its state machine failed: it has stopped.
    ReplicaFailed,
    /// A replica started to hibernate.
    Slept,
    /// A write was refused, because of a limit in its shard.
    WriteRefused,
}

impl Event {
    /// All, in the order of their numbers.
    pub const ALL: [Event; 13] = [
        Event::ElectionBegun,
        Event::ElectionWon,
        Event::PreVoteLost,
        Event::LeaderFound,
        Event::TransferBegun,
        Event::TransferFromSlowDisk,
        Event::TransferDone,
        Event::TransferFailed,
        Event::MembersChanged,
        Event::RebuildBegun,
        Event::ReplicaFailed,
        Event::Slept,
        Event::WriteRefused,
    ];
}

/// Events and timings of one round.
#[derive(Debug, Default)]
pub struct RoundStats {
    /// In no order.
    pub events: Vec<Event>,
    /// For each entry proposed here: the time from its proposal until it was committed and passed
    /// to apply.
    pub replicated: Vec<Nanos>,
    /// For each ReadIndex request: the time until a quorum confirmed it.
    pub reads_confirmed: Vec<Nanos>,
}

impl Round {
    /// An empty round, with capacity for as much as earlier rounds held.
    pub(crate) fn like(size: &RoundSize, now: Nanos) -> Self {
        let room = |(store, count): &(StoreId, usize)| (*store, Vec::with_capacity(*count));
        Round {
            shard: size.shard,
            now,
            sends: size.sends.iter().map(room).collect(),
            log: Vec::with_capacity(size.log),
            apply: Vec::with_capacity(size.apply),
            ..Round::default()
        }
    }

    /// Removes destinations without messages.
    pub(crate) fn close(&mut self) {
        self.sends.retain(|(_, envelopes)| !envelopes.is_empty());
    }

    pub(crate) fn note(&mut self, event: Event) {
        self.seen.events.push(event);
    }

    /// Hands a change of a group's log to the log writer, behind everything before it. `ready`: see
    /// [`LogTask::ready`].
    pub(crate) fn write(&mut self, replica: ReplicaId, ready: u64, write: GroupWrite) {
        let (shard, held, created) = (self.shard, Vec::new(), Vec::new());
        self.log.push(LogTask { shard, replica, write, ready, held, created });
    }

    pub(crate) fn send(&mut self, to: StoreId, envelope: Envelope) {
        match self.sends.iter_mut().find(|(store, _)| *store == to) {
            Some((_, envelopes)) => envelopes.push(envelope),
            None => self.sends.push((to, vec![envelope])),
        }
    }

    pub(crate) fn send_all(&mut self, envelopes: Vec<(StoreId, Envelope)>) {
        for (to, envelope) in envelopes {
            self.send(to, envelope);
        }
    }
}

/// How much recent rounds held, to allocate the next one in that size. Rounds that propose often
/// alternate with rounds that only commit, so the sizes shrink slowly.
#[derive(Debug)]
pub(crate) struct RoundSize {
    shard: usize,
    sends: Vec<(StoreId, usize)>,
    log: usize,
    apply: usize,
}

impl RoundSize {
    pub(crate) fn new(shard: usize) -> Self {
        RoundSize { shard, sends: Vec::new(), log: 0, apply: 0 }
    }

    pub(crate) fn note(&mut self, round: &Round) {
        let next = |before: usize, now: usize| now.max(before - before.div_ceil(8));
        self.log = next(self.log, round.log.len());
        self.apply = next(self.apply, round.apply.len());
        self.sends.iter_mut().for_each(|(_, count)| *count = next(*count, 0));
        for (store, sent) in &round.sends {
            match self.sends.iter_mut().find(|(known, _)| known == store) {
                Some((_, count)) => *count = sent.len().max(*count),
                None => self.sends.push((*store, sent.len())),
            }
        }
        self.sends.retain(|(_, count)| *count > 0);
    }
}
