//! One pass of the schedulers: the orders so far, and what each store has once they and the
//! running operators are done.

use super::view::{ClusterView, RegionView, Restraint, StoreState, Symptom};
use super::{Action, Cohesion};
use crate::state::{Declaration, KeyGroup, Rule, Scheduler};
use flotilla_raftstore::{GroupId, Nanos, ReplicaRole, StoreId};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

/// Leader transfers that may be pending at once, in any cluster ...
const TRANSFERS_MAX: usize = 16;
/// ... or one for so many regions, so that ten thousand are balanced as quickly as a thousand.
const REGIONS_PER_TRANSFER: usize = 50;
/// Places that one scheduler looks at in a pass. Without a limit, regions that have no better
/// place would cost regions × stores.
const SEARCH_MAX: usize = 3_000_000;

/// The result of a pass.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// Region, action and who wants it; the most urgent first.
    pub orders: Vec<(u64, Action, Scheduler)>,
    /// Of the stores that are gone or draining, and still have replicas.
    pub progress: BTreeMap<StoreId, Progress>,
    /// No members and no ranges are to change, see [`Progress::Halted`].
    pub halted: bool,
    /// By store, the groups whose replica it has lost.
    pub missing: BTreeMap<StoreId, Vec<u64>>,
    /// Regions whose change of members waits for this store in vain.
    pub stuck: BTreeMap<u64, StoreId>,
    /// What no scheduler can mend: how many regions have it, and the first of them.
    pub troubles: BTreeMap<&'static str, (usize, u64)>,
    pub symptoms: BTreeMap<Symptom, Nanos>,
    /// Retired rules that have left no voter behind.
    pub forgotten: Vec<Rule>,
    /// Lowered rules that have stores for more replicas again, with that number.
    pub raised: Vec<(Rule, usize)>,
    pub key_groups: BTreeMap<Declaration, Cohesion>,
}

/// How the emptying of a store goes. Later variants need an operator more urgently.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Progress {
    /// Its replicas are being replaced.
    Replacing,
    /// No ready store can take a replica of this group.
    NoTarget(GroupId),
    /// This group cannot decide.
    NoQuorum(GroupId),
    /// Nothing is replaced anywhere, since new stores leave this group without a quorum.
    Halted(GroupId),
}

/// What a store will have, and what is under way there.
#[derive(Clone, Debug, Default)]
pub(super) struct Tally {
    pub weight: u64,
    pub leaders: usize,
    pub load: u64,
    pub incoming: usize,
    pub outgoing: usize,
    /// Splits and merges that it leads.
    pub reshaping: usize,
    /// One of its replicas is in a split or merge that rewrites many sessions.
    pub rewrites_sessions: bool,
}

/// The result of a search for a new voter's store.
pub(super) enum Target {
    Found(usize),
    /// The best ones are at their limit.
    Busy,
    None,
}

pub(super) struct Pass<'a> {
    view: &'a ClusterView<'a>,
    pub plan: Plan,
    /// By store.
    pub tallies: Vec<Tally>,
    pub transfers_left: usize,
    /// The regions that lie wholly in a key group which is too large to be kept whole.
    pub oversized: BTreeSet<usize>,
    /// The key groups that are cut, and not known to be too large.
    pub to_join: Vec<KeyGroup<'a>>,
    /// The ready stores below their limit, by the bits of their fill, which sort as it does.
    open: BTreeSet<(u64, usize)>,
    /// By region: an order of this pass needs it.
    taken: Vec<bool>,
    /// The actions of stalled operators. They are counted after repair, so that they use up none of
    /// its limits.
    stalled: Vec<(&'a RegionView<'a>, &'a Action)>,
    scheduler: Scheduler,
    searched: Cell<usize>,
}

