//! One member of one group: raft-rs, and everything that is decided around it. No threads, no
//! channels, no I/O.
//!
//! In a round, a replica passes through these steps:
//! 1. `step.rs` checks messages from other replicas and gives them to raft-rs.
//! 2. `propose.rs` packs the round's commands into one entry. `read.rs` confirms the round's reads
//!    with one ReadIndex context, or serves them by the lease of `lease.rs`; a follower asks its
//!    leader for a read index (`follower_read.rs`).
//! 3. `ready.rs` handles the `Ready` of raft-rs. No other file does.
//! 4. `apply.rs` schedules committed entries for apply, or parks them while the apply queue is
//!    full.
//! 5. `membership.rs` applies membership changes and, on the leader, drives them forward;
//!    `recover.rs` recovers a group that has lost its quorum.
//! 6. `election.rs` campaigns when there is no leader. `transfer.rs` transfers leadership: by
//!    order, to a preferred member, or away from a store with a bad disk. `role.rs` tells the
//!    others of a new role, term or leader.
//! 7. `truncation.rs` tracks how far every member's state machine is durable, and truncates the
//!    log.
//! 8. `hibernate.rs` lets an idle group hibernate.
//! 9. `snapshot_offer.rs` has snapshots made for members that need one; `snapshot_install.rs`
//!    fetches and installs those of other replicas.

mod apply;
mod by_member;
pub(crate) mod codec;
mod election;
mod follower_read;
mod hibernate;
mod lease;
mod membership;
mod propose;
mod read;
mod ready;
mod recover;
mod role;
mod snapshot_install;
mod snapshot_offer;
mod status;
mod step;
mod storage;
mod successor;
mod transfer;
mod truncation;
mod vote_rejection;

use crate::clock::Time;
use crate::config::Config;
use crate::disk::slow::SlowStores;
use crate::disk::{Shortage, Shortages};
use crate::effects::Event;
use crate::error::Error;
use crate::log::terms::Terms;
use crate::log::{GroupLog, LogStore};
use crate::members::{GroupRecord, ReplicaDesc};
use crate::transport::{Envelope, Payload};
use crate::types::{GroupId, HardState, ReplicaId, StoreId};
use apply::ApplyScheduler;
use election::ElectionTimer;
use hibernate::HibernateState;
use lease::Lease;
use membership::MembershipState;
use propose::ProposalQueue;
use raft::{RawNode, StateRole};
use read::Reads;
use ready::LogWrites;
use role::KnownRole;
use snapshot_install::Snapshots;
use snapshot_offer::Offers;
use std::sync::Arc;
use storage::ReplicaStorage;
use transfer::LeaderTransfers;
use truncation::DurableProgress;

pub(crate) use membership::members_message;
pub(crate) use snapshot_install::UnfinishedInstall;
pub(crate) use step::StepError;
pub(crate) use vote_rejection::VoteRejection;

/// Which results its shard must report to a replica at once; others can wait until the replica has
/// something else to do. It is computed whenever the shard has processed the replica.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NotifyInterest {
    /// Log writes that became durable. False only for a follower of a known leader: on any other
    /// replica the own disk may complete a quorum.
    pub(crate) awaits_persisted: bool,
    /// Applied entries: reads, or the callers of a membership change, wait for them.
    pub(crate) awaits_applied: bool,
    /// A leader has an entry that is not committed yet. This is for the shard's
    /// `ProposalScheduler`.
    pub(crate) has_uncommitted_entry: bool,
}

/// One member of one group.
pub(crate) struct Replica {
    record: GroupRecord,
    me: ReplicaDesc,
    config: Arc<Config>,
    raw: RawNode<ReplicaStorage>,
    timer: ElectionTimer,
    proposals: ProposalQueue,
    reads: Reads,
    lease: Lease,
    apply: ApplyScheduler,
    durable: DurableProgress,
    /// Peers that have acknowledged an append since the last heartbeat was due, and so need no
    /// heartbeat.
    acked_since_heartbeat: Vec<u64>,
    members: MembershipState,
    transfers: LeaderTransfers,
    offers: Offers,
    snapshots: Snapshots,
    hibernation: HibernateState,
    /// The last index of the log at the last tick.
    last_index_at_tick: u64,
    disks: Arc<SlowStores>,
    /// For metrics; moved into the next round.
    events: Vec<Event>,
    disk_shortages: Shortages,
    log_writes: LogWrites,
    role: KnownRole,
}

