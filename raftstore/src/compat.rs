//! Former names of public items, for programs that still use them.

use crate::apply::StateMachine;
use crate::error::{LogError, StartError};
use crate::health::slow_disk::SlowDiskDetector;
use crate::log::LogStore;
use crate::members::{GroupDesc, RecoverRequest, ReplicaRole};
use crate::recovery::RecoveredGroup;
use crate::recovery::offline::{GroupWithoutQuorum, OfflineError};
use crate::runtime::Store;
use crate::snapshot::SnapshotWorker;
use crate::types::{Nanos, ReplicaId, StoreId};
use std::time::Duration;

/// Former name of [`crate::StoreHeartbeat`].
#[deprecated(note = "renamed to `StoreHeartbeat`")]
pub type Alive = crate::transport::StoreHeartbeat;

/// Former name of [`crate::ShardGauges`].
#[deprecated(note = "renamed to `ShardGauges`")]
pub type Levels = crate::status::ShardGauges;

/// Former name of [`crate::snapshot::SnapshotReceiver`].
#[deprecated(note = "renamed to `SnapshotReceiver`")]
pub type Receiving = crate::snapshot::SnapshotReceiver;

/// Former name of [`crate::RoundStats`].
#[deprecated(note = "renamed to `RoundStats`")]
pub type Seen = crate::effects::RoundStats;

/// Former name of [`crate::DiskBudget`].
#[deprecated(note = "renamed to `DiskBudget`")]
pub type SpareRoom = crate::disk::DiskBudget;

/// Former name of [`crate::message::NotifiedRole`].
#[deprecated(note = "renamed to `NotifiedRole`")]
pub type Standing = crate::message::NotifiedRole;

/// Former name of [`crate::GroupWithoutQuorum`].
#[deprecated(note = "renamed to `GroupWithoutQuorum`")]
pub type Stranded = GroupWithoutQuorum;

/// Former name of [`crate::SlowDiskDetector`].
#[deprecated(note = "renamed to `SlowDiskDetector`")]
pub type SyncWatch = SlowDiskDetector;

/// Former name of [`crate::snapshot::SnapshotRegistry`].
#[deprecated(note = "renamed to `SnapshotRegistry`")]
pub type Traffic = crate::snapshot::SnapshotRegistry;

/// Former name of [`crate::message::TOMBSTONE_READY`].
#[deprecated(note = "renamed to `TOMBSTONE_READY`")]
pub const REMOVAL: u64 = crate::message::TOMBSTONE_READY;

/// Former name of [`crate::force_leader`].
#[deprecated(note = "renamed to `force_leader`")]
pub fn go_on_alone(
    log: &dyn LogStore,
    target: &GroupWithoutQuorum,
    request: &RecoverRequest,
) -> Result<GroupDesc, OfflineError> {
    crate::force_leader(log, target, request)
}

/// Former name of [`crate::recover_groups`].
#[deprecated(note = "renamed to `recover_groups`")]
pub fn recover(
    log: &dyn LogStore,
    state_machine: &dyn StateMachine,
    snapshots: &SnapshotWorker,
) -> Result<Vec<RecoveredGroup>, StartError> {
    crate::recover_groups(log, state_machine, snapshots)
}

/// Former name of [`crate::groups_without_quorum`].
#[deprecated(note = "renamed to `groups_without_quorum`")]
pub fn stranded(
    log: &dyn LogStore,
    request: &RecoverRequest,
) -> Result<Vec<GroupWithoutQuorum>, LogError> {
    crate::groups_without_quorum(log, request)
}

impl SlowDiskDetector {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `tick`")]
    pub fn look(&mut self, now: Nanos) -> Option<bool> {
        self.tick(now)
    }
}

impl ReplicaRole {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `votes_in_old_config`")]
    #[must_use]
    pub const fn voted(self) -> bool {
        self.votes_in_old_config()
    }
}

impl GroupDesc {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `diverged_from`")]
    #[must_use]
    pub fn parts_from(&self, later: &GroupDesc) -> bool {
        self.diverged_from(later)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `is_being_replaced`")]
    #[must_use]
    pub fn gives_way(&self, replica: ReplicaId) -> bool {
        self.is_being_replaced(replica)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `has_quorum_without`")]
    #[must_use]
    pub fn decides_without(&self, lost: &[StoreId]) -> bool {
        self.has_quorum_without(lost)
    }
}

impl Store {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `evict_leaders`")]
    #[must_use]
    pub fn hand_over(&self, limit: Duration) -> usize {
        self.evict_leaders(limit)
    }
}
