//! Fault scripts that have a name, each run with several seeds.
//!
//! 1. The cluster starts without faults, every group gets a leader, clients work.
//! 2. The script injects its faults and checks that they had an effect: a leader changed or did
//!    not, messages were lost.
//! 3. Heal, liveness, durability and linearizability are checked as for any other seed (`run.rs`).
//!
//! The seed decides the order of the steps, the nodes and all small delays.

mod api;
mod disks;
mod failover;
mod isolation;
mod list;
mod lost;
mod members;
mod merges;
mod models;
mod older;
mod outages;
mod partitions;
mod placement;
mod priorities;
mod read_quorum;
#[cfg(feature = "mutants")]
mod real;
mod regions;
mod restarts;
mod shapes;
#[cfg(feature = "mutants")]
mod sick;
mod splits;
mod stalls;

use super::clock::{MILLIS, SECONDS};
use super::mq;
use super::net::NetworkConditions;
use super::run::{Report, run, run_world};
use super::swarm::Plan;
use super::world::World;
use flotilla_raftstore::{Config, ReplicaStatus, Role};
use rand::seq::SliceRandom;

pub use list::SCENARIOS;

/// An error says why a scenario did not go as expected.
type ScenarioResult = Result<(), String>;

/// A fault script with a name.
pub struct Scenario {
    /// Its name.
    pub name: &'static str,
    /// What it does, and what result it expects.
    pub about: &'static str,
    plan: fn(u64) -> Plan,
    script: fn(&mut World) -> ScenarioResult,
    /// At its end the cluster recovers without an operator.
    heals: bool,
}

/// The names that [`run_named`] takes, each with what it does.
pub fn names() -> impl Iterator<Item = (&'static str, &'static str)> {
    let twins = (crate::twins::NAME, crate::twins::ABOUT);
    let recovery = (crate::recovery::NAME, crate::recovery::ABOUT);
    let admission = (crate::admission::NAME, crate::admission::ABOUT);
    let services = [(mq::NAME, mq::ABOUT), (mq::OXIA_NAME, mq::OXIA_ABOUT), twins, recovery];
    let scenarios = SCENARIOS.iter().map(|scenario| (scenario.name, scenario.about));
    scenarios.chain(services).chain([
        admission,
        #[cfg(feature = "mutants")]
        (crate::member::NAME, crate::member::ABOUT),
    ])
}

/// Runs a seed of the scenario with this name, or without one the seed's own mix.
///
/// # Panics
/// If it is not among the [`names`].
#[must_use]
pub fn run_named(name: Option<&str>, seed: u64, verbose: bool) -> Report {
    match name {
        None => run(seed, verbose),
        Some(mq::NAME) => mq::run(seed, verbose),
        Some(mq::OXIA_NAME) => mq::run_oxia(seed, verbose),
        Some(crate::twins::NAME) => models::run_twins(seed, verbose),
        Some(crate::recovery::NAME) => models::run_recovery(seed, verbose),
        Some(crate::admission::NAME) => models::run_admission(seed, verbose),
        #[cfg(feature = "mutants")]
        Some(crate::member::NAME) => models::run_member(seed, verbose),
        Some(name) => {
            let scenario = SCENARIOS.iter().find(|scenario| scenario.name == name);
            scenario.expect("a scenario has that name").run(seed, verbose)
        }
    }
}

impl Scenario {
    /// Runs the scenario with a seed. `verbose` prints every event.
    #[must_use]
    pub fn run(&self, seed: u64, verbose: bool) -> Report {
        run_world((self.plan)(seed), verbose, |world| {
            world.start_cluster();
            let gone = world.await_leaders().and_then(|()| world.await_writes());
            let gone = gone.and_then(|()| (self.script)(world));
            if let Err(why) = gone
                && world.violations.is_empty()
            {
                world.violations.push(format!("scenario {}: {why}", self.name));
            }
            if self.heals {
                world.recover();
            }
        })
    }
}

/// A plan without random faults.
fn plan_without_faults(seed: u64) -> Plan {
    Plan {
        groups: 3,
        change_interval: 0,
        only_priorities_change: false,
        graceful_stops: false,
        config: Config::default(),
        faults: Vec::new(),
        network_conditions: NetworkConditions { delay_max: MILLIS, ..NetworkConditions::default() },
        sync_max: 2 * MILLIS,
        apply_max: MILLIS,
        clients: 2,
        think_max: 100 * MILLIS,
        apply_failure_interval: 0,
        snapshot_damage: 0.0,
        snapshot_load_cuts: 0.0,
        read_modes: true,
        clock_interval: 0,
        lease_challenge_interval: 0,
        disk_interval: 0,
        wipe_interval: 0,
        copy_interval: 0,
        shortage_interval: 0,
        damage_interval: 0,
        loss_at: None,
        replace_lost_replicas: false,
        ..Plan::draw(seed)
    }
}

