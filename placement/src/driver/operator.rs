//! An operator: one action on one region, from its first order to its end.
//!
//! Its next step is read off the region as the map has it, so an order can be repeated, and
//! whatever else has happened to the region is noticed.

use crate::observe::{Liveness, Observed};
use crate::pb::{self, repair::Change};
use crate::plan::Action;
use crate::state::{ClusterMap, Epoch, ISOLATION_LEVELS, Region, Scheduler};
use bytes::Bytes;
use flotilla_raftstore::{Nanos, ReplicaRole, StoreId};

/// Whether an operator runs, or how it has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OperatorState {
    /// Its goal is not reached yet.
    Running,
    /// The map shows its goal.
    Done,
    /// It was overtaken or withdrawn.
    Cancelled,
    /// Its deadline has passed.
    TimedOut,
    /// The leader has found that it cannot be done; nothing has changed.
    Refused,
}

impl OperatorState {
    /// The name in JSON and metrics.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            OperatorState::Running => "running",
            OperatorState::Done => "done",
            OperatorState::Cancelled => "cancelled",
            OperatorState::TimedOut => "timed-out",
            OperatorState::Refused => "refused",
        }
    }
}

/// One action on one region.
#[derive(Clone, Debug)]
pub struct Operator {
    /// Known to the leading member only.
    pub id: u64,
    /// The region's id.
    pub region: u64,
    /// Its goal.
    pub action: Action,
    /// Who wants it; `None`: a person.
    pub scheduler: Option<Scheduler>,
    /// Whether it runs.
    pub state: OperatorState,
    /// What it waits for, or why it has ended.
    pub detail: &'static str,
    /// When it began.
    pub created: Nanos,
    /// Of its present step.
    pub deadline: Nanos,
    /// When it ended.
    pub ended: Option<Nanos>,
    /// Of the regions that a split creates.
    pub ids: Vec<u64>,
    /// The region when it began.
    pub(super) before: Region,
    /// The epoch for which the deadline was set.
    pub(super) step_epoch: Epoch,
    /// When the region got that epoch, or when the operator began.
    pub(super) step_began: Nanos,
    /// The term of the leader that has last got an order.
    pub(super) sent_in: Option<u64>,
    /// Where a split into equal parts cuts, if the leader has told.
    pub(super) found_keys: Option<Vec<Bytes>>,
    /// It was started to cut a key group: one that is too large, or by force.
    pub(super) cuts_key_group: bool,
}

pub(super) enum Order {
    Transfer(pb::TransferLeader),
    Members(pb::Repair),
    Split(pb::Split),
    FindKeys(pb::Split),
    Merge(pb::Merge),
}

