//! The observed state of the cluster, from heartbeats: which stores are up, which replicas they
//! have, who leads what, which transfers are pending. In memory only: after a restart the next
//! heartbeats bring it again.
//!
//! Without I/O and clock: time is an argument. The service calls it under a lock.

mod copies;
mod repairs;
mod warnings;

use crate::pb::{HeartbeatRequest, TransferLeader};
use crate::plan::leaders::{Condition, RegionView, StoreView, balance_leaders};
use crate::starts::Start;
use crate::state::ClusterMap;
use copies::WaitingCopy;
use flotilla_raftstore::{Nanos, StoreId};
use repairs::Repairs;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// Leader transfers that may be pending at once, in any cluster ...
const TRANSFERS_MAX: usize = 16;
/// ... or one for so many regions, so that ten thousand are balanced as quickly as a thousand.
const REGIONS_PER_TRANSFER: usize = 50;
/// How often the end of a growing log is persisted, in nanoseconds.
const LOG_END_PERSIST_INTERVAL: u64 = 2_000_000_000;
/// Earlier processes of one store whose late heartbeats are still recognized as such.
const REPLACED_MAX: usize = 8;

/// Time limits, in nanoseconds.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// A store without a heartbeat for so long is down.
    pub down_after: u64,
    /// The replicas of a store that is down, and was not heard for so long, are replaced.
    pub replace_after: u64,
    /// A store without a heartbeat for so long may be dead: it gets no leader, though it does not
    /// count as down yet. A transfer to a dead store would stop its region's writes for a while.
    pub disconnected_after: u64,
    /// A leader or a store must have been there for so long before leaders are moved.
    pub settle: u64,
    /// An order that is not carried out by then has failed.
    pub order_timeout: u64,
    /// A region whose order has failed gets no other of its kind for so long.
    pub cooldown: u64,
}

/// Whether a store is up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Liveness {
    /// Its last heartbeat is recent.
    Up,
    /// There was no heartbeat for too long.
    Down,
    /// No heartbeat yet, but this process has just started.
    Unknown,
}

impl Liveness {
    /// The name in messages and on pages.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Liveness::Up => "up",
            Liveness::Down => "down",
            Liveness::Unknown => "unknown",
        }
    }
}

/// How a heartbeat relates to those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// It is the next one.
    Fresh,
    /// A later one of the same process was processed before.
    Stale,
    /// Another process has sent heartbeats as this store since.
    Replaced,
    /// It has only changes since one that is not known here.
    SequenceGap,
}

#[derive(Debug, Default)]
struct ObservedStore {
    last_heartbeat: Nanos,
    up_since: Nanos,
    start_id: u64,
    sequence: u64,
    replaced: Vec<u64>,
    slow: bool,
    full: bool,
    /// The feature level of its program, and the one that its folder is prepared for.
    levels: (u32, u32),
    start: Start,
    log_end: u64,
    /// When the log's end was last persisted.
    log_end_persisted: Nanos,
    /// Why others do not reach it, as placement found.
    unreachable: Option<String>,
    /// Stores to which it has no connection.
    disconnected_from: BTreeSet<u64>,
    hosted: BTreeSet<u64>,
    /// Groups whose replica there takes no part.
    quarantined: BTreeSet<u64>,
    /// The store has the leaders up to this value of [`Observed::leader_version`].
    leaders_sent: u64,
}

/// The last known leader of a region. `store` is `None` once it has reported that it does not lead
/// any more; the term stays, so that late heartbeats about earlier terms are recognized.
#[derive(Debug)]
struct ObservedLeader {
    store: Option<u64>,
    term: u64,
    since: Nanos,
    /// [`Observed::leader_version`] when it last changed.
    version: u64,
}

#[derive(Debug)]
struct PendingTransfer {
    from: u64,
    to: u64,
    deadline: Nanos,
    sent: bool,
}

/// What heartbeats have reported, and the pending leader transfers.
#[derive(Debug)]
pub struct Observed {
    timing: Timing,
    started: Nanos,
    stores: BTreeMap<u64, ObservedStore>,
    leaders: BTreeMap<u64, ObservedLeader>,
    /// Counts changes of leaders.
    leader_version: u64,
    transfers: BTreeMap<u64, PendingTransfer>,
    cooling_down: BTreeMap<u64, Nanos>,
    copies: BTreeMap<StoreId, WaitingCopy>,
    repairs: Repairs,
}