impl<'a> Pass<'a> {
    pub fn new(view: &'a ClusterView<'a>) -> Pass<'a> {
        let mut pass = Pass {
            view,
            plan: Plan::default(),
            tallies: vec![Tally::default(); view.stores.len()],
            transfers_left: TRANSFERS_MAX.max(view.regions.len() / REGIONS_PER_TRANSFER),
            oversized: BTreeSet::new(),
            to_join: Vec::new(),
            open: BTreeSet::new(),
            taken: vec![false; view.regions.len()],
            stalled: Vec::new(),
            scheduler: Scheduler::Repair,
            searched: Cell::new(0),
        };
        for region in &view.regions {
            region.voters.iter().for_each(|store| pass.tallies[*store].weight += region.weight());
            if let Some(leader) = region.leader {
                pass.tallies[leader].leaders += 1;
                pass.tallies[leader].load += region.stats.load();
            }
        }
        (0..view.stores.len()).for_each(|store| pass.change(store, |_| ()));
        for region in &view.regions {
            if let Some(action) = region.claim.action {
                if region.claim.repair == Restraint::Blocked {
                    pass.count(region, action);
                } else {
                    pass.stalled.push((region, action));
                }
            } else if region.has_other_roles {
                // Begun by hand, or under an earlier leader of placement.
                let joining =
                    region.region.replicas.iter().filter(|r| r.role == ReplicaRole::Joining);
                joining.for_each(|replica| pass.count(region, &Action::Add(replica.store)));
            }
        }
        pass
    }

    pub fn begin(&mut self, scheduler: Scheduler) {
        self.scheduler = scheduler;
        self.renew_search();
        if scheduler != Scheduler::Repair {
            for (region, action) in std::mem::take(&mut self.stalled) {
                // An order of repair replaces the operator.
                if !self.taken[region.index] {
                    self.count(region, action);
                }
            }
        }
    }

    pub fn renew_search(&mut self) {
        self.searched.set(0);
    }

    /// Whether the leader may be moved by a scheduler that overrules restraints up to `overruled`.
    pub fn may_transfer(&self, region: &RegionView<'_>, overruled: Restraint) -> bool {
        region.claim.leader <= overruled && region.leader.is_some() && !self.taken[region.index]
    }

    /// The same for members and range.
    pub fn may_change(&self, region: &RegionView<'_>, overruled: Restraint) -> bool {
        self.takes_orders(region, overruled) && !region.is_changing()
    }

    /// As [`may_change`](Self::may_change), also while a change is in progress.
    pub fn takes_orders(&self, region: &RegionView<'_>, overruled: Restraint) -> bool {
        let able = region.current && !region.stats.frozen && !self.plan.halted;
        let restraint = match self.scheduler {
            Scheduler::Repair => region.claim.repair,
            _ => region.claim.members,
        };
        able && restraint <= overruled && !self.taken[region.index]
    }

    /// Keeps later schedulers off `region`.
    pub fn reserve(&mut self, region: &RegionView<'_>) {
        self.taken[region.index] = true;
    }

    pub fn order(&mut self, region: &RegionView<'_>, action: Action) {
        self.reserve(region);
        self.count(region, &action);
        self.plan.orders.push((region.region.region, action, self.scheduler));
    }

    pub fn order_move(&mut self, region: &RegionView<'_>, from: usize, to: usize) {
        let stores = &self.view.stores;
        self.order(region, Action::Move { from: stores[from].id, to: stores[to].id });
    }

    pub fn order_merge(&mut self, left: &RegionView<'_>, right: &RegionView<'_>) {
        self.reserve(left);
        self.order(right, Action::MergeInto(left.region.region));
    }

    /// Does nothing while enough transfers are pending.
    pub fn order_transfer(&mut self, region: &RegionView<'_>, to: usize) {
        if self.transfers_left > 0 {
            self.order(region, Action::TransferLeader(self.view.stores[to].id));
        }
    }

    /// Notes that `symptom` is there; returns whether that has been so for `nanos`.
    pub fn lasts(&mut self, symptom: Symptom, nanos: u64) -> bool {
        let since = self.view.symptoms.get(&symptom).copied().unwrap_or(self.view.now);
        self.plan.symptoms.insert(symptom, since);
        self.view.now.0.saturating_sub(since.0) >= nanos
    }

    pub fn report(&mut self, region: &RegionView<'_>, trouble: &'static str) {
        let (count, first) = self.plan.troubles.entry(trouble).or_insert((0, u64::MAX));
        (*count, *first) = (*count + 1, region.region.region.min(*first));
    }

    /// Counts `places` as looked at; returns whether the search may go on.
    pub fn may_search(&self, places: usize) -> bool {
        self.searched.set(self.searched.get() + places);
        self.searched.get() < SEARCH_MAX
    }

    /// The share of its capacity that `store` will use.
    pub fn fill(&self, store: usize) -> f64 {
        self.tallies[store].weight as f64 / self.view.stores[store].capacity as f64
    }

    /// Whether `store` can receive another replica now.
    pub fn is_open(&self, store: usize) -> bool {
        let view = &self.view.stores[store];
        view.state == StoreState::Ready && self.tallies[store].incoming < view.limit
    }

    /// All such stores, the emptiest first.
    pub fn open_stores(&self) -> impl Iterator<Item = usize> {
        self.open.iter().map(|(_, store)| *store).take_while(|_| self.may_search(1))
    }

    /// Whether the rule of `region` and the disk of `store` allow a new voter there.
    pub fn admits(&self, region: &RegionView<'_>, store: usize) -> bool {
        let view = &self.view.stores[store];
        let has_one = region.voters.contains(&store)
            || (region.has_other_roles && region.region.is_on(view.id));
        // A snapshot is written twice.
        !has_one && self.view.fit(region).holds[store] && view.available / 2 >= region.stats.bytes
    }

    /// The emptiest of the stores that suit a new voter beside `others` best.
    pub fn target(&self, region: &RegionView<'_>, others: &[usize]) -> Target {
        let (fit, stores) = (self.view.fit(region), &self.view.stores);
        let all_busy = self.open.is_empty() && fit.best(region.voters.len() + 1).is_some();
        if all_busy || !self.may_search(0) {
            return Target::Busy;
        }
        let cost = fit.cost_with(others);
        let open = |most| self.open_stores().find(|s| cost(*s) <= most && self.admits(region, *s));
        if let Some(store) = fit.best(others.len() + 1).and_then(open) {
            return Target::Found(store);
        }
        self.may_search(stores.len());
        let ready = (0..stores.len()).filter(|store| stores[*store].state == StoreState::Ready);
        match ready.filter(|store| self.admits(region, *store)).map(&cost).min() {
            Some(least) => open(least).map_or(Target::Busy, Target::Found),
            None => Target::None,
        }
    }

    /// Counts what the members of `region` do not show of `action` yet.
    fn count(&mut self, region: &RegionView<'_>, action: &Action) {
        let view = self.view;
        let held = |store| if region.voters.contains(&store) { region.weight() } else { 0 };
        if let Some(to) = action.receiver().and_then(|to| view.index_of(to)) {
            self.tallies[to].incoming += 1;
            self.change(to, |weight| *weight += region.weight() - held(to));
        }
        if let Some(leader) = region.leader.filter(|_| action.changes_range()) {
            self.tallies[leader].reshaping += 1;
            for store in &region.voters {
                self.tallies[*store].rewrites_sessions |= region.has_many_sessions();
            }
        }
        match *action {
            Action::Move { from, .. } | Action::Remove(from) => {
                let Some(from) = view.index_of(from) else { return };
                self.tallies[from].outgoing += 1;
                self.change(from, |weight| *weight -= held(from));
            }
            Action::TransferLeader(to) => {
                self.transfers_left = self.transfers_left.saturating_sub(1);
                if let Some(from) = region.leader {
                    self.tallies[from].leaders -= 1;
                    self.tallies[from].load -= region.stats.load();
                }
                let Some(to) = view.index_of(to) else { return };
                self.tallies[to].leaders += 1;
                self.tallies[to].load += region.stats.load();
            }
            Action::MergeInto(left) => {
                let (Some(left), right) = (view.map.regions.get(left), region.region) else {
                    return;
                };
                for (from, to) in right.stores_without(left).zip(left.stores_without(right)) {
                    self.count(region, &Action::Move { from, to });
                }
            }
            _ => {}
        }
    }

    /// Changes the weight of `store`, and its place among the open ones.
    fn change(&mut self, store: usize, change: impl FnOnce(&mut u64)) {
        self.open.remove(&(self.fill(store).to_bits(), store));
        change(&mut self.tallies[store].weight);
        if self.is_open(store) {
            self.open.insert((self.fill(store).to_bits(), store));
        }
    }
}
