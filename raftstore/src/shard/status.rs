//! What a shard tells about its replicas: views, status and gauges.

use super::Shard;
use super::slot::{LiveReplica, Slot};
use crate::status::{GroupView, ReplicaStatus, ShardGauges};
use crate::types::{GroupId, Nanos, ReplicaId};

impl Shard {
    /// What the store publishes of every group at start, in no order.
    #[must_use]
    pub fn views(&self) -> Vec<GroupView> {
        let view = |slot: &Slot| match slot {
            Slot::Live(live) => Some(live.replica.group_view()),
            Slot::Quarantined(q) => {
                let record = q.record.clone();
                Some(GroupView { record, leader: None, term: 0, leading: false })
            }
            Slot::Removed(_) => None,
        };
        self.slots.values().filter_map(view).collect()
    }

    /// The replicas that were removed before this start, in no order.
    #[must_use]
    pub(crate) fn tombstones(&self) -> Vec<(GroupId, ReplicaId)> {
        let removed = |(group, slot): (&GroupId, &Slot)| match slot {
            Slot::Removed(removed) => Some((*group, removed.replica())),
            Slot::Live(_) | Slot::Quarantined(_) => None,
        };
        self.slots.iter().filter_map(removed).collect()
    }

    /// The present status of every replica.
    #[must_use]
    pub fn describe(&mut self) -> Vec<ReplicaStatus> {
        self.live().for_each(LiveReplica::deliver_results);
        let mut all = self.statuses();
        for status in &mut all {
            status.lease_ms = self.lease_ms(status.group);
        }
        all
    }

    /// The status of every replica as it knows it. It may not know yet about its latest log writes
    /// and applies. Without the lease, which is costly to compute.
    #[must_use]
    pub fn statuses(&self) -> Vec<ReplicaStatus> {
        let mut all: Vec<_> = self.slots.values().filter_map(Slot::status).collect();
        all.sort_unstable_by_key(|replica| replica.group);
        all
    }

    /// The present values of all gauges.
    pub(super) fn levels(&self) -> ShardGauges {
        let mut sum = ShardGauges {
            apply_bytes: self.apply_bytes as u64,
            parked: self.parked.len() as u64,
            ..ShardGauges::default()
        };
        for slot in self.slots.values() {
            match slot {
                Slot::Live(live) => sum.add(&live.replica.levels(self.time)),
                Slot::Quarantined(_) => sum.failed += 1,
                Slot::Removed(_) => {}
            }
        }
        sum
    }

    /// How long the lease of the replica here will last, if it leads and has one.
    pub(super) fn lease_ms(&self, group: GroupId) -> Option<u64> {
        let Some(Slot::Live(live)) = self.slots.get(&group) else { return None };
        let (_, Nanos(left)) = live.replica.lease(self.time)?;
        Some(left / 1_000_000)
    }
}
