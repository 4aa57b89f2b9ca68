//! Leader eviction: a store whose disk is slow ([`crate::disk::slow`]) or short of space
//! ([`crate::disk`]) transfers all of its leaderships to other stores, including those of
//! hibernating groups. It starts a few transfers in each tick, so that the other stores are not
//! overloaded.

use super::Shard;
use super::slot::Slot;
use crate::types::GroupId;
use std::collections::VecDeque;

/// How many transfers start in one tick.
const GROUPS_PER_TICK: usize = 16;

/// A scan over all groups that are led here.
#[derive(Default)]
pub(super) struct LeaderEviction {
    /// Groups that this scan has not examined yet.
    groups: VecDeque<GroupId>,
    /// Ticks until the next scan.
    ticks_to_next: usize,
}

impl Shard {
    /// The disk of this store's log has become slow, or fast again.
    pub(super) fn disk_changed(&mut self, slow: bool) {
        self.disks.set_own(slow);
        self.restart_eviction_scan();
    }

    /// Starts a new scan at the next tick.
    pub(super) fn restart_eviction_scan(&mut self) {
        self.leader_eviction = LeaderEviction::default();
    }

    /// Once a tick. Every group that is led here is examined once an election timeout, because a
    /// member that could not take over before may be able to now.
    pub(super) fn evict_leaders(&mut self) {
        if !self.disks.own_is_slow() && self.disk_space.own().is_none() {
            return;
        }
        let scan = &mut self.leader_eviction;
        if scan.groups.is_empty() {
            if scan.ticks_to_next > 0 {
                scan.ticks_to_next -= 1;
                return;
            }
            scan.ticks_to_next = self.parts.config.election_ticks;
            let leads = |(group, slot): (&GroupId, &Slot)| match slot {
                Slot::Live(live) if live.replica.is_leader() => Some(*group),
                _ => None,
            };
            let mut led: Vec<GroupId> = self.slots.iter().filter_map(leads).collect();
            led.sort_unstable();
            scan.groups = led.into();
        }
        let mut begun = 0;
        while begun < GROUPS_PER_TICK
            && let Some(group) = self.leader_eviction.groups.pop_front()
        {
            let Some(Slot::Live(live)) = self.slots.get(&group) else { continue };
            if live.replica.transfers.eviction_target(&live.replica.core).is_none() {
                continue;
            }
            self.wake(group);
            self.touch(group, |r| r.transfers.evict(&mut r.core));
            begun += 1;
        }
    }
}