/// What every replica of a shard shares.
pub(crate) struct ReplicaParts<'a> {
    pub(crate) config: &'a Arc<Config>,
    pub(crate) store: StoreId,
    pub(crate) log: &'a Arc<dyn LogStore>,
    pub(crate) disks: &'a Arc<SlowStores>,
    pub(crate) seed: u64,
}

impl Replica {
    /// A replica that continues from its log and its state machine. The caller has checked that the
    /// two fit together (`crate::recovery`): raft-rs panics if they do not.
    pub(crate) fn new(
        parts: &ReplicaParts<'_>,
        log: &GroupLog,
        applied: u64,
        commit: u64,
    ) -> Result<Self, Error> {
        let desc = &log.record.desc;
        let group = desc.group;
        let invalid = |reason: String| Error::Invalid { group, reason };
        let me = desc.replica(log.record.replica).filter(|r| r.store == parts.store).ok_or_else(
            || invalid(format!("its record names no replica of store {}", parts.store)),
        )?;
        let hard_state = HardState { commit, ..log.hard_state };
        let applied = applied.max(log.truncated.index);
        let terms = Terms::new(log.truncated, &log.terms, log.last_index);
        let storage = ReplicaStorage::new(desc, hard_state, terms, Arc::clone(parts.log));
        let raft_config = new_raft_config(parts.config, me.replica, applied);
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let mut raw = RawNode::new(&raft_config, storage, &logger)
            .map_err(|e| invalid(format!("the consensus library refuses its state: {e}")))?;
        raw.set_batch_append(false);
        // Only a leader needs these buffers, of 2 KiB for each member.
        raw.raft.maybe_free_inflight_buffers();
        let seed = parts.seed ^ group.0.rotate_left(17) ^ me.replica.0.rotate_left(41);
        let mut replica = Replica {
            record: log.record.clone(),
            me,
            config: Arc::clone(parts.config),
            raw,
            timer: ElectionTimer::new(parts.config.election_ticks, seed),
            proposals: ProposalQueue::default(),
            reads: Reads::new(seed),
            lease: Lease::new(parts.config, hard_state.term),
            apply: ApplyScheduler::new(applied),
            durable: DurableProgress::new(applied),
            acked_since_heartbeat: Vec::new(),
            members: MembershipState::default(),
            transfers: LeaderTransfers::default(),
            offers: Offers::new(seed),
            snapshots: Snapshots::default(),
            hibernation: HibernateState::default(),
            last_index_at_tick: 0,
            disks: Arc::clone(parts.disks),
            events: Vec::new(),
            disk_shortages: Shortages::default(),
            log_writes: LogWrites::new(hard_state),
            role: KnownRole::new(hard_state.term),
        };
        replica.request_initial_snapshot();
        Ok(replica)
    }

    pub(crate) fn group(&self) -> GroupId {
        self.record.desc.group
    }

    pub(crate) fn id(&self) -> ReplicaId {
        self.me.replica
    }

    /// Whether a snapshot is replacing its state.
    pub(crate) fn installing(&self) -> bool {
        self.snapshots.installing()
    }

    pub(crate) fn record(&self) -> &GroupRecord {
        &self.record
    }

    /// Takes over the list of stores that are short of disk space.
    pub(crate) fn set_disk_shortages(&mut self, shortages: Shortages) {
        let before = std::mem::replace(&mut self.disk_shortages, shortages);
        let own = &self.me.store;
        if before.contains_key(own) && !self.disk_shortages.contains_key(own) {
            self.snapshots.end_backoff();
        }
    }

    /// How short of disk space `store` is, if it is.
    fn shortage_at(&self, store: StoreId) -> Option<Shortage> {
        self.disk_shortages.get(&store).copied()
    }

    /// Whether `store` gets no entries, because it is severely short of disk space and the others
    /// are enough for a quorum.
    fn withholds_entries_from(&self, store: StoreId) -> bool {
        self.shortage_at(store).is_some_and(Shortage::is_severe) && self.has_quorum_with_space()
    }

    /// Whether live voters on stores with enough disk space are a quorum.
    fn has_quorum_with_space(&self) -> bool {
        let has_space =
            |r: &ReplicaDesc| self.shortage_at(r.store).is_none() && self.is_live(r.replica);
        self.record.desc.has_quorum(has_space)
    }

    /// Whether `store` accepts none of the entries that it has missed.
    fn refuses_catch_up(&self, store: StoreId) -> bool {
        self.withholds_entries_from(store)
            || self.shortage_at(store).is_some_and(Shortage::is_critical)
    }

