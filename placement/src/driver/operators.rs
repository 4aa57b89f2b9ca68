//! The running operators, at most one a region; those that have ended lately; and the regions that
//! are left alone for a while because of them.
//!
//! Repair does not wait for an operator of another origin that has *stalled*: its region has not
//! changed for `disconnected_after`, which is longer than an order takes to arrive. Such an operator
//! runs until its deadline, unless repair has an order for one of its regions. Repair does not wait
//! for the cooldown after its failure either. This is safe, because an order that is still in flight
//! holds for one epoch only.

use super::operator::{Operator, OperatorState, Order, Step};
use crate::observe::Observed;
use crate::pb::{self, HeartbeatResponse};
use crate::plan::Action;
use crate::plan::view::{Claim, Restraint};
use crate::state::{ClusterMap, Limit, Region, Scheduler};
use flotilla_raftstore::{Nanos, StoreId};
use rustc_hash::FxHashMap;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

const ENDED_MAX: usize = 1024;
/// Deadlines in multiples of `order_timeout`: for a split or merge, which waits for disks, and for
/// a new replica to catch up. A group goes on with its change when the operator has timed out.
const RANGE_TIMEOUTS: u64 = 4;
const CATCH_UP_TIMEOUTS: u64 = 120;
/// What was moved for its load stays for so many times [`Limit::HotAfterMs`].
const HOT_HOLDS: u64 = 6;
/// Only a forced recovery takes the members' epoch so far at once.
const RECOVERY_JUMP: u64 = 100_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Aspect {
    Leader,
    Members,
    /// The members, for repair too.
    Repair,
}

#[derive(Debug, Default)]
pub(super) struct Operators {
    /// By region.
    running: BTreeMap<u64, Operator>,
    /// Their regions, by the store that led each at the last tick.
    by_leader: BTreeSet<(StoreId, u64)>,
    /// The newest first.
    ended: VecDeque<Operator>,
    /// Until when.
    restraints: BTreeMap<(u64, Aspect, Restraint), Nanos>,
    last_id: u64,
    /// For the metrics, by kind and end.
    pub ends: BTreeMap<(&'static str, OperatorState), u64>,
}

impl Operators {
    pub fn running(&self) -> impl Iterator<Item = &Operator> {
        self.running.values()
    }

    pub fn all(&self) -> impl Iterator<Item = &Operator> {
        self.running().chain(&self.ended)
    }

    /// The one that works on `region`, or merges its right neighbour into it.
    pub fn concerning(&self, map: &ClusterMap, region: &Region) -> Option<&Operator> {
        let right = map.regions.find(&region.end).and_then(|right| self.running.get(&right.region));
        let merging = right.filter(|operator| operator.action == Action::MergeInto(region.region));
        merging.or(self.running.get(&region.region))
    }

    pub fn skip_ids_to(&mut self, id: u64) {
        self.last_id = self.last_id.max(id);
    }

    /// Its region must have none. Returns its id.
    pub fn start(&mut self, mut operator: Operator, observed: &Observed) -> u64 {
        self.last_id += 1;
        operator.id = self.last_id;
        let Operator { id, region, created, .. } = operator;
        operator.deadline = deadline(&operator.action, &operator.before, observed, created);
        let by = operator.scheduler.map_or("hand", Scheduler::name);
        tracing::info!(operator = id, region, action = %operator.action, by, "operator started");
        self.by_leader.extend(observed.leader(region, created).map(|(store, _)| (store, region)));
        self.running.insert(region, operator);
        id
    }

    /// Adds the next orders for the regions that `store` leads to `response`.
    pub fn add_orders(
        &mut self,
        store: StoreId,
        map: &ClusterMap,
        observed: &Observed,
        now: Nanos,
        response: &mut HeartbeatResponse,
    ) {
        for (_, region) in self.by_leader.range((store, 0)..=(store, u64::MAX)) {
            if let Some(operator) = self.running.get_mut(region)
                && let Some((_, term)) = observed.leader(*region, now).filter(|l| l.0 == store)
                && let Step::Send(order) = operator.next_step(map, observed, now)
            {
                (operator.sent_in, operator.detail) = (Some(term), "the leader has the order");
                match order {
                    Order::Transfer(order) => response.transfers.push(order),
                    Order::Members(order) => response.repairs.push(order),
                    Order::Split(order) => response.splits.push(order),
                    Order::FindKeys(order) => response.find_keys.push(order),
                    Order::Merge(order) => response.merges.push(order),
                }
            }
        }
    }

    /// Takes the keys that a leader has found for a split into equal parts.
    pub fn take_split_keys(&mut self, found: &pb::Split, map: &ClusterMap) {
        if let Some(operator) = self.running.get_mut(&found.region).filter(|o| o.ids == found.ids) {
            operator.found_keys =
                Some(map.policy.key_groups.move_out(&operator.before, &found.keys));
        }
    }

