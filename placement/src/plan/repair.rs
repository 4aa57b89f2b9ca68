//! Repair: the replicas of stores that are gone are replaced on other stores.
//!
//! 1. If stores whose addresses others have taken leave any group without a quorum, nothing is
//!    done. A wrong `--dir` on several machines looks like that, and the old folders still exist.
//! 2. Groups come in the order of how many more failures they survive, the fewest first.
//! 3. A voter goes to the ready store with the fewest replicas, a few at a time for each store.
//!    The group's leader does the rest: learner, caught up, joint change.
//! 4. A change that waits for a store that is gone is cancelled, and learners there are removed.

use crate::state::Region;
use flotilla_raftstore::{GroupId, ReplicaDesc, ReplicaId, ReplicaRole, StoreId};
use std::collections::BTreeMap;

/// Replicas that one store receives at once.
const INCOMING_MAX: usize = 4;

/// What repair needs to know of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreHealth {
    /// Whether it runs.
    pub state: StoreState,
    /// It is down, was not given up, and another store took its address.
    pub displaced: bool,
}

/// Whether a store runs, and takes replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreState {
    /// It runs, and may get replicas.
    Ready,
    /// It keeps its replicas and gets none: it has just started, is slow, full or not reached, or
    /// is silent and may come back.
    Waiting,
    /// Its replicas are to be replaced.
    Gone,
}

/// What repair needs to know of a region.
#[derive(Clone, Copy, Debug)]
pub struct RegionHealth<'a> {
    /// Its members.
    pub region: &'a Region,
    /// See [`Region::spare_voters`].
    pub spare_voters: Option<usize>,
    /// It has a leader that can take an order now.
    pub takes_orders: bool,
    /// An order that its members do not show yet.
    pub ordered: Option<Step>,
}

/// One change of a group's members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A new voter on this store takes the place of this one.
    Replace(ReplicaId, StoreId),
    /// This learner is removed.
    Remove(ReplicaId),
    /// The change in progress is cancelled.
    Cancel,
}

/// How the repair of a store goes. Later variants need an operator more urgently.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Progress {
    /// Its replicas are being replaced.
    Replacing,
    /// No ready store is without a replica of this group.
    NoTarget(GroupId),
    /// This group cannot decide.
    NoQuorum(GroupId),
    /// Nothing is replaced anywhere, since new stores leave this group without a quorum.
    Halted(GroupId),
}

/// The result of [`plan_repair`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct RepairPlan {
    /// New orders by region, the most urgent first.
    pub steps: Vec<(u64, Step)>,
    /// Of the stores that are gone and still have replicas.
    pub progress: BTreeMap<StoreId, Progress>,
}

/// Plans the next steps.
#[must_use]
pub fn plan_repair(
    stores: &BTreeMap<StoreId, StoreHealth>,
    regions: &[RegionHealth<'_>],
) -> RepairPlan {
    let is_gone =
        |r: &&ReplicaDesc| stores.get(&r.store).is_some_and(|s| s.state == StoreState::Gone);
    let is_displaced = |r: &ReplicaDesc| stores.get(&r.store).is_some_and(|s| s.displaced);
    let halting = regions
        .iter()
        .find(|view| view.spare_voters.is_none() && view.region.replicas.iter().any(is_displaced));
    let mut plan = RepairPlan::default();
    if let Some(RegionHealth { region, .. }) = halting {
        let replicas = regions.iter().flat_map(|view| &view.region.replicas);
        let waiting = replicas.filter(|r| is_gone(r) || is_displaced(r));
        plan.progress = waiting.map(|r| (r.store, Progress::Halted(region.group))).collect();
        return plan;
    }

    let mut targets = Targets::new(stores, regions);
    let mut damaged: Vec<_> =
        regions.iter().filter(|view| view.region.replicas.iter().any(|r| is_gone(&r))).collect();
    damaged.sort_by_key(|view| view.spare_voters);
    for view in damaged {
        let region = view.region;
        let gone: Vec<_> = region.replicas.iter().filter(is_gone).collect();
        let step = match view.spare_voters {
            None => Err(Progress::NoQuorum(region.group)),
            Some(_) if view.ordered.is_some() || !view.takes_orders => Ok(None),
            Some(_) => next_step(region, &gone, &mut targets),
        };
        plan.steps.extend(step.ok().flatten().map(|step| (region.region, step)));
        let progress = step.err().unwrap_or(Progress::Replacing);
        for replica in gone {
            let known = plan.progress.entry(replica.store).or_insert(progress);
            *known = progress.max(*known);
        }
    }
    plan
}

/// `None`: the region has to wait.
fn next_step(
    region: &Region,
    gone: &[&ReplicaDesc],
    targets: &mut Targets,
) -> Result<Option<Step>, Progress> {
    let with_role = |role| gone.iter().find(|r| r.role == role).map(|r| r.replica);
    if with_role(ReplicaRole::Joining).is_some() {
        return Ok(Some(Step::Cancel));
    }
    if region.replicas.iter().any(|r| r.role == ReplicaRole::Joining || r.role.is_joint()) {
        return Ok(None);
    }
    if let Some(learner) = with_role(ReplicaRole::Learner) {
        return Ok(Some(Step::Remove(learner)));
    }
    Ok(targets.take(region)?.map(|store| Step::Replace(gone[0].replica, store)))
}

/// The ready stores.
struct Targets(BTreeMap<StoreId, Load>);

#[derive(Default)]
struct Load {
    replicas: usize,
    /// Those of them that have not caught up yet.
    incoming: usize,
}

impl Targets {
    fn new(stores: &BTreeMap<StoreId, StoreHealth>, regions: &[RegionHealth<'_>]) -> Targets {
        let ready = stores.iter().filter(|(_, store)| store.state == StoreState::Ready);
        let mut targets = Targets(ready.map(|(id, _)| (*id, Load::default())).collect());
        for view in regions {
            for replica in &view.region.replicas {
                targets.add(replica.store, replica.role == ReplicaRole::Joining);
            }
            if let Some(Step::Replace(_, store)) = view.ordered {
                targets.add(store, true);
            }
        }
        targets
    }

    fn add(&mut self, store: StoreId, incoming: bool) {
        if let Some(load) = self.0.get_mut(&store) {
            load.replicas += 1;
            load.incoming += usize::from(incoming);
        }
    }

    /// Chooses the store for a new replica of `region`. `None`: all that could take it are busy.
    fn take(&mut self, region: &Region) -> Result<Option<StoreId>, Progress> {
        let mut others = self.0.iter().filter(|(store, _)| !region.is_on(**store)).peekable();
        others.peek().ok_or(Progress::NoTarget(region.group))?;
        let free = others.filter(|(_, load)| load.incoming < INCOMING_MAX);
        let best = free.min_by_key(|(_, load)| load.replicas).map(|(store, _)| *store);
        Ok(best.inspect(|store| self.add(*store, true)))
    }
}

#[cfg(test)]
#[path = "repair_test.rs"]
mod tests;
