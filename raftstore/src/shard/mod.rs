//! A shard owns a fixed subset of the store's replicas and makes all decisions for them, without
//! I/O.
//!
//! It works in rounds (`round.rs`). A round takes everything that has arrived (`input.rs`), lets
//! each replica with news decide, and returns all effects as one [`crate::Round`]. The results come
//! back as messages. The same code runs on threads (`runtime/threads.rs`) and in a simulator.
//!
//! What a shard decides across its replicas:
//! - which of them need no ticks: `hibernate.rs`;
//! - which of them suspect their leader because its store refuses connections: `failover.rs`;
//! - what is refused or has to wait: `apply_queue.rs`, `disk_space.rs`, `proposal_scheduler.rs`;
//! - when all leaderships should leave this store: `leader_eviction.rs`;
//! - when a replica is created, quarantined or removed: `slot.rs`, `membership.rs`;
//! - what follows from splits and merges: `reshape.rs`, `invite.rs`.

mod apply_queue;
mod disk_space;
mod failover;
mod hibernate;
mod input;
mod invite;
mod leader_eviction;
mod membership;
mod prefetch;
mod proposal_scheduler;
mod read;
mod reshape;
mod round;
mod slot;
mod status;

use disk_space::DiskSpace;
use failover::Refusals;
use hibernate::Hibernation;
use invite::Invitations;
use leader_eviction::LeaderEviction;
use membership::RemovedReplica;
use proposal_scheduler::ProposalScheduler;
use reshape::ReshapeState;
use slot::{LiveReplica, QuarantinedReplica, Slot};

use crate::apply::HeldGroups;
use crate::clock::{Elapsed, Time};
use crate::completion::Reply;
use crate::config::Config;
use crate::effects::RoundSize;
use crate::error::{Error, Fatal};
use crate::health::peers::SlowStores;
use crate::log::{GroupLog, LogStore};
use crate::members::GroupRecord;
use crate::recovery::RecoveredGroup;
use crate::replica::{FastestStores, Replica, ReplicaParts};
use crate::types::{GroupId, Nanos, StoreId};
use rustc_hash::FxHashMap;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

/// What a shard is created from.
#[derive(Clone)]
pub struct ShardConfig {
    /// The store's settings.
    pub config: Arc<Config>,
    /// This shard's number, below `config.shards`.
    pub shard: usize,
    /// The store it belongs to.
    pub store: StoreId,
    /// Source of election timeouts: the same seed gives the same timeouts.
    pub seed: u64,
    /// Where old entries are read from.
    pub log: Arc<dyn LogStore>,
}

/// A fixed subset of a store's replicas, and all decisions about them.
pub struct Shard {
    parts: ShardConfig,
    /// Hashed without a random seed, so that every run visits the groups in the same order.
    slots: FxHashMap<GroupId, Slot>,
    /// Replicas that had applied their own removal before this start, but whose tombstone is not
    /// written yet.
    removed_at_start: Vec<GroupRecord>,
    /// Groups that the start found damaged, whose state machines are not notified yet.
    damaged_at_start: Vec<GroupId>,
    dirty: Vec<GroupId>,
    /// The sizes of recent rounds.
    round_size: RoundSize,
    elapsed: Elapsed,
    /// The time of this round.
    time: Time,
    /// Reads that are answered at the end of this round.
    ready_reads: Vec<Reply>,
    /// The groups with reads that have asked only some followers, each with the time of its question; the oldest first.
    partly_asked: VecDeque<(Nanos, GroupId)>,
    /// Groups whose committed entries wait for room in the apply queue.
    parked: BTreeSet<GroupId>,
    /// Bytes of entries that are scheduled for apply and not yet reported as applied.
    apply_bytes: usize,
    held: Arc<HeldGroups>,
    proposal_scheduler: ProposalScheduler,
    hibernation: Hibernation,
    /// Which stores have slow disks; shared with the replicas.
    disks: Arc<SlowStores>,
    /// Which stores are asked first to confirm a read; shared with the replicas.
    fastest: Arc<FastestStores>,
    refusals: Refusals,
    leader_eviction: LeaderEviction,
    disk_space: DiskSpace,
    reshape: ReshapeState,
    invitations: Invitations,
    ticks: u64,
    /// Messages from peers that were malformed or misaddressed.
    dropped_messages: u64,
    stopped: bool,
}