    /// Ends the operators that are done, overtaken or late.
    pub fn advance(&mut self, map: &ClusterMap, observed: &mut Observed, now: Nanos) {
        self.restraints.retain(|_, until| *until > now);
        self.by_leader.clear();
        let mut ends = Vec::new();
        for (&id, operator) in &mut self.running {
            if let Some(region) = map.regions.get(id).filter(|r| r.epoch != operator.step_epoch) {
                (operator.step_epoch, operator.step_began) = (region.epoch, now);
                operator.deadline = deadline(&operator.action, region, observed, now);
            }
            match operator.next_step(map, observed, now) {
                Step::Done => ends.push((id, OperatorState::Done, "")),
                Step::Cancel(why) => ends.push((id, OperatorState::Cancelled, why)),
                Step::Refuse(why) => ends.push((id, OperatorState::Refused, why)),
                Step::Send(_) if now >= operator.deadline => {
                    let why = match operator.sent_in {
                        None => "the region has no leader",
                        Some(_) => "the leader has not carried it out: see its store's log",
                    };
                    ends.push((id, OperatorState::TimedOut, why));
                }
                Step::Wait(why) if now >= operator.deadline => {
                    ends.push((id, OperatorState::TimedOut, why))
                }
                step => {
                    if let Step::Wait(why) = step {
                        operator.detail = why;
                    }
                    self.by_leader.extend(observed.leader(id, now).map(|(store, _)| (store, id)));
                }
            }
        }
        for (region, state, why) in ends {
            match state {
                OperatorState::Cancelled => self.cancel(region, why, map, observed, now),
                OperatorState::Done => {
                    observed.settle(region);
                    self.finish(region, map, now);
                }
                _ => {
                    self.restrain(region, Restraint::Blocked, observed.timing.cooldown, now);
                    self.end(region, state, why, now);
                }
            }
        }
    }

    /// Ends the operator of `region`, and takes a replica back that it has left half added.
    pub fn cancel(
        &mut self,
        region: u64,
        why: &'static str,
        map: &ClusterMap,
        observed: &Observed,
        now: Nanos,
    ) {
        let Some(operator) = self.running.get(&region) else { return };
        let undo = map.regions.get(region).and_then(|region| {
            Some(Operator::new(
                map,
                region,
                Action::Remove(operator.joining(region)?),
                operator.scheduler,
                now,
            ))
        });
        // An order may still be on its way.
        self.restrain(region, Restraint::Blocked, observed.timing.disconnected_after, now);
        self.end(region, OperatorState::Cancelled, why, now);
        if let Some(undo) = undo {
            self.start(undo, observed);
        }
    }

    /// Ends the stalled operators that concern `region`, because repair has an order for it.
    pub fn cancel_for_repair(
        &mut self,
        map: &ClusterMap,
        region: &Region,
        observed: &Observed,
        now: Nanos,
    ) {
        let why = "it made no progress, and a missing replica must be replaced first";
        while let Some(stalled) = self.concerning(map, region).map(|operator| operator.region) {
            // An order may still be on its way.
            self.restrain(stalled, Restraint::Blocked, observed.timing.disconnected_after, now);
            self.end(stalled, OperatorState::Cancelled, why, now);
        }
    }

    /// Withdraws what the schedulers have ordered of members and ranges.
    pub fn halt(&mut self, now: Nanos) {
        let halted = self.running().filter(|o| o.scheduler.is_some() && !o.action.is_transfer());
        for region in halted.map(|operator| operator.region).collect::<Vec<_>>() {
            self.end(
                region,
                OperatorState::Cancelled,
                "new stores leave a group without a majority",
                now,
            );
        }
    }

    fn finish(&mut self, region: u64, map: &ClusterMap, now: Nanos) {
        let Some(operator) = self.running.get_mut(&region) else { return };
        // A region with few keys has fewer parts than were asked for.
        operator.ids.retain(|id| map.regions.get(*id).is_some());
        if operator.cuts_key_group && operator.scheduler.is_none() {
            let until = Nanos(now.0 + map.policy.nanos(Limit::ManualHoldMs));
            let hold = |part: &u64| ((*part, Aspect::Members, Restraint::Held), until);
            self.restraints.extend(operator.ids.iter().map(hold));
        }
        let hold = match operator.scheduler {
            None if !operator.action.changes_range() => map.policy.nanos(Limit::ManualHoldMs),
            Some(Scheduler::HotRegions) => HOT_HOLDS * map.policy.nanos(Limit::HotAfterMs),
            _ => 0,
        };
        self.restrain(region, Restraint::Held, hold, now);
        self.end(region, OperatorState::Done, "", now);
    }

    /// Restrains what the running operator of `region` is about.
    pub fn restrain(&mut self, region: u64, restraint: Restraint, nanos: u64, now: Nanos) {
        if let Some(operator) = self.running.get(&region).filter(|_| nanos > 0) {
            let aspect =
                if operator.action.is_transfer() { Aspect::Leader } else { Aspect::Members };
            let until = Nanos(now.0 + nanos);
            self.restraints.insert((region, aspect, restraint), until);
            // After a failed repair, other regions go first.
            if restraint == Restraint::Blocked && operator.scheduler == Some(Scheduler::Repair) {
                self.restraints.insert((region, Aspect::Repair, restraint), until);
            }
        }
    }