impl Observed {
    /// Without any heartbeat yet.
    #[must_use]
    pub fn new(timing: Timing, now: Nanos) -> Self {
        Observed {
            timing,
            started: now,
            stores: BTreeMap::new(),
            leaders: BTreeMap::new(),
            leader_version: 0,
            transfers: BTreeMap::new(),
            cooling_down: BTreeMap::new(),
            copies: BTreeMap::new(),
            repairs: Repairs::default(),
        }
    }

    /// Forgets everything, for another term of placement.
    pub fn restart(&mut self, now: Nanos) {
        *self = Observed::new(self.timing, now);
    }

    /// How `heartbeat` relates to those before it.
    #[must_use]
    pub fn freshness(&self, heartbeat: &HeartbeatRequest) -> Freshness {
        match self.stores.get(&heartbeat.store) {
            Some(seen) if seen.replaced.contains(&heartbeat.start_id) => Freshness::Replaced,
            Some(seen)
                if seen.start_id == heartbeat.start_id && heartbeat.sequence <= seen.sequence =>
            {
                Freshness::Stale
            }
            Some(seen) if heartbeat.partial => {
                let before = (heartbeat.start_id, heartbeat.sequence.wrapping_sub(1));
                let follows = (seen.start_id, seen.sequence) == before;
                if follows { Freshness::Fresh } else { Freshness::SequenceGap }
            }
            None if heartbeat.partial => Freshness::SequenceGap,
            _ => Freshness::Fresh,
        }
    }

    /// Records a heartbeat, if it is fresh; returns whether it was.
    pub fn record_heartbeat(&mut self, heartbeat: &HeartbeatRequest, now: Nanos) -> bool {
        if self.freshness(heartbeat) != Freshness::Fresh {
            return false;
        }
        let down_after = self.timing.down_after;
        let first = !self.stores.contains_key(&heartbeat.store);
        let seen = self.stores.entry(heartbeat.store).or_default();
        let restarted = !first && seen.start_id != heartbeat.start_id;
        if restarted {
            if seen.replaced.len() == REPLACED_MAX {
                seen.replaced.remove(0);
            }
            seen.replaced.push(seen.start_id);
        }
        let back = first || restarted || since(seen.last_heartbeat, now) > down_after;
        if back {
            seen.up_since = now;
        }
        seen.start_id = heartbeat.start_id;
        seen.last_heartbeat = now;
        seen.sequence = heartbeat.sequence;
        (seen.slow, seen.full) = (heartbeat.slow, heartbeat.full);
        seen.levels = (heartbeat.level, heartbeat.prepared);
        seen.start = heartbeat.start.map(Start::from).unwrap_or_default();
        seen.log_end = heartbeat.log_end;
        seen.disconnected_from = heartbeat.unreachable.iter().copied().collect();
        seen.quarantined = heartbeat.quarantined.iter().copied().collect();
        if !heartbeat.partial {
            seen.hosted.clear();
            seen.leaders_sent = 0;
        }
        heartbeat.hosted_no_longer.iter().for_each(|region| _ = seen.hosted.remove(region));
        seen.hosted.extend(&heartbeat.hosted);
        self.record_leaders(heartbeat, now);
        if back {
            // While it was down, other stores did not get the leaders on it.
            self.resend_leaders(heartbeat.store);
        }
        true
    }

    fn record_leaders(&mut self, heartbeat: &HeartbeatRequest, now: Nanos) {
        let store = heartbeat.store;
        let leading: BTreeMap<u64, u64> =
            heartbeat.leading.iter().map(|l| (l.region, l.term)).collect();
        if heartbeat.partial {
            for region in &heartbeat.led_no_longer {
                let known = self.leaders.get_mut(region).filter(|known| known.store == Some(store));
                known.into_iter().for_each(|known| known.store = None);
            }
        } else {
            for (region, known) in &mut self.leaders {
                if known.store == Some(store) && !leading.contains_key(region) {
                    known.store = None;
                }
            }
        }
        self.leader_version += u64::from(!leading.is_empty());
        for (region, term) in leading {
            let known = self.leaders.entry(region).or_insert(ObservedLeader {
                store: None,
                term: 0,
                since: now,
                version: 0,
            });
            if term < known.term || (term == known.term && known.store.is_some()) {
                // Outdated, or known already.
                continue;
            }
            known.store = Some(store);
            known.version = self.leader_version;
            // A store that has led in this very term leads again only if heartbeats have overtaken
            // each other.
            if term == known.term {
                continue;
            }
            known.term = term;
            let ordered = self.transfers.remove(&region).is_some_and(|order| order.to == store);
            if !ordered {
                known.since = now;
            }
        }
    }