fn five_stores(seed: u64) -> Plan {
    Plan { stores: 5, members: 5, ..plan_without_faults(seed) }
}

fn three_stores(seed: u64) -> Plan {
    Plan { stores: 3, members: 3, ..plan_without_faults(seed) }
}

/// Some of them still come to a leader that was cut off a while ago.
fn many_slow_clients(seed: u64) -> Plan {
    Plan { clients: 32, think_max: 2 * SECONDS, ..older::one_group(seed) }
}

fn expect(holds: bool, what: &str) -> ScenarioResult {
    if holds { Ok(()) } else { Err(what.to_owned()) }
}

impl World {
    /// Lets simulated time pass.
    fn run_for(&mut self, span: u64) -> ScenarioResult {
        self.run_until(self.now + span, |_| false);
        self.violations.first().map_or(Ok(()), |violation| Err(violation.clone()))
    }

    fn await_condition(
        &mut self,
        what: &str,
        within: u64,
        holds: impl Fn(&World) -> bool,
    ) -> ScenarioResult {
        let until = self.now + within;
        while !holds(self) {
            expect(self.now < until, &format!("not within {} s: {what}", within / SECONDS))?;
            self.run_for(20 * MILLIS)?;
        }
        Ok(())
    }

    /// Waits until every group has a leader on one of these nodes.
    fn await_leaders_among(&mut self, nodes: &[usize]) -> ScenarioResult {
        self.await_condition("every group has a leader there", 10 * SECONDS, |world| {
            let led = |region| world.leader_of(region).is_some_and(|node| nodes.contains(&node));
            (0..world.regions.len()).all(led)
        })
    }

    fn await_leaders(&mut self) -> ScenarioResult {
        let all: Vec<usize> = (0..self.nodes.len()).collect();
        self.await_leaders_among(&all)
    }

    /// Waits until clients have made progress in every group.
    fn await_writes(&mut self) -> ScenarioResult {
        let enough = self.counts.get("writes acknowledged") + 20;
        self.await_condition("20 writes are acknowledged", 15 * SECONDS, |world| {
            world.counts.get("writes acknowledged") >= enough
        })
    }

    /// By region: the leader's node and its term.
    fn leaders(&self) -> Vec<(usize, u64)> {
        let leader = |region: usize| {
            let node = self.leader_of(region)?;
            Some((node, self.status_on(node, self.regions[region].group)?.term))
        };
        (0..self.regions.len()).filter_map(leader).collect()
    }

    fn leader(&self, region: usize) -> Result<usize, String> {
        self.leader_of(region).ok_or_else(|| format!("region {region} has no leader"))
    }

    /// All replicas of a node.
    fn replicas(&self, node: usize) -> Vec<ReplicaStatus> {
        let process = self.nodes[node].process.iter();
        process.flat_map(|p| p.shards.iter().flat_map(|slot| slot.shard.statuses())).collect()
    }

    fn leads_any_group(&self, node: usize) -> bool {
        self.replicas(node).iter().any(|replica| replica.role == Role::Leader)
    }

    /// The nodes in random order.
    fn shuffled(&mut self) -> Vec<usize> {
        let mut nodes: Vec<usize> = (0..self.nodes.len()).collect();
        nodes.shuffle(&mut self.rng);
        nodes
    }

    /// A node that leads no group.
    fn follower(&mut self) -> Result<usize, String> {
        let nodes = self.shuffled();
        let found = nodes.into_iter().find(|node| !self.leads_any_group(*node));
        found.ok_or_else(|| "every node leads something".to_owned())
    }

    /// Cuts one direction until [`Self::heal_partition`].
    fn cut_link(&mut self, from: usize, to: usize) {
        let (from, to) = (self.nodes[from].store.0, self.nodes[to].store.0);
        self.net.cut(from, to);
    }

    /// Cuts both directions between any two nodes on different sides.
    fn cut_links_between(&mut self, ones: &[usize], others: &[usize]) {
        for (one, other) in ones.iter().flat_map(|one| others.iter().map(move |o| (*one, *o))) {
            self.cut_link(one, other);
            self.cut_link(other, one);
        }
    }

    fn heal_partition(&mut self) -> ScenarioResult {
        self.net.heal();
        self.await_leaders()?;
        self.await_writes()
    }
}

#[cfg(test)]
#[path = "mod_test.rs"]
mod tests;