    pub fn end(&mut self, region: u64, state: OperatorState, detail: &'static str, now: Nanos) {
        let Some(operator) = self.running.remove(&region) else { return };
        if state != OperatorState::Done {
            let state = state.as_str();
            tracing::warn!(operator = operator.id, region, state, detail, "operator not done");
        }
        *self.ends.entry((operator.action.kind(), state)).or_default() += 1;
        if self.ended.len() == ENDED_MAX {
            // Somebody may wait for one that was given by hand: those are kept the longest.
            let mut older = (ENDED_MAX / 2..ENDED_MAX).rev();
            let dropped = older.find(|at| self.ended[*at].scheduler.is_some());
            self.ended.remove(dropped.unwrap_or(ENDED_MAX - 1));
        }
        self.ended.push_front(Operator { state, detail, ended: Some(now), ..operator });
    }

    /// Members that change without an operator were changed by `kv admin`, which is not undone.
    pub fn notice_change(&mut self, map: &ClusterMap, new: &Region, now: Nanos) {
        let Some(old) = map.regions.get(new.region) else { return };
        let key = |restraint| (new.region, Aspect::Members, restraint);
        let own = self.running.get(&new.region).is_some_and(|o| !o.action.is_transfer())
            || self.restraints.contains_key(&key(Restraint::Blocked));
        let voters = |region: &Region| region.replicas.iter().filter(|r| r.role.votes()).count();
        let differs = voters(old) != voters(new) || new.stores_without(old).next().is_some();
        if new.epoch.members.saturating_sub(old.epoch.members) >= RECOVERY_JUMP {
            self.restraints.remove(&key(Restraint::Held));
        } else if differs && !own && !old.is_changing() {
            let until = Nanos(now.0 + map.policy.nanos(Limit::ManualHoldMs));
            self.restraints.insert(key(Restraint::Held), until);
        }
    }

    /// A person has said anew where things belong.
    pub fn release_holds(&mut self) {
        self.restraints.retain(|(_, _, restraint), _| *restraint != Restraint::Held);
    }

    /// By region.
    pub fn claims(
        &self,
        map: &ClusterMap,
        observed: &Observed,
        now: Nanos,
    ) -> FxHashMap<u64, Claim<'_>> {
        let mut claims = FxHashMap::<u64, Claim<'_>>::default();
        // The stronger restraint comes later.
        for &(region, aspect, restraint) in self.restraints.keys() {
            let claim = claims.entry(region).or_default();
            match (aspect, restraint) {
                (Aspect::Leader, _) => claim.leader = restraint,
                (Aspect::Members, Restraint::Blocked) => claim.members = restraint,
                (Aspect::Members, _) => (claim.members, claim.repair) = (restraint, restraint),
                (Aspect::Repair, _) => claim.repair = restraint,
            }
        }
        for (&region, operator) in &self.running {
            let stalled = operator.scheduler != Some(Scheduler::Repair)
                && now.0.saturating_sub(operator.step_began.0)
                    >= observed.timing.disconnected_after;
            // A new replica may take long to catch up. The plan names those that never will.
            let changing = map.regions.get(region).is_some_and(Region::is_changing);
            let claim = claims.entry(region).or_default();
            claim.action = Some(&operator.action);
            block(claim, stalled && !changing);
            if let Action::MergeInto(left) = operator.action {
                block(claims.entry(left).or_default(), stalled);
            }
        }
        claims
    }

    /// The number of ids that the splits of schedulers, or those by hand, wait for.
    pub fn ids_wanted(&mut self, automatic: bool) -> u64 {
        self.without_ids(automatic).map(|operator| operator.action.new_regions() as u64).sum()
    }

    /// What is left of `ids` is never used.
    pub fn assign_ids(&mut self, mut ids: Range<u64>, automatic: bool) {
        for operator in self.without_ids(automatic) {
            let wanted = operator.action.new_regions();
            if ids.end - ids.start >= wanted as u64 {
                operator.ids = ids.by_ref().take(wanted).collect();
            }
        }
    }

    fn without_ids(&mut self, automatic: bool) -> impl Iterator<Item = &mut Operator> {
        self.running
            .values_mut()
            .filter(move |o| o.ids.is_empty() && o.scheduler.is_some() == automatic)
    }
}

/// Keeps the schedulers off a region on which an operator works.
fn block(claim: &mut Claim<'_>, except_repair: bool) {
    (claim.leader, claim.members) = (Restraint::Blocked, Restraint::Blocked);
    if !except_repair {
        claim.repair = Restraint::Blocked;
    }
}

/// Of the step that begins `now`.
fn deadline(action: &Action, region: &Region, observed: &Observed, now: Nanos) -> Nanos {
    let timeouts = match action {
        Action::TransferLeader(_) | Action::Remove(_) => 1,
        _ if region.is_changing() => CATCH_UP_TIMEOUTS,
        _ if action.changes_range() => RANGE_TIMEOUTS,
        _ => 1,
    };
    Nanos(now.0 + timeouts * observed.timing.order_timeout)
}
