//! What placement's leader keeps in memory during one term. The next leader has none of it.

use super::checks;
use crate::simulator::clock::{MILLIS, SECONDS};
use crate::simulator::counts::Counts;
use crate::simulator::trace::Trace;
use flotilla_placement::driver::{Driver, OperatorState, stale_replicas};
use flotilla_placement::observe::{Freshness, Timing};
use flotilla_placement::pb::{HeartbeatRequest, HeartbeatResponse};
use flotilla_placement::state::{ClusterMap, Command, Scheduler};
use flotilla_raftstore::Nanos;
use std::collections::BTreeMap;

pub(super) const PASS_INTERVAL: u64 = 250 * MILLIS;
const TIMING: Timing = Timing {
    down_after: 1_500 * MILLIS,
    replace_after: 4 * SECONDS,
    disconnected_after: 800 * MILLIS,
    settle: 500 * MILLIS,
    order_timeout: 2 * SECONDS,
    cooldown: 2 * SECONDS,
};

/// The product's driver, and what the checks remember of it.
pub(super) struct Leader {
    pub(super) term: u64,
    pub(super) driver: Driver,
    /// The terms of the regions' leaders, as this driver has named them.
    terms: BTreeMap<u64, u64>,
}

impl Leader {
    pub(super) fn new(term: u64, now: Nanos) -> Leader {
        let mut driver = Driver::new(TIMING, now);
        driver.set_term(term);
        Leader { term, driver, terms: BTreeMap::new() }
    }

    /// The commands that must be applied before the heartbeat is answered.
    pub(super) fn changes(
        &mut self,
        map: &ClusterMap,
        request: &HeartbeatRequest,
        now: Nanos,
        counts: &mut Counts,
    ) -> Vec<Command> {
        let stale = self.driver.observed.freshness(request) == Freshness::Stale;
        counts.add_many("stale heartbeats", u64::from(stale));
        self.driver.changes(map, request, now)
    }

    /// Answers a heartbeat. Also returns the result of checking the answer.
    pub(super) fn answer(
        &mut self,
        map: &ClusterMap,
        request: &HeartbeatRequest,
        now: Nanos,
    ) -> (HeartbeatResponse, Result<(), String>) {
        let mut response = self.driver.heartbeat(map, request, now);
        stale_replicas::add_to(&mut response, request, &self.driver, map, now);
        let verdict = checks::answered(&self.driver, &mut self.terms, (request, &response), now);
        // It may forget the term of a region that its map does not have.
        self.terms.retain(|region, _| map.regions.get(*region).is_some());
        (response, verdict)
    }

    /// Runs the schedulers once, and counts the operators that have ended.
    pub(super) fn pass(
        &mut self,
        map: &ClusterMap,
        now: Nanos,
        counts: &mut Counts,
        trace: &Trace,
    ) -> Vec<Command> {
        let commands = self.driver.tick(map, now);
        assert_eq!(self.driver.violation(), None);
        for operator in self.driver.operators().filter(|operator| operator.ended == Some(now)) {
            trace.print_details(|| format!("placement: {operator:?}"));
            counts.add(match (operator.state, operator.scheduler) {
                (OperatorState::Cancelled, _) => "operators cancelled",
                (OperatorState::TimedOut, _) => "operators timed out",
                (_, None) => "operators done: by hand",
                (_, Some(Scheduler::Repair)) => "operators done: repair",
                (_, Some(Scheduler::Drain)) => "operators done: drain",
                (_, Some(Scheduler::Split | Scheduler::LoadSplit)) => "operators done: split",
                (_, Some(Scheduler::Merge)) => "operators done: merge",
                (_, Some(Scheduler::KeyGroups)) => "operators done: key groups",
                (_, Some(_)) => "operators done: balance",
            });
        }
        commands
    }
}
