//! What operators have told the schedulers: which of them run, their limits, rules and key groups.

use super::{Declaration, KeyGroups, Rule, is_default};
use crate::keys;
use crate::regions::REPLICAS;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

/// Every pass of the schedulers matches each rule against each store.
const RULES_MAX: usize = 256;

/// An enum whose variants have a name, for commands and the log, and a sentence for operators.
macro_rules! named {
    ($(#[$doc:meta])* $kind:ident, $noun:literal { $($variant:ident $name:literal $about:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub enum $kind {
            $(#[doc = $about] #[serde(rename = $name)] $variant,)*
        }

        impl $kind {
            /// All of them.
            pub const ALL: [$kind; [$($name),*].len()] = [$($kind::$variant),*];

            /// Its name in commands.
            #[must_use]
            pub fn name(self) -> &'static str {
                [$($name),*][self as usize]
            }

            /// What it does.
            #[must_use]
            pub fn about(self) -> &'static str {
                [$($about),*][self as usize]
            }
        }

        impl FromStr for $kind {
            type Err = String;

            fn from_str(name: &str) -> Result<Self, String> {
                let found = Self::ALL.into_iter().find(|one| one.name() == name);
                let names = [$($name),*].join(", ");
                found.ok_or_else(|| format!("there is no {} {name:?}: choose from {names}", $noun))
            }
        }
    };
}

named! {
    /// A scheduler. In a pass they run in this order, and a region goes to the first that wants it.
    Scheduler, "scheduler" {
        Repair "repair" "replaces lost replicas, and restores their number",
        Drain "drain" "moves leaders, then replicas, off draining stores",
        SlowStores "slow-stores" "moves leaders off stores that are slow, sick, full or unreachable",
        Rules "rules" "splits regions at the prefixes of rules, and moves replicas to their stores",
        KeyGroups "key-groups" "merges the regions that a key group spans",
        Isolation "isolation" "spreads the replicas of a region over zones, racks and hosts",
        LeaderZones "leader-zones" "moves leaders to the stores that their rule prefers",
        Split "split" "splits regions with too many bytes or keys",
        LoadSplit "load-split" "splits regions that are too busy to be balanced",
        Merge "merge" "merges small, cold neighbours that a scheduler has split",
        HotRegions "hot-regions" "moves the leaders of busy regions off overloaded stores",
        Replicas "replicas" "balances replicas by size against capacity",
        Leaders "leaders" "balances leaders by count",
    }
}

named! {
    /// A threshold of the schedulers.
    Limit, "limit" {
        SplitBytes "split-bytes" "a region with more bytes is split",
        SplitKeys "split-keys" "a region with more keys is split",
        SplitLoad "split-load" "requests a second from which a region may be split by load",
        MergeBytes "merge-bytes" "neighbours with more bytes together are not merged",
        MergeKeys "merge-keys" "neighbours with more keys together are not merged",
        MergeAfterMs "merge-after-ms" "no merge for so long after a region was split, merged or hot",
        HotLoad "hot-load" "requests a second that make a region hot, until it has under half",
        HotAfterMs "hot-after-ms" "load must last so long before it splits or moves a region",
        StoreMoves "store-moves" "replicas that a store receives at once, or gives up for balance",
        ManualHoldMs "manual-hold-ms" "balancing does not undo a manual move for so long",
    }
}

impl Limit {
    /// Its value until an operator sets one.
    #[must_use]
    pub fn default_value(self) -> u64 {
        match self {
            Limit::SplitBytes => 256 << 20,
            Limit::SplitKeys => 2_560_000,
            Limit::SplitLoad => 5_000,
            Limit::MergeBytes => 64 << 20,
            Limit::MergeKeys => 640_000,
            Limit::MergeAfterMs | Limit::ManualHoldMs => 600_000,
            Limit::HotLoad => 1_000,
            Limit::HotAfterMs => 10_000,
            Limit::StoreMoves => 4,
        }
    }

