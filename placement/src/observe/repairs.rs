//! Which stores are gone, and the orders that replace their replicas.
//!
//! An order names the epoch that it was planned for, and is pending only until the region has
//! another one. From then on the region's members show the change, so a placement that restarts
//! goes on where it was.

use super::{Liveness, Observed, since};
use crate::pb::{self, repair::Change};
use crate::plan::repair::{Progress, RegionHealth, Step, StoreHealth, StoreState, plan_repair};
use crate::state::{ClusterMap, Epoch, StoreRecord};
use flotilla_raftstore::{Nanos, StoreId};
use std::collections::{BTreeMap, BTreeSet};

/// Pending orders, and what the last plan said.
#[derive(Debug, Default)]
pub(super) struct Repairs {
    orders: BTreeMap<u64, Order>,
    progress: BTreeMap<StoreId, Progress>,
    /// Stores whose address a new store took, until they are heard again.
    wiped: BTreeSet<StoreId>,
}

#[derive(Debug)]
struct Order {
    step: Step,
    epoch: Epoch,
    /// After this it has failed, and its region lets others go first for a while.
    deadline: Nanos,
}

impl Repairs {
    /// For an operator: what happens to the replicas of `store`; empty unless it is gone.
    pub(super) fn describe(&self, store: StoreId) -> String {
        match self.progress.get(&store) {
            None => String::new(),
            Some(Progress::Replacing) => "they are being replaced".to_owned(),
            Some(Progress::NoTarget(group)) => format!(
                "no store is ready to take that of group {group}: add one, with an empty --dir"
            ),
            Some(Progress::NoQuorum(group)) => format!(
                "group {group} has no majority: bring stores back, or see `kv admin group recover --help`"
            ),
            Some(Progress::Halted(group)) => format!(
                "nothing is replaced, since group {group} has no majority and other stores took its addresses: if a \
                 --dir was wrong, delete nothing, look for the folder of store {store}, and start that"
            ),
        }
    }
}

impl Observed {
    /// Plans repairs, and returns the pending orders for the regions that `store` leads.
    pub fn repairs_for(&mut self, store: StoreId, map: &ClusterMap, now: Nanos) -> Vec<pb::Repair> {
        // Stores below level 1 ignore these orders.
        if map.level == 0 {
            return Vec::new();
        }
        self.repairs.wiped.remove(&store);
        self.plan_repairs(map, now);
        let leads = |region| self.leader(region, now).is_some_and(|(leader, _)| leader == store);
        let orders = self.repairs.orders.iter();
        let own = orders.filter(|(region, order)| order.deadline > now && leads(**region));
        own.map(|(region, order)| order.to_pb(*region)).collect()
    }

    fn plan_repairs(&mut self, map: &ClusterMap, now: Nanos) {
        let stores = self.repair_views(map, now);
        if !stores.values().any(|store| store.state == StoreState::Gone || store.displaced) {
            self.repairs = Repairs::default();
            return;
        }
        self.repairs.orders.retain(|region, order| {
            let current = map.regions.get(region).is_some_and(|known| known.epoch == order.epoch);
            current && since(order.deadline, now) < self.timing.cooldown
        });
        let regions = map.regions.values().map(|region| {
            let order = self.repairs.orders.get(&region.region);
            RegionHealth {
                region,
                spare_voters: region.spare_voters(|store| self.works(store, region, map, now)),
                takes_orders: order.is_none() && self.leader(region.region, now).is_some(),
                ordered: order.filter(|order| order.deadline > now).map(|order| order.step),
            }
        });
        let plan = plan_repair(&stores, &regions.collect::<Vec<_>>());
        if plan.progress.values().any(|progress| matches!(progress, Progress::Halted(_))) {
            self.repairs.orders.clear();
        }
        let deadline = Nanos(now.0 + self.timing.order_timeout);
        for (region, step) in plan.steps {
            tracing::info!(region, ?step, "orders a repair");
            let epoch = map.regions[&region].epoch;
            self.repairs.orders.insert(region, Order { step, epoch, deadline });
        }
        let before = std::mem::replace(&mut self.repairs.progress, plan.progress);
        for (store, progress) in &self.repairs.progress {
            if before.get(store) != Some(progress) {
                tracing::warn!(%store, replicas = self.repairs.describe(*store), "a store is gone");
            }
        }
    }

    /// For each store that is down, the one that runs at its address.
    fn successors(&self, map: &ClusterMap, now: Nanos) -> BTreeMap<StoreId, StoreId> {
        let with = |liveness| {
            map.stores.iter().filter(move |(id, _)| self.liveness(**id, now) == liveness)
        };
        let at: BTreeMap<_, _> = with(Liveness::Up).map(|(id, r)| (&r.address, *id)).collect();
        with(Liveness::Down).filter_map(|(id, r)| Some((*id, *at.get(&r.address)?))).collect()
    }

    fn repair_views(&mut self, map: &ClusterMap, now: Nanos) -> BTreeMap<StoreId, StoreHealth> {
        let (unreachable, successors) = (self.unreachable(now), self.successors(map, now));
        // An old store at the address has only moved, as all do when addresses are given anew.
        let is_new = |store| map.stores[store].starts.is_some_and(|starts| starts.last.number == 1);
        let wiped = successors.iter().filter(|(_, new)| is_new(new));
        self.repairs.wiped.extend(wiped.map(|(old, _)| old));
        // If it was placement that heard nobody, the others get this time to report, too.
        let settled =
            |store: &StoreId| since(self.stores[&store.0].up_since, now) > self.timing.down_after;
        let view = |(store, record): (&StoreId, &StoreRecord)| {
            let (seen, successor) = (self.stores.get(&store.0), successors.get(store));
            // Not before the new store is ready, or others would get all its replicas.
            let wiped = self.repairs.wiped.contains(store) && successor.is_some_and(settled);
            // Also while the operator has stopped the new one, and looks for the old folder.
            let displaced = successor.is_some() || self.repairs.wiped.contains(store);
            let silence = since(seen.map_or(self.started, |seen| seen.last_heartbeat), now);
            let fit = seen.is_some_and(|s| !s.slow && !s.full) && !unreachable.contains_key(store);
            let state = match self.liveness(*store, now) {
                _ if record.lost => StoreState::Gone,
                Liveness::Down if wiped || silence > self.timing.replace_after => StoreState::Gone,
                Liveness::Up if fit && settled(store) => StoreState::Ready,
                _ => StoreState::Waiting,
            };
            (*store, StoreHealth { state, displaced: displaced && !record.lost })
        };
        map.stores.iter().map(view).collect()
    }
}

impl Order {
    fn to_pb(&self, region: u64) -> pb::Repair {
        let change = match self.step {
            Step::Replace(replica, store) => {
                Change::Replace(pb::Replacement { replica: replica.0, to_store: store.0 })
            }
            Step::Remove(replica) => Change::Remove(replica.0),
            Step::Cancel => Change::Cancel(true),
        };
        pb::Repair { region, members: self.epoch.members, change: Some(change) }
    }
}
