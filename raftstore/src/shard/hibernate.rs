//! Idle groups cost nothing: they get no ticks, and heartbeats between stores replace the
//! heartbeats of their leaders.
//!
//! 1. A replica decides by itself when it hibernates (`replica/hibernate.rs`). It then leaves the
//!    set of replicas that get ticks.
//! 2. A group wakes when something arrives for it: a request that its leader must serve, or a
//!    message from another replica.
//! 3. Once a heartbeat interval, every shard sends one heartbeat ([`StoreHeartbeat`]) to each store
//!    with which it shares a group. It stands for all of these groups. When another store's shard
//!    has been silent for an election timeout, the groups that it led wake, and so do those led
//!    here that have lost their quorum; the others keep hibernating. When it is heard again, or has
//!    restarted, the groups led here that have a member there wake, too. Only a limited number
//!    wakes in each tick, so that thousands of groups do not hold elections at the same time.
//!
//! This is deterministic: it depends on nothing but this state and on ticks.

use super::Shard;
use super::slot::Slot;
use crate::effects::Round;
use crate::members::RecoverRequest;
use crate::message::{ReadMode, Request};
use crate::replica::Replica;
use crate::transport::{Envelope, NO_GROUP, Payload, StoreHeartbeat};
use crate::types::{GroupId, ReplicaId, StoreId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// How many groups wake in one tick because of another store.
const WAKES_PER_TICK: usize = 256;
/// The longest time between two searches for new peer stores. A Raft group cannot hibernate before
/// its stores send heartbeats to each other.
const PEER_SCAN_TICKS_MAX: u64 = 10;

/// Which groups hibernate, and which shards of other stores are alive.
pub(super) struct Hibernation {
    awake: BTreeSet<GroupId>,
    /// Hibernating groups that are about to wake.
    waking: VecDeque<GroupId>,
    /// Every shard of another store that was ever heard.
    heartbeats: BTreeMap<(StoreId, u32), ShardHeartbeat>,
    /// How many shards each store has.
    shard_counts: BTreeMap<StoreId, u32>,
    /// Stores to which a replica here sends messages, even if it does not know them as members yet.
    /// Such a store may lead the group; it must know whether this store has disk space, because it
    /// sends no entries to one that has not.
    peer_stores: BTreeSet<StoreId>,
    ticks: u64,
    incarnation: u64,
}

/// The last heartbeat of another store's shard.
struct ShardHeartbeat {
    incarnation: u64,
    /// The tick at which it arrived.
    at: u64,
    silent: bool,
}

impl Hibernation {
    /// `incarnation` differs after every restart of this shard.
    pub(super) fn new(incarnation: u64) -> Self {
        Hibernation {
            awake: BTreeSet::new(),
            waking: VecDeque::new(),
            heartbeats: BTreeMap::new(),
            shard_counts: BTreeMap::new(),
            peer_stores: BTreeSet::new(),
            ticks: 0,
            incarnation,
        }
    }

    /// Groups that get ticks.
    pub(super) fn awake(&self) -> Vec<GroupId> {
        self.awake.iter().copied().collect()
    }

    pub(super) fn awake_count(&self) -> usize {
        self.awake.len()
    }

    pub(super) fn insert(&mut self, group: GroupId) {
        self.awake.insert(group);
    }

    /// Returns whether the group was awake.
    pub(super) fn fell_asleep(&mut self, group: GroupId) -> bool {
        self.awake.remove(&group)
    }

    /// The shard that owns `group` on `store`.
    fn shard_of(&self, store: StoreId, group: GroupId) -> u32 {
        (group.0 % u64::from(self.shard_counts.get(&store).copied().unwrap_or(1))) as u32
    }

    /// Ticks since the shard of `store` that owns `group` was heard; `u64::MAX` if it never was.
    fn ticks_silent(&self, store: StoreId, group: GroupId) -> u64 {
        let seen = self.heartbeats.get(&(store, self.shard_of(store, group)));
        seen.map_or(u64::MAX, |seen| self.ticks - seen.at)
    }

    /// Notes a heartbeat. Returns whether hibernating groups must wake because of it.
    fn on_heartbeat(&mut self, store: StoreId, alive: StoreHeartbeat) -> bool {
        let StoreHeartbeat { shard, shards, life, .. } = alive;
        self.shard_counts.insert(store, shards.max(1));
        let at = self.ticks;
        let known = self
            .heartbeats
            .insert((store, shard), ShardHeartbeat { incarnation: life, at, silent: false });
        known.is_some_and(|known| known.silent || known.incarnation != life)
    }

    /// Marks and returns the shards that have been silent for more than `after` ticks.
    fn mark_silent(&mut self, after: u64) -> Vec<(StoreId, u32)> {
        let ticks = self.ticks;
        let now = self.heartbeats.iter_mut().filter(|(_, s)| !s.silent && ticks - s.at > after);
        now.map(|(which, seen)| {
            seen.silent = true;
            *which
        })
        .collect()
    }
}

impl Shard {
    /// Ends the group's hibernation: it gets ticks again.
    pub(super) fn wake(&mut self, group: GroupId) {
        let Some(Slot::Live(live)) = self.slots.get_mut(&group) else { return };
        if !live.replica.hibernation.asleep() {
            return;
        }
        let store = live.replica.leader().map(|leader| leader.store);
        let ticks_silent =
            store.map_or(u64::MAX, |store| self.hibernation.ticks_silent(store, group));
        let others = live.replica.core.recipients();
        let others =
            others.map(|(member, store)| (member, self.hibernation.ticks_silent(store, group)));
        let others: Vec<(ReplicaId, u64)> = others.collect();
        self.hibernation.insert(group);
        let ticks_silent = usize::try_from(ticks_silent).unwrap_or(usize::MAX);
        let is_refusing = store.is_some_and(|store| self.refusals.is_refusing(store));
        self.touch(group, |replica| {
            replica.wake(ticks_silent, &others);
            if is_refusing {
                replica.suspect_leader();
            }
        });
    }

    /// Wakes as many of `groups` now as one tick would. The others wake in the next ticks.
    pub(super) fn wake_soon(&mut self, groups: Vec<GroupId>) {
        let mut groups = groups.into_iter();
        groups.by_ref().take(WAKES_PER_TICK).for_each(|group| self.wake(group));
        self.hibernation.waking.extend(groups);
    }

    /// Whether a request must wake the group. A follower only answers who leads, for which it need
    /// not wake, unless it knows no living leader or is asked to serve a read itself.
    pub(super) fn request_wakes(&self, request: &Request) -> bool {
        let group = request.group();
        let Some(Slot::Live(live)) = self.slots.get(&group) else { return false };
        if !live.replica.hibernation.asleep() {
            return false;
        }
        let served_here = matches!(
            request,
            Request::ReadBarrier { mode: ReadMode::Follower | ReadMode::Stale { .. }, .. }
        );
        let leads_here = live.replica.is_leader();
        let leader = live.replica.leader().map(|leader| leader.store);
        let has_failed = |store: StoreId| {
            self.refusals.is_refusing(store) || !self.was_heard_recently(store, group)
        };
        served_here || leads_here || leader.is_none_or(has_failed)
    }

    /// Whether the shard of `store` that owns `group` was heard within an election timeout.
    pub(super) fn was_heard_recently(&self, store: StoreId, group: GroupId) -> bool {
        let timeout = self.parts.config.election_ticks as u64;
        self.hibernation.ticks_silent(store, group) <= timeout
    }

    /// Whether the store of the group's leader was heard recently although `request` names it as
    /// lost. A replica that hibernated cannot tell by its promise to the leader: that has expired.
    pub(super) fn is_lost_leader_alive(&self, group: GroupId, request: &RecoverRequest) -> bool {
        let Some(Slot::Live(live)) = self.slots.get(&group) else { return false };
        let leader = live.replica.leader().filter(|leader| request.lost.contains(&leader.store));
        leader.is_some_and(|leader| self.was_heard_recently(leader.store, group))
    }

    /// Handles the heartbeat of another store's shard.
    pub(super) fn on_store_heartbeat(&mut self, store: StoreId, alive: StoreHeartbeat) {
        let per_timeout = self.parts.config.election_ticks / self.parts.config.heartbeat_ticks;
        // Leaders that would prefer that store's member may now transfer leadership.
        let wanted = self.disks.update(store, alive.slow, per_timeout * alive.shards as usize);
        if self.hibernation.on_heartbeat(store, alive) || wanted {
            self.wake_groups_with(store, alive.shard);
        }
    }

    /// Once a tick: sends heartbeats, detects silent stores, and wakes a limited number of groups.
    pub(super) fn tick_heartbeats(&mut self, round: &mut Round) {
        let timeout = self.parts.config.election_ticks as u64;
        self.hibernation.ticks += 1;
        let ticks = self.hibernation.ticks;
        if ticks % timeout.min(PEER_SCAN_TICKS_MAX) == 1 {
            self.hibernation.peer_stores = self.peer_stores();
        }
        if ticks.is_multiple_of(self.parts.config.heartbeat_ticks as u64)
            || self.disks.own_is_stalled()
            || self.leader_eviction.is_overdue
        {
            self.send_store_heartbeats(round);
        }
        for (store, shard) in self.hibernation.mark_silent(timeout) {
            // Its last report is outdated, and a silent store gets no leadership anyway.
            self.disks.update(store, false, 0);
            self.wake_led_by(store, shard);
            self.wake_without_quorum(store, shard);
        }
        for _ in 0..WAKES_PER_TICK {
            let Some(group) = self.hibernation.waking.pop_front() else { break };
            self.wake(group);
        }
    }

    pub(super) fn send_store_heartbeats(&self, round: &mut Round) {
        let alive = StoreHeartbeat {
            shard: self.parts.shard as u32,
            shards: self.parts.config.shards as u32,
            life: self.hibernation.incarnation,
            slow: self.declines_leaderships(),
            shortage: self.disk_space.own(),
        };
        for store in &self.hibernation.peer_stores {
            let (from, to) = (ReplicaId(0), ReplicaId(0));
            let payload = Payload::Alive(alive);
            round.send(*store, Envelope { group: NO_GROUP, from, to, payload });
        }
    }

    /// Wakes the hibernating groups that are led on `store` or have a member there, a limited
    /// number in each tick.
    pub(super) fn wake_groups_on_store(&mut self, store: StoreId) {
        let shards = self.hibernation.shard_counts.get(&store).copied().unwrap_or_default();
        (0..shards).for_each(|shard| self.wake_groups_with(store, shard));
    }

    fn peer_stores(&self) -> BTreeSet<StoreId> {
        let live = self.slots.values().filter_map(|slot| match slot {
            Slot::Live(live) => Some(live),
            Slot::Quarantined(_) | Slot::Removed(_) => None,
        });
        let stores = live.flat_map(|live| live.replica.core.recipients()).map(|(_, store)| store);
        stores.filter(|store| *store != self.parts.store).collect()
    }

    /// Queues the hibernating groups that a shard of `store` leads, and those led here that have a
    /// member in it.
    fn wake_groups_with(&mut self, store: StoreId, shard: u32) {
        self.wake_led_by(store, shard);
        self.queue_wakes(store, shard, |_, replica| {
            replica.is_leader() && replica.record().desc.on_store(store).is_some()
        });
    }

    /// Queues the hibernating groups that a shard of `store` leads. Its other groups still have a
    /// leader and need not notice.
    fn wake_led_by(&mut self, store: StoreId, shard: u32) {
        self.queue_wakes(store, shard, |_, replica| {
            replica.leader().is_some_and(|leader| leader.store == store)
        });
    }

    /// Queues the hibernating groups that are led here, have a member in a shard of `store`, and
    /// have lost their quorum by the stores that are silent. Their leader must wake in order to
    /// step down.
    fn wake_without_quorum(&mut self, store: StoreId, shard: u32) {
        self.queue_wakes(store, shard, |own, replica| {
            let member = replica.record().desc.on_store(store).is_some();
            replica.is_leader() && member && own.has_lost_quorum(replica)
        });
    }

    /// Whether the voters on live stores are not a quorum. The leader of such a group stays awake
    /// until it steps down.
    pub(super) fn has_lost_quorum(&self, replica: &Replica) -> bool {
        let desc = &replica.record().desc;
        let others = desc.replicas.iter().map(|r| r.store).filter(|s| *s != self.parts.store);
        let silent: Vec<StoreId> =
            others.filter(|store| !self.was_heard_recently(*store, desc.group)).collect();
        !silent.is_empty() && !desc.has_quorum_without(&silent)
    }

    /// Queues the hibernating groups that are owned by `shard` on `store` and fulfil `condition`.
    fn queue_wakes(
        &mut self,
        store: StoreId,
        shard: u32,
        condition: impl Fn(&Shard, &Replica) -> bool,
    ) {
        let wakes = |(group, slot): (&GroupId, &Slot)| match slot {
            Slot::Live(live) => {
                let there = self.hibernation.shard_of(store, *group) == shard;
                live.replica.hibernation.asleep() && there && condition(self, &live.replica)
            }
            Slot::Quarantined(_) | Slot::Removed(_) => false,
        };
        let woken = self.slots.iter().filter(|slot| wakes(*slot)).map(|(group, _)| *group);
        let woken: Vec<GroupId> = woken.collect();
        self.hibernation.waking.extend(woken);
    }
}

#[cfg(test)]
#[path = "hibernate_test.rs"]
mod tests;