    /// The group's creation is being written to the log. No message may leave before it is durable.
    pub(crate) fn expect_creation(&mut self) {
        self.log_writes.begin(0);
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    pub(crate) fn notify_interest(&self) -> NotifyInterest {
        let raft = &self.raw.raft;
        let follows = raft.state == StateRole::Follower && raft.leader_id != raft::INVALID_ID;
        NotifyInterest {
            awaits_persisted: !follows
                || self.snapshots.writing()
                || self.snapshots.awaits_install()
                || self.reads.await_applied(),
            awaits_applied: self.reads.await_applied()
                || self.members.await_applied()
                || self.snapshots.awaits_install(),
            has_uncommitted_entry: self.has_uncommitted_entry(),
        }
    }

    /// The leader, as far as it is known.
    pub(crate) fn leader(&self) -> Option<ReplicaDesc> {
        self.record.desc.replica(self.leader_id())
    }

    /// 0 = nobody. raft-rs never forgets the leader of a replica that cannot campaign, such as a
    /// learner, so the election timer decides.
    fn leader_id(&self) -> ReplicaId {
        let missed = !self.is_leader() && self.timer.is_leader_missing(&self.raw);
        ReplicaId(if missed { raft::INVALID_ID } else { self.raw.raft.leader_id })
    }

    fn not_leader(&self) -> Error {
        let leader = self.leader().filter(|l| l.replica != self.me.replica);
        Error::NotLeader { group: self.group(), leader }
    }

    /// The message `payload` from this replica.
    fn envelope(&self, to: ReplicaId, payload: Payload) -> Envelope {
        Envelope { group: self.group(), from: self.me.replica, to, payload }
    }

    fn persisted(&self) -> u64 {
        self.raw.raft.raft_log.persisted
    }

    /// Handles one tick, at most one in a round however long the thread was blocked. Missed ticks
    /// are never made up: otherwise a follower would campaign against a living leader after a
    /// pause.
    pub(crate) fn tick(&mut self, time: Time) {
        if self.is_leader() {
            self.raw.tick();
        } else {
            self.tick_election(time);
        }
        self.proposals.expire(time.now, self.group());
        self.reads.expire(time.now, self.group());
        self.reads.follower_reads.tick();
        self.durable.tick();
        self.members.tick();
        self.offers.tick();
        self.snapshots.tick();
        self.shrink_buffers();
    }

    /// Whether this many committed entries may be read on the shard's own thread.
    fn may_read_inline(&self, entries: u64) -> bool {
        const FEW: u64 = 16;
        const ENTRIES_MAX: u64 = 1_024;
        const BYTES_MAX: u64 = 16 << 20;
        let average = || {
            let storage = self.raw.store();
            let held = storage.terms().last_index() - storage.terms().truncated().index;
            storage.log_bytes() / held.max(1)
        };
        entries <= FEW || (entries <= ENTRIES_MAX && entries * average() <= BYTES_MAX)
    }

    /// No message reaches `store`: the leader stops streaming entries to its replica.
    pub(crate) fn unreachable(&mut self, store: StoreId) {
        if let Some(peer) = self.record.desc.on_store(store)
            && self.is_leader()
        {
            self.raw.report_unreachable(peer.replica.0);
        }
    }

    /// Ends the replica. Every waiting caller gets an answer.
    pub(crate) fn close(&mut self, error: &Error) {
        self.proposals.close(self.group(), error);
        self.members.close(&Error::Unknown { group: self.group() });
        self.offers.close(error);
        self.reads.fail_all(error, self.group());
        self.transfers.close(Error::Unknown { group: self.group() });
    }
}

fn new_raft_config(config: &Config, replica: ReplicaId, applied: u64) -> raft::Config {
    raft::Config {
        id: replica.0,
        election_tick: config.election_ticks,
        heartbeat_tick: config.heartbeat_ticks,
        applied,
        max_size_per_msg: config.entry_bytes_max as u64,
        max_inflight_msgs: if config.pipeline { 256 } else { 1 },
        check_quorum: true,
        pre_vote: true,
        // A range of one value: `election.rs` draws the random timeouts.
        min_election_tick: ElectionTimer::raft_timeout(config.election_ticks),
        max_election_tick: ElectionTimer::raft_timeout(config.election_ticks) + 1,
        // The commit index is sent with the next append or heartbeat, which halves the number of
        // messages.
        skip_bcast_commit: true,
        batch_append: false,
        max_uncommitted_size: config.group_uncommitted_bytes_max.max(config.entry_bytes_max as u64),
        max_committed_size_per_ready: 4 << 20,
        ..raft::Config::default()
    }
}
