//! Leader eviction: a store whose disk is slow ([`crate::disk::slow`]) or short of space
//! ([`crate::disk`]) transfers all of its leaderships to other stores, including those of
//! hibernating groups. It starts a few transfers in each tick, so that the other stores are not
//! overloaded. A stalled store ([`crate::disk::stall`]) serves nobody, so it starts many.
//! A single group whose apply hangs gives up only its own leadership.

use super::Shard;
use super::slot::Slot;
use crate::disk::stall::StallDetector;
use crate::effects::Round;
use crate::types::GroupId;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// How many transfers start in one tick.
const GROUPS_PER_TICK: usize = 16;
const GROUPS_PER_TICK_STALLED: usize = 256;

/// A scan over all groups that are led here.
#[derive(Default)]
pub(super) struct LeaderEviction {
    /// Groups that this scan has not examined yet.
    groups: VecDeque<GroupId>,
    /// Ticks until the next scan.
    ticks_to_next: usize,
    /// The verdict of the store's [`StallDetector`].
    stalled: Arc<AtomicBool>,
    /// The store is about to stop.
    is_leaving: bool,
}

impl Shard {
    /// Lets the shard give its leaderships away while `detector` finds the store stalled.
    pub fn follow_stalls(&mut self, detector: &StallDetector) {
        self.leader_eviction.stalled = Arc::clone(&detector.stalled);
    }

    /// Once a tick, before the heartbeats to other stores.
    pub(super) fn tick_stall(&mut self) {
        let stalled = self.leader_eviction.stalled.load(Ordering::Relaxed);
        if stalled != self.disks.own_is_stalled() {
            self.disks.set_own_stalled(stalled);
            self.restart_eviction_scan();
        }
    }

    /// Transfers all leaderships before a stop. The other stores hear of the stop first. Otherwise they
    /// would hand leaderships back, and refuse writes until those transfers time out.
    pub(super) fn leave(&mut self, round: &mut Round) {
        self.leader_eviction.is_leaving = true;
        self.send_store_heartbeats(round);
        let groups: Vec<GroupId> = self.slots.keys().copied().collect();
        for group in groups {
            self.wake(group);
            self.touch(group, |r| r.transfers.stop_leading(&mut r.core));
        }
    }

    /// Whether other stores should transfer no leadership to this one.
    pub(super) fn declines_leaderships(&self) -> bool {
        self.disks.own_is_slow() || self.leader_eviction.is_leaving
    }

    /// The disk of this store's log has become slow, or fast again.
    pub(super) fn disk_changed(&mut self, slow: bool) {
        self.disks.set_own(slow);
        self.restart_eviction_scan();
    }

    /// Starts a new scan at the next tick. A stalled store first waits to hear who else is stalled.
    pub(super) fn restart_eviction_scan(&mut self) {
        let waits = self.disks.own_is_stalled();
        crate::planted!("stalled_store_does_not_listen", let waits = false);
        self.leader_eviction.groups = VecDeque::new();
        self.leader_eviction.ticks_to_next =
            if waits { self.parts.config.heartbeat_ticks } else { 0 };
    }

    /// Once a tick.
    pub(super) fn evict_hung_leaders(&mut self) {
        crate::planted!("hung_group_keeps_leading", return);
        for group in self.held.take_hung(|group| self.slots.contains_key(&group)) {
            if matches!(self.slots.get(&group), Some(Slot::Live(live)) if live.replica.is_leader())
            {
                tracing::warn!(group = group.0, "apply hangs: another store is to lead this group");
                self.wake(group);
                self.touch(group, |r| r.transfers.give_way(&mut r.core));
            }
        }
    }

    /// Once a tick. Every group that is led here is examined again and again, because a
    /// member that could not take over before may be able to now.
    pub(super) fn evict_leaders(&mut self) {
        if !self.disks.own_is_slow() && self.disk_space.own().is_none() {
            return;
        }
        let (pause, transfers_max) = match self.disks.own_is_stalled() {
            true => (self.parts.config.heartbeat_ticks, GROUPS_PER_TICK_STALLED),
            false => (self.parts.config.election_ticks, GROUPS_PER_TICK),
        };
        let scan = &mut self.leader_eviction;
        if scan.groups.is_empty() {
            if scan.ticks_to_next > 0 {
                scan.ticks_to_next -= 1;
                return;
            }
            scan.ticks_to_next = pause;
            let leads = |(group, slot): (&GroupId, &Slot)| match slot {
                Slot::Live(live) if live.replica.is_leader() => Some(*group),
                _ => None,
            };
            let mut led: Vec<GroupId> = self.slots.iter().filter_map(leads).collect();
            led.sort_unstable();
            scan.groups = led.into();
        }
        let mut begun = 0;
        while begun < transfers_max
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