    fn resend_leaders(&mut self, store: u64) {
        self.leader_version += 1;
        let led = self.leaders.values_mut().filter(|known| known.store == Some(store));
        led.for_each(|known| known.version = self.leader_version);
    }

    /// The leaders that `store` does not know yet: region, leader and term.
    pub fn leader_changes_for(&mut self, store: StoreId, now: Nanos) -> Vec<(u64, StoreId, u64)> {
        let Some(seen) = self.stores.get_mut(&store.0) else { return Vec::new() };
        let sent = std::mem::replace(&mut seen.leaders_sent, self.leader_version);
        if sent == self.leader_version {
            return Vec::new();
        }
        let news = self.leaders.iter().filter(|(_, known)| known.version > sent);
        news.filter_map(|(region, _)| {
            let (leader, term) = self.leader(*region, now)?;
            Some((*region, leader, term))
        })
        .collect()
    }

    /// Whether `store` has reported a replica of `region`.
    #[must_use]
    pub fn hosts(&self, store: StoreId, region: u64) -> bool {
        self.stores.get(&store.0).is_some_and(|seen| seen.hosted.contains(&region))
    }

    /// Whether `store` is up.
    #[must_use]
    pub fn liveness(&self, store: StoreId, now: Nanos) -> Liveness {
        match self.stores.get(&store.0) {
            Some(seen) if since(seen.last_heartbeat, now) <= self.timing.down_after => Liveness::Up,
            // Stores retry more and more rarely while placement is away: give them time.
            None if since(self.started, now) <= 2 * self.timing.down_after => Liveness::Unknown,
            _ => Liveness::Down,
        }
    }

    /// The leader of `region` and its term, unless it is unknown or on a store that is down.
    #[must_use]
    pub fn leader(&self, region: u64, now: Nanos) -> Option<(StoreId, u64)> {
        let known = self.leaders.get(&region)?;
        let store = StoreId(known.store?);
        (self.liveness(store, now) == Liveness::Up).then_some((store, known.term))
    }

    /// Plans transfers, and returns those for `store` that it has not got yet.
    pub fn transfers_for(
        &mut self,
        store: StoreId,
        map: &ClusterMap,
        now: Nanos,
    ) -> Vec<TransferLeader> {
        self.leaders.retain(|region, _| map.regions.contains_key(region));
        self.expire(now);
        self.plan(map, now);
        let mine = self.transfers.iter_mut().filter(|(_, o)| o.from == store.0 && !o.sent);
        mine.map(|(region, order)| {
            order.sent = true;
            tracing::info!(region, from = order.from, to = order.to, "orders a leader transfer");
            TransferLeader { region: *region, to_store: order.to }
        })
        .collect()
    }

    /// Whether the first heartbeat of a known store since this process started may still come.
    #[must_use]
    pub fn may_still_report(&self, store: StoreId, now: Nanos) -> bool {
        !self.stores.contains_key(&store.0) && since(self.started, now) <= self.timing.down_after
    }

    /// The feature level of a store's program, and the one that its folder is prepared for; `None`
    /// before its first heartbeat.
    #[must_use]
    pub fn levels(&self, store: u64) -> Option<(u32, u32)> {
        self.stores.get(&store).map(|seen| seen.levels)
    }

    /// The end of the log of `store` in the last heartbeat of the process that began with `start`;
    /// 0 when there was none.
    #[must_use]
    pub fn log_end(&self, store: StoreId, start: Start) -> u64 {
        let seen = self.stores.get(&store.0).filter(|seen| seen.start.token == start.token);
        seen.map_or(0, |seen| seen.log_end)
    }