impl Shard {
    /// Creates a shard from its recovered groups.
    pub fn new(parts: ShardConfig, groups: Vec<RecoveredGroup>) -> Result<Self, Fatal> {
        let shard_number = parts.shard;
        let small_entries_max = parts.config.small_entries_max;
        let incarnation = parts.seed;
        let disk_space = DiskSpace::new(parts.store);
        let mut shard = Shard {
            parts,
            slots: FxHashMap::default(),
            removed_at_start: Vec::new(),
            damaged_at_start: Vec::new(),
            dirty: Vec::new(),
            round_size: RoundSize::new(shard_number),
            elapsed: Elapsed::default(),
            time: Time::default(),
            ready_reads: Vec::new(),
            partly_asked: VecDeque::new(),
            parked: BTreeSet::new(),
            apply_bytes: 0,
            held: Arc::default(),
            proposal_scheduler: ProposalScheduler::new(small_entries_max),
            hibernation: Hibernation::new(incarnation),
            disks: Arc::default(),
            fastest: Arc::default(),
            refusals: Refusals::default(),
            leader_eviction: LeaderEviction::default(),
            disk_space,
            reshape: ReshapeState::default(),
            invitations: Invitations::default(),
            ticks: 0,
            dropped_messages: 0,
            stopped: false,
        };
        for group in groups {
            let id = group.log.group;
            let slot = match group.damage {
                Some(reason) => {
                    tracing::error!(group = id.0, reason, "replica quarantined at start");
                    shard.damaged_at_start.push(id);
                    let found = QuarantinedReplica::found(group.log, group.commit, reason);
                    Slot::Quarantined(Box::new(found))
                }
                None if group.log.record.removed => {
                    Slot::Removed(Box::new(RemovedReplica::recovered(group.log.record)))
                }
                None if group.log.record.desc.has_left(group.log.record.replica) => {
                    shard.removed_at_start.push(GroupRecord { removed: true, ..group.log.record });
                    continue;
                }
                None => {
                    let mut replica = shard
                        .replica(&group.log, group.applied, group.commit)
                        .map_err(|e| Fatal::new("start of a replica", e))?;
                    replica.truncation.retain_log_from(group.log_needed);
                    replica.installs.set_found(&group.snapshots);
                    Slot::Live(Box::new(LiveReplica::new(replica)))
                }
            };
            shard.place(id, slot);
        }
        Ok(shard)
    }

    fn place(&mut self, group: GroupId, slot: Slot) {
        self.slots.insert(group, slot);
        self.hibernation.insert(group);
    }

    fn replica(&self, log: &GroupLog, applied: u64, commit: u64) -> Result<Replica, Error> {
        let parts = ReplicaParts {
            config: &self.parts.config,
            store: self.parts.store,
            log: &self.parts.log,
            disks: &self.disks,
            fastest: &self.fastest,
            seed: self.parts.seed,
        };
        let mut replica = Replica::new(&parts, log, applied, commit)?;
        replica.set_disk_shortages(self.disk_space.published());
        replica.transfers.state_machine = self.reshape.state_machine.clone();
        Ok(replica)
    }

    /// Whether [`ShardMessage::Stop`](crate::message::ShardMessage::Stop) was taken: no further
    /// round is needed.
    #[must_use]
    pub fn stopped(&self) -> bool {
        self.stopped
    }
}

#[cfg(test)]
#[path = "candidate_test.rs"]
mod candidate_tests;
#[cfg(test)]
#[path = "failover_test.rs"]
mod failover_tests;
#[cfg(test)]
#[path = "promise_test.rs"]
mod promise_tests;
#[cfg(test)]
#[path = "read_test.rs"]
mod read_tests;
#[cfg(test)]
#[path = "restart_test.rs"]
mod restart_tests;

#[cfg(test)]
#[path = "limits_test.rs"]
mod limits_tests;
