//! How well a set of stores suits the voters of a region under one rule.
//!
//! The stores of a rule are a must. Isolation and the leader's zone are a cost: when a zone is
//! lost, two replicas in one of the others are better than one replica less. Every scheduler rates
//! places by this one cost and never raises it without need, so none undoes the work of another.

use super::view::{StoreState, StoreView};
use crate::regions::REPLICAS;
use crate::state::{ISOLATION_LEVELS, Policy, Rule, Selector, VOTERS_MAX};
use bytes::Bytes;
use std::collections::BTreeMap;

/// For keys without a rule.
static NO_RULE: Rule = Rule {
    name: String::new(),
    prefix: Bytes::new(),
    replicas: None,
    stores: Vec::new(),
    exclusive: false,
    isolate: Vec::new(),
    leaders: Vec::new(),
    lowered: None,
};

/// Lower is better.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Cost {
    /// Pairs of voters that share a zone, a rack in it, a host in that.
    pub shared: [u16; ISOLATION_LEVELS.len()],
    /// No voter is where the leader should be.
    pub no_leader: bool,
}

/// A rule, matched against the stores of a view.
pub(crate) struct Fit<'a> {
    pub rule: &'a Rule,
    /// By store: it may hold a voter.
    pub holds: Vec<bool>,
    /// By store: it should lead.
    pub leads: Vec<bool>,
    /// For each label that tells any stores apart, and each store: a number for its value, or 0.
    levels: Vec<Vec<usize>>,
    /// By number of voters: the lowest cost on ready stores, as far as there are enough.
    best: Vec<Cost>,
}

impl<'a> Fit<'a> {
    /// Of all rules, by length of prefix: the last one that matches a key applies.
    pub fn all(policy: &'a Policy, stores: &[StoreView<'_>]) -> Vec<Fit<'a>> {
        let mut rules: Vec<&Rule> = policy.rules.values().collect();
        if !rules.iter().any(|rule| rule.prefix.is_empty()) {
            rules.push(&NO_RULE);
        }
        rules.sort_by_key(|rule| rule.prefix.len());
        let is_reserved = |store: &StoreView<'_>| {
            rules
                .iter()
                .any(|r| r.exclusive && Selector::all_match(&r.stores, &store.record.labels))
        };
        let reserved: Vec<bool> = stores.iter().map(is_reserved).collect();
        rules.iter().map(|rule| Fit::new(rule, stores, &reserved)).collect()
    }

    fn new(rule: &'a Rule, stores: &[StoreView<'_>], reserved: &[bool]) -> Fit<'a> {
        let matches = |selectors| {
            stores.iter().map(move |s| Selector::all_match(selectors, &s.record.labels))
        };
        let holds = matches(&rule.stores).zip(reserved);
        let levels = match &rule.isolate[..] {
            [] => ISOLATION_LEVELS.iter().filter_map(|label| level(label, stores)).collect(),
            labels => labels.iter().filter_map(|label| level(label, stores)).collect(),
        };
        let mut fit = Fit {
            rule,
            holds: holds.map(|(holds, reserved)| holds && (rule.exclusive || !reserved)).collect(),
            leads: matches(&rule.leaders).collect(),
            levels,
            best: vec![Cost::default()],
        };
        // Zones, racks and hosts nest, so the best place for each next voter gives the best set.
        let mut chosen = Vec::new();
        while chosen.len() < VOTERS_MAX {
            let ready = (0..stores.len()).filter(|s| stores[*s].state == StoreState::Ready);
            let free = ready.filter(|store| fit.holds[*store] && !chosen.contains(store));
            let unlabelled = |store: usize| fit.levels.iter().filter(|l| l[store] == 0).count();
            let cost = fit.cost_with(&chosen);
            let best = free.map(move |store| (cost(store), unlabelled(store), store)).min();
            let Some((cost, _, store)) = best else { break };
            chosen.push(store);
            fit.best.push(cost);
        }
        fit
    }

    /// The number of voters that a region should have at least.
    pub fn voters(&self) -> usize {
        self.rule.replicas.unwrap_or(REPLICAS)
    }

    /// The lowest cost of so many voters; `None`: there are too few ready stores.
    pub fn best(&self, voters: usize) -> Option<Cost> {
        self.best.get(voters).copied()
    }

    pub fn cost(&self, voters: &[usize]) -> Cost {
        let none = Cost { no_leader: true, ..Cost::default() };
        (0..voters.len()).fold(none, |cost, at| self.add(cost, &voters[..at], voters[at]))
    }

    /// The cost of `voters` together with one more store.
    pub fn cost_with(&self, voters: &[usize]) -> impl Fn(usize) -> Cost {
        let cost = self.cost(voters);
        move |store| self.add(cost, voters, store)
    }

    fn add(&self, mut cost: Cost, voters: &[usize], store: usize) -> Cost {
        cost.no_leader &= !self.leads[store];
        for voter in voters {
            for (level, shared) in self.levels.iter().zip(&mut cost.shared) {
                // A store without the label may be anywhere.
                if level[*voter] != level[store] && level[*voter] != 0 && level[store] != 0 {
                    break;
                }
                *shared += 1;
            }
        }
        cost
    }
}

fn level(label: &str, stores: &[StoreView<'_>]) -> Option<Vec<usize>> {
    let mut numbers = BTreeMap::new();
    let values = stores.iter().map(|store| store.record.labels.get(label));
    let numbered =
        values.zip(1..).map(|(value, n)| value.map_or(0, |v| *numbers.entry(v).or_insert(n)));
    let level = numbered.collect();
    (numbers.len() > 1).then_some(level)
}