pub(super) enum Step {
    Send(Order),
    Wait(&'static str),
    Done,
    Cancel(&'static str),
    Refuse(&'static str),
}

const CHANGING: Step = Step::Wait("the members are changing");
const OTHER_MEMBERS: Step = Step::Cancel("the members were changed otherwise");
const OTHER_RANGE: Step = Step::Cancel("the region was split or merged meanwhile");

impl Operator {
    pub(super) fn new(
        map: &ClusterMap,
        region: &Region,
        action: Action,
        scheduler: Option<Scheduler>,
        now: Nanos,
    ) -> Operator {
        Operator {
            id: 0,
            region: region.region,
            cuts_key_group: action.cuts(region, &map.policy.key_groups).is_some(),
            action,
            scheduler,
            state: OperatorState::Running,
            detail: "waits for the leader",
            created: now,
            deadline: now,
            ended: None,
            ids: Vec::new(),
            before: region.clone(),
            step_epoch: region.epoch,
            step_began: now,
            sent_in: None,
            found_keys: None,
        }
    }

    /// Whether `action`, which a person asks for, may take its place on `region`.
    pub(super) fn yields_to(&self, action: &Action, region: &Region) -> bool {
        // Of two changes of the members for one epoch, the leader takes the first that it gets.
        let would_win = matches!(action, Action::Move { .. })
            && !self.action.is_transfer()
            && self.sent_in.is_some()
            && region.epoch == self.before.epoch;
        self.scheduler.is_some() && !self.action.changes_range() && !would_win
    }

    /// The store of a new replica that it has brought into `region`, and that does not vote yet.
    pub(super) fn joining(&self, region: &Region) -> Option<StoreId> {
        let store = region.replicas.iter().find(|r| r.role == ReplicaRole::Joining)?.store;
        let own =
            matches!(self.action, Action::MergeInto(_)) || self.action.receiver() == Some(store);
        (own && !self.before.is_on(store)).then_some(store)
    }

    pub(super) fn next_step(&self, map: &ClusterMap, observed: &Observed, now: Nanos) -> Step {
        let step = match (&self.action, map.regions.get(self.region)) {
            (Action::SplitAt(_) | Action::SplitInto(_), region) => {
                self.split(region, map, observed)
            }
            (Action::MergeInto(left), region) => self.merge(region, *left, map, observed),
            (_, None) => OTHER_RANGE,
            (Action::TransferLeader(to), Some(region)) => {
                self.transfer(region, *to, observed.leader(self.region, now))
            }
            (Action::Remove(store), Some(region)) => self.remove(region, *store),
            (Action::Add(to), Some(region)) => self.replace(region, None, *to),
            (Action::Move { from, to }, Some(region)) => self.replace(region, Some(*from), *to),
            (Action::Rebuild(store), Some(region)) => self.replace(region, Some(*store), *store),
        };
        match step {
            Step::Done | Step::Cancel(_) | Step::Refuse(_) => step,
            _ => self.obstacle(&step, map, observed, now).map_or(step, Step::Cancel),
        }
    }

    /// Why it should not go on, though it could.
    fn obstacle(
        &self,
        step: &Step,
        map: &ClusterMap,
        observed: &Observed,
        now: Nanos,
    ) -> Option<&'static str> {
        let is_up = |store| observed.liveness(store, now) == Liveness::Up;
        let region = map.regions.get(self.region)?;
        let unbegun = matches!(step, Step::Send(_));
        if let Some(to) = self.joining(region).or(self.action.receiver().filter(|_| unbegun)) {
            let record = map.stores.get(&to)?;
            // Repair may need any store for a frozen region.
            if record.lost
                || record.wiped
                || (record.draining && self.scheduler != Some(Scheduler::Repair))
            {
                return Some("its store is gone or draining");
            }
        }
        match (self.scheduler.filter(|_| unbegun)?, &self.action) {
            // What a cancelled move has left is cleared away in any case.
            (_, Action::Remove(_)) if self.before.is_changing() => None,
            (scheduler, _) if !map.policy.is_on(scheduler) => Some("its scheduler was turned off"),
            (Scheduler::Repair, Action::Move { from, .. }) => (is_up(*from)
                && observed.up_since(*from) > self.created)
                .then_some("the store is back"),
            (_, Action::MergeInto(_)) => {
                map.policy.rule_with_border(&region.start).map(|_| "a rule needs the border")
            }
            _ => None,
        }
    }

    fn transfer(&self, region: &Region, to: StoreId, leader: Option<(StoreId, u64)>) -> Step {
        match (leader, self.sent_in) {
            (Some((store, _)), _) if store == to => Step::Done,
            _ if !region.replica_on(to).is_some_and(|r| r.role.votes()) => OTHER_MEMBERS,
            (Some((_, term)), Some(sent)) if term > sent && self.scheduler.is_some() => {
                Step::Cancel("another leader was elected")
            }
            // Each attempt holds the region's writes up, so there is only one a term.
            (_, Some(sent)) if leader.is_none_or(|(_, term)| term <= sent) => {
                Step::Wait("waits for the new leader")
            }
            _ => Step::Send(Order::Transfer(pb::TransferLeader {
                region: self.region,
                to_store: to.0,
            })),
        }
    }

    fn remove(&self, region: &Region, store: StoreId) -> Step {
        // During a rebuild the store has two, and the later one joins.
        match region.replicas.iter().rfind(|replica| replica.store == store) {
            None => Step::Done,
            Some(r) if r.role == ReplicaRole::Joining => change(region, Change::Cancel(true)),
            Some(_) if region.is_changing() => CHANGING,
            // The group may need this voter now.
            Some(r) if r.role.votes() && region.epoch != self.before.epoch => OTHER_MEMBERS,
            Some(r) => change(region, Change::Remove(r.replica.0)),
        }
    }

    fn replace(&self, region: &Region, from: Option<StoreId>, to: StoreId) -> Step {
        let old = from.and_then(|from| self.before.replica_on(from)).map(|r| r.replica);
        if region.epoch == self.before.epoch {
            let replacement = old.map(|old| pb::Replacement { replica: old.0, to_store: to.0 });
            return change(region, replacement.map_or(Change::Add(to.0), Change::Replace));
        }
        let old_is_gone = region.replicas.iter().all(|r| Some(r.replica) != old);
        match region.replica_on(to) {
            Some(_) if region.is_changing() => Step::Wait("the new replica catches up"),
            Some(new) if new.role.votes() && old_is_gone => Step::Done,
            _ if region.epoch.version != self.before.epoch.version => OTHER_RANGE,
            _ => OTHER_MEMBERS,
        }
    }

    fn split(&self, region: Option<&Region>, map: &ClusterMap, observed: &Observed) -> Step {
        let Region { start, end, epoch, .. } = &self.before;
        let Some(region) = region.filter(|region| region.epoch.version == epoch.version) else {
            if map.regions.routes(start, end).any(|route| route.epoch.version == epoch.version) {
                return Step::Wait("waits for the leaders of the parts");
            }
            let own = self.ids.iter().any(|id| map.regions.get(*id).is_some());
            return if own { Step::Done } else { OTHER_RANGE };
        };
        if region.is_changing() {
            return CHANGING;
        }
        if !is_created(region, observed) {
            return Step::Wait(
                "a store has not reported its replica: start it, or move the replica",
            );
        }
        if self.ids.is_empty() {
            return Step::Wait("waits for ids");
        }
        let keys = match (&self.action, &self.found_keys) {
            (_, Some(keys)) if keys.is_empty() => {
                return Step::Refuse("it has too few keys to cut between: split at a key");
            }
            (Action::SplitAt(keys), _) | (_, Some(keys)) => keys.clone(),
            _ => Vec::new(),
        };
        let (epoch, ids) = (Some(region.epoch), self.ids.clone());
        let order = pb::Split { region: self.region, epoch, ids, keys };
        let groups = &map.policy.key_groups;
        if self.cuts_key_group || !groups.overlap(region) {
            return Step::Send(Order::Split(order));
        }
        // An order that has left may still be carried out, so its operator goes on; merges undo it.
        if self.sent_in.is_none() && self.action.cuts(region, groups).is_some() {
            return Step::Cancel("a key group was declared meanwhile");
        }
        Step::Send(if order.keys.is_empty() { Order::FindKeys(order) } else { Order::Split(order) })
    }

    fn merge(
        &self,
        right: Option<&Region>,
        left: u64,
        map: &ClusterMap,
        observed: &Observed,
    ) -> Step {
        let Some(right) = right.filter(|right| right.end == self.before.end) else {
            let holder = map.regions.find(&self.before.start);
            return if holder.is_some_and(|h| h.region != self.region) {
                Step::Done
            } else {
                OTHER_RANGE
            };
        };
        match right.epoch.version.saturating_sub(self.before.epoch.version) {
            0 => {}
            1 => return Step::Wait("frozen, until its neighbour takes it over"),
            _ => return Step::Cancel("the stores have rolled the merge back"),
        }
        let Some(left) = map.regions.get(left).filter(|left| left.end == right.start) else {
            return Step::Cancel("its neighbour was split or merged meanwhile");
        };
        if right.is_changing() || left.is_changing() {
            return CHANGING;
        }
        let apart = right.replicas.iter().find(|replica| !left.is_on(replica.store));
        // Within its zone if it can be, so that no zone has a majority on the way.
        let labels = |store| map.stores.get(&store).map(|record| &record.labels);
        let nearness = |to: &StoreId| {
            let (from, to) = (labels(apart?.store)?, labels(*to)?);
            let same = |name: &str| from.get(name) == to.get(name);
            Some((ISOLATION_LEVELS.map(same), from.keys().filter(|name| same(name)).count()))
        };
        match (apart, left.stores_without(right).max_by_key(nearness)) {
            (Some(from), Some(to)) => {
                let replacement = pb::Replacement { replica: from.replica.0, to_store: to.0 };
                change(right, Change::Replace(replacement))
            }
            // The stores would freeze the region in vain.
            (None, None) if !is_hosted(left, observed) || !is_hosted(right, observed) => {
                Step::Wait("not all stores have both regions yet")
            }
            (None, None) => Step::Send(Order::Merge(pb::Merge {
                region: right.region,
                epoch: Some(right.epoch),
                left: left.region,
                left_epoch: Some(left.epoch),
            })),
            _ => OTHER_MEMBERS,
        }
    }
}

/// Whether no replica of `region` may still have to be created by placement.
///
/// Once the range has changed, placement creates no replica any more, and a store accepts no
/// invitation to a group that began empty and has its first members. A replica that is absent at the
/// split would stay absent. Only heartbeats show that it exists, so a new placement leader must hear
/// every store of the region.
pub(super) fn is_created(region: &Region, observed: &Observed) -> bool {
    !region.is_as_created() || is_hosted(region, observed)
}

fn is_hosted(region: &Region, observed: &Observed) -> bool {
    region.replicas.iter().all(|r| observed.hosts(r.store, region.region))
}

fn change(region: &Region, change: Change) -> Step {
    let Region { region, epoch, .. } = *region;
    Step::Send(Order::Members(pb::Repair { region, members: epoch.members, change: Some(change) }))
}
