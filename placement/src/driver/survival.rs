//! How many more servers can fail, and which rules keep that number low. Pure.
//!
//! Each pass of the schedulers takes the [`Redundancy`] of the regions. [`Driver::survival`] adds
//! placement's own Raft group. `kv status`, `kv doctor` and the metrics all show its result.

use super::Driver;
use crate::plan::fit::Fit;
use crate::plan::view::{ClusterView, Leadership, StoreView};
use crate::state::{PEERS_RULE, Rule, VOTERS_MAX, spare_voters};
use flotilla_raftstore::{ReplicaDesc, StoreId};

/// What a cluster survives. A Raft group that has no majority survives 0 failures.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Survival {
    /// Any stores of this number can fail now, and every region keeps its majority.
    pub regions: usize,
    /// The same for the members of placement.
    pub placement: usize,
    /// The fewest voters of a region.
    pub replicas: usize,
    /// The failures that the cluster survives with `rules`, while all its servers work.
    pub possible: usize,
    /// The rules to set for that. Empty if more replicas would not help.
    pub rules: Vec<Rule>,
}

impl Survival {
    /// The failures that every region and placement survive.
    #[must_use]
    pub fn failures(&self) -> usize {
        self.regions.min(self.placement)
    }
}

/// The regions' part of a [`Survival`].
#[derive(Debug)]
pub(super) struct Redundancy {
    spare_voters: usize,
    rules: Vec<RuleUse>,
}

/// A rule that has regions.
#[derive(Debug)]
struct RuleUse {
    rule: Rule,
    /// The fewest voters of its regions.
    voters: usize,
    /// The voters that they keep or get without an administrator.
    planned: usize,
    /// The most voters that the ready stores allow.
    allowed: usize,
}

impl Redundancy {
    /// `None` without regions, and while a new placement leader waits for first heartbeats.
    pub fn of(view: &ClusterView<'_>) -> Option<Redundancy> {
        let used = || view.stores.iter().filter(|it| view.map.regions.replicas_on(it.id) > 0);
        if used().any(|store| !store.up && store.leadership == Leadership::Settling) {
            return None;
        }
        let takes_writes = |store: &StoreView<'_>| !store.cut_off && !store.record.lost;
        let all_work =
            used().all(|it| takes_writes(it) && it.quarantined.is_empty() && !it.record.incomplete);
        let mut fewest = vec![usize::MAX; view.fits.len()];
        let mut spare_min = usize::MAX;
        for of in &view.regions {
            let works = |id| {
                let store = view.index_of(id).map(|index| &view.stores[index]);
                store.is_some_and(|store| takes_writes(store) && store.works(of.region))
            };
            // The usual case does not read the map, which costs cache misses for each region.
            let spare = match all_work && !of.has_other_roles {
                true => minority(of.voters.len()),
                false => of.region.spare_voters(works).unwrap_or(0),
            };
            spare_min = spare_min.min(spare);
            fewest[of.rule] = fewest[of.rule].min(of.voters.len());
        }
        let in_use = view.fits.iter().zip(fewest).filter(|(_, voters)| *voters < usize::MAX);
        let rules: Vec<_> = in_use.map(|(fit, voters)| RuleUse::of(view, fit, voters)).collect();
        (!rules.is_empty()).then_some(Redundancy { spare_voters: spare_min, rules })
    }
}

impl RuleUse {
    fn of(view: &ClusterView<'_>, fit: &Fit<'_>, voters: usize) -> RuleUse {
        let mut rule = Rule { lowered: None, ..fit.rule.clone() };
        if rule.name.is_empty() {
            let numbered = (2..).map(|number: u32| format!("{PEERS_RULE}-{number}"));
            let mut names = std::iter::once(PEERS_RULE.to_owned()).chain(numbered);
            let is_free = |name: &String| !view.map.policy.rules.contains_key(name);
            rule.name = names.find(is_free).unwrap_or_default();
        }
        // Placement refuses a rule whose explicit isolation is impossible.
        let is_allowed = |count: &usize| {
            fit.best(*count).is_some_and(|cost| rule.isolate.is_empty() || cost.shared[0] == 0)
        };
        let allowed = (1..=VOTERS_MAX).take_while(is_allowed).count();
        let planned = rule.replicas.unwrap_or(voters.max(fit.voters()));
        RuleUse { rule, voters, planned, allowed }
    }
}

/// How many of `voters` can fail.
fn minority(voters: usize) -> usize {
    voters.saturating_sub(1) / 2
}

impl Driver {
    /// As of the last pass; `None` if that could not tell. Of placement's `members`, only those
    /// count that `work`.
    pub fn survival(
        &self,
        members: &[ReplicaDesc],
        work: impl Fn(StoreId) -> bool,
    ) -> Option<Survival> {
        let redundancy = self.redundancy.as_ref().filter(|_| self.violation.is_none())?;
        let uses = || redundancy.rules.iter();
        let voting = members.iter().filter(|member| member.role.votes()).count();
        let most = uses().map(|it| it.allowed.max(it.voters)).fold(voting, usize::min);
        let possible = minority(most);
        let needed = 2 * possible + 1;
        let too_low = uses().filter(|it| it.planned < needed && needed <= it.allowed);
        Some(Survival {
            regions: redundancy.spare_voters,
            placement: spare_voters(members, work).unwrap_or(0),
            replicas: uses().map(|it| it.voters).min()?,
            possible,
            rules: too_low.map(|it| Rule { replicas: Some(needed), ..it.rule.clone() }).collect(),
        })
    }
}