    /// Whether the end of a store's log is to be persisted now: when it has stopped growing, else
    /// every few seconds.
    pub fn should_persist_log_end(&mut self, store: StoreId, log_end: u64, now: Nanos) -> bool {
        let Some(seen) = self.stores.get_mut(&store.0) else { return false };
        let due = seen.log_end == log_end
            || since(seen.log_end_persisted, now) >= LOG_END_PERSIST_INTERVAL;
        if due {
            seen.log_end_persisted = now;
        }
        due
    }

    /// Forgets everything about leaders, because stores were restored from copies: the next
    /// heartbeats report them.
    pub fn forget_leaders(&mut self) {
        self.leaders.clear();
        self.stores.clear();
    }

    /// The process with this id is the one that runs as `store`, though another one has sent
    /// heartbeats meanwhile.
    pub fn restore_process(&mut self, store: StoreId, start_id: u64) {
        if let Some(seen) = self.stores.get_mut(&store.0) {
            seen.replaced.retain(|replaced| *replaced != start_id);
        }
    }

    /// The number of stores that report a slow disk.
    #[must_use]
    pub fn slow_stores(&self, now: Nanos) -> usize {
        let slow = |(store, seen): &(&u64, &ObservedStore)| {
            seen.slow && self.liveness(StoreId(**store), now) == Liveness::Up
        };
        self.stores.iter().filter(slow).count()
    }

    /// The number of pending transfers.
    #[must_use]
    pub fn pending_transfers(&self) -> usize {
        self.transfers.len()
    }

    fn expire(&mut self, now: Nanos) {
        let until = Nanos(now.0 + self.timing.cooldown);
        self.cooling_down.retain(|_, until| *until > now);
        let cooling_down = &mut self.cooling_down;
        self.transfers.retain(|region, order| {
            let due = order.deadline > now;
            if !due {
                tracing::warn!(region, to = order.to, "a leader transfer was not seen done");
                cooling_down.insert(*region, until);
            }
            due
        });
    }

    fn plan(&mut self, map: &ClusterMap, now: Nanos) {
        let unreachable = self.unreachable(now);
        let view = |store: &StoreId| self.store_view(*store, unreachable.contains_key(store), now);
        let stores: Vec<_> = map.stores.keys().map(view).collect();
        let regions: Vec<_> =
            map.regions.keys().map(|id| self.region_view(map, *id, now)).collect();
        let deadline = Nanos(now.0 + self.timing.order_timeout);
        let pending_max = TRANSFERS_MAX.max(regions.len() / REGIONS_PER_TRANSFER);
        for order in balance_leaders(&stores, &regions, pending_max) {
            let transfer =
                PendingTransfer { from: order.from, to: order.to, deadline, sent: false };
            self.transfers.insert(order.region, transfer);
        }
    }

    fn store_view(&self, store: StoreId, unreachable: bool, now: Nanos) -> StoreView {
        let settled = |seen: &ObservedStore| {
            since(seen.up_since, now) >= self.timing.settle
                && since(seen.last_heartbeat, now) <= self.timing.disconnected_after
        };
        let condition = match (self.liveness(store, now), self.stores.get(&store.0)) {
            (Liveness::Down, _) => Condition::Down,
            // A store that others do not reach cannot lead either.
            (Liveness::Up, Some(seen)) if settled(seen) && (seen.slow || unreachable) => {
                Condition::Slow
            }
            (Liveness::Up, Some(seen)) if settled(seen) => Condition::Ready,
            _ => Condition::Settling,
        };
        StoreView { store: store.0, condition }
    }

    fn region_view(&self, map: &ClusterMap, id: u64, now: Nanos) -> RegionView {
        let hosts = |store: &u64| self.hosts(StoreId(*store), id);
        let leader = self.leader(id, now);
        RegionView {
            region: id,
            leader: leader.map(|(store, _)| store.0),
            stable: self
                .leaders
                .get(&id)
                .is_some_and(|l| since(l.since, now) >= self.timing.settle),
            candidates: map.regions[&id]
                .replicas
                .iter()
                .filter(|r| r.role.votes())
                .map(|r| r.store.0)
                .filter(hosts)
                .collect(),
            transfer_target: self.transfers.get(&id).map(|order| order.to),
            cooling_down: self.cooling_down.contains_key(&id),
        }
    }
}

fn since(then: Nanos, now: Nanos) -> u64 {
    now.0.saturating_sub(then.0)
}

#[cfg(test)]
#[path = "observe_test.rs"]
mod tests;
