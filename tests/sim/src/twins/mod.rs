//! Shows that a RocketMQ broker is never worse off with Flotilla than without it.
//!
//! 1. `plan` draws the [`events`] of a seed.
//! 2. They run on two twins. `set`, `broker` and `store` model RocketMQ. `followed` adds a `gate`, which reads
//!    the broker through `wire`, and decides with the product's code.
//! 3. `checks` and `ledger` compare the twins.
//!
//! The end-to-end tests `rocketmq_twins` run steps 1 and 3 on real brokers.

mod broker;
mod checks;
pub mod events;
mod followed;
mod gate;
mod ledger;
mod plan;
mod real_seeds;
mod set;
mod store;
mod wire;

pub use checks::check;
pub use plan::{Plan, Step};
pub use real_seeds::REAL_SEEDS;
pub use set::BrokerSet;

use flotilla_mq::repair;
use followed::Followed;

/// The name of the scenario in `sim`.
pub const NAME: &str = "twins";
/// What it does.
pub const ABOUT: &str = "a RocketMQ broker has the same faults with and without Flotilla";

/// One seed on the two models.
pub struct Run {
    pub plan: Plan,
    /// What the gate has decided before each event.
    pub decisions: Vec<Vec<repair::Step>>,
    pub violation: Option<String>,
    /// Without and with Flotilla.
    steps: [Vec<Step>; 2],
}

impl Run {
    /// `seed` decides when the gate runs further rounds.
    #[must_use]
    pub fn new(plan: Plan, seed: u64) -> Run {
        let mut followed = Followed::new(plan.setup, seed);
        let steps = [plan.run(&mut BrokerSet::new(plan.setup)), plan.run(&mut followed)];
        let violation = check(&plan, &steps[0], &steps[1]).err();
        Run { plan, decisions: followed.decisions, violation, steps }
    }

    /// A line for each event and for each decision.
    #[must_use]
    pub fn describe(&self) -> Vec<String> {
        let mut lines = vec![format!("{:?}", self.plan.setup)];
        for (at, event) in self.plan.events.iter().enumerate() {
            for repair::Step { record, action, reason, value } in &self.decisions[at] {
                let show =
                    |it| repair::number(it).map_or_else(|| repair::text(it), |n| n.to_string());
                let [stored, actual, value] = [&record.stored, &record.actual, value].map(show);
                let name = record.parts.join("/");
                lines.push(format!(
                    "    {action:?} {name}={value} ({reason:?}): stored {stored}, actual {actual}"
                ));
            }
            let outcomes = match self.steps.each_ref().map(|it| &it[at].outcome) {
                [_, events::Outcome::Done] => String::new(),
                [without, with] if without == with => format!(": {with:?}"),
                [without, with] => format!(": {with:?}, without Flotilla {without:?}"),
            };
            lines.push(format!("{at} {event:?}{outcomes}"));
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_broker_is_worse_off_with_flotilla() {
        for seed in 1..=2_000 {
            let run = Run::new(Plan::draw(seed), seed);
            assert_eq!(run.violation, None, "seed {seed}:\n{}", run.describe().join("\n"));
        }
    }
}