    /// The error says which values it can have.
    pub fn check(self, value: u64) -> Result<(), String> {
        const YEAR_MS: u64 = 365 * 86_400_000;
        let (least, most) = match self {
            Limit::MergeAfterMs | Limit::HotAfterMs | Limit::ManualHoldMs => (0, YEAR_MS),
            Limit::StoreMoves => (1, 1_000),
            _ => (1, 1 << 50),
        };
        if (least..=most).contains(&value) {
            return Ok(());
        }
        Err(format!("{} = {value}: must be {least} to {most}", self.name()))
    }
}

/// What differs from the defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Policy {
    /// By name. No two have the same prefix.
    pub rules: BTreeMap<String, Rule>,
    /// Rules that were removed or replaced, while regions may still have their additional voters.
    /// Voters that no rule has asked for are an operator's, and stay.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub retired: Vec<Rule>,
    /// No border of a rule cuts one.
    #[serde(default, skip_serializing_if = "is_default")]
    pub key_groups: KeyGroups,
    off: BTreeSet<Scheduler>,
    limits: BTreeMap<Limit, u64>,
}

impl Policy {
    /// Whether `scheduler` runs.
    #[must_use]
    pub fn is_on(&self, scheduler: Scheduler) -> bool {
        !self.off.contains(&scheduler)
    }

    /// The value of `limit`.
    #[must_use]
    pub fn limit(&self, limit: Limit) -> u64 {
        self.limits.get(&limit).copied().unwrap_or(limit.default_value())
    }

    /// The value of a limit in milliseconds, as nanoseconds.
    pub(crate) fn nanos(&self, limit: Limit) -> u64 {
        self.limit(limit) * 1_000_000
    }

    /// A rule whose range begins or ends at `key`.
    pub(crate) fn rule_with_border(&self, key: &[u8]) -> Option<&Rule> {
        self.rules.values().find(|rule| rule.borders().any(|border| border == key))
    }

    pub(super) fn switch(&mut self, scheduler: Scheduler, on: bool) {
        self.off.remove(&scheduler);
        self.off.extend((!on).then_some(scheduler));
    }

    pub(super) fn set_limit(&mut self, limit: Limit, value: Option<u64>) -> Result<(), String> {
        value.map_or(Ok(()), |value| limit.check(value))?;
        self.limits.remove(&limit);
        self.limits.extend(value.map(|value| (limit, value)));
        Ok(())
    }

    pub(super) fn set_key_group(&mut self, declaration: Declaration) -> Result<(), String> {
        for Rule { name, prefix, .. } in self.rules.values() {
            if let Some(group) = declaration.cut_by(prefix) {
                return Err(format!("rule {name} cuts {group}: change or remove the rule first"));
            }
        }
        self.key_groups.set(declaration)
    }

    pub(super) fn retire(&mut self, rule: Rule) {
        if rule.replicas > Some(REPLICAS) && !self.retired.contains(&rule) {
            self.retired.insert(0, rule);
            self.retired.truncate(RULES_MAX);
        }
    }

    pub(super) fn raise_rule(&mut self, expected: &Rule, replicas: usize) {
        if let Some(rule) = self.rules.get_mut(&expected.name).filter(|rule| **rule == *expected) {
            rule.replicas = Some(replicas);
            rule.lowered = rule.lowered.filter(|lowered| replicas < lowered.from);
        }
    }

    /// Returns the rule that it replaces.
    pub(super) fn set_rule(&mut self, rule: Rule) -> Result<Option<Rule>, String> {
        rule.check()?;
        if let Some(group) = self.key_groups.cut_by(&rule.prefix) {
            return Err(format!(
                "the rule would cut {group}: give it that prefix, or remove the key group"
            ));
        }
        let others = || self.rules.values().filter(|other| other.name != rule.name);
        if let Some(Rule { name, .. }) = others().find(|other| other.prefix == rule.prefix) {
            let prefix = keys::display(&rule.prefix);
            return Err(format!(
                "rule {name} has the prefix '{prefix}': change or remove that one"
            ));
        }
        if others().count() >= RULES_MAX {
            return Err(format!("there are {RULES_MAX} rules, which is the limit: remove one"));
        }
        Ok(self.rules.insert(rule.name.clone(), rule))
    }
}
