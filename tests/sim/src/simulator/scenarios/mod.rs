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
mod lost;
mod members;
mod merges;
mod models;
mod older;
mod outages;
mod partitions;
mod placement;
mod priorities;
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

/// All of them.
pub const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "partition",
        about: "one large and one small part: the large one leads and writes, the small one steps down",
        plan: five_stores,
        script: partitions::large_and_small,
        heals: true,
    },
    Scenario {
        name: "bridge",
        about: "two halves joined by one node: the leaders stay, in their terms",
        plan: five_stores,
        script: partitions::bridge,
        heals: true,
    },
    Scenario {
        name: "ring",
        about: "every node reaches another majority: the leaders stay, in their terms",
        plan: five_stores,
        script: partitions::ring,
        heals: true,
    },
    Scenario {
        name: "isolated",
        about: "a node alone keeps its term, so that it disturbs nobody when it is back",
        plan: five_stores,
        script: partitions::isolated,
        heals: true,
    },
    Scenario {
        name: "campaign",
        about: "a follower that does not hear its leader campaigns in vain: the leader goes on",
        plan: five_stores,
        script: partitions::campaign,
        heals: true,
    },
    Scenario {
        name: "deposed",
        about: "a paused leader is replaced, goes on, and hears only a follower: it commits nothing",
        plan: |seed| Plan { clients: 8, clock_interval: SECONDS, ..older::one_group(seed) },
        script: partitions::deposed,
        heals: true,
    },
    Scenario {
        name: "late-answers",
        about: "frames come again seconds later, and leaders are cut off: no old answer confirms a read",
        plan: many_slow_clients,
        script: partitions::late_answers,
        heals: true,
    },
    Scenario {
        name: "overwritten",
        about: "a leader is replaced while its entries wait for a slow disk: its log takes the new ones",
        plan: many_slow_clients,
        script: partitions::overwritten,
        heals: true,
    },
    Scenario {
        name: "restarted-voter",
        about: "a follower restarts just as another one campaigns: nobody is elected within the lease",
        plan: older::one_group,
        script: partitions::restarted_voter,
        heals: true,
    },
    Scenario {
        name: "failover",
        about: "leaders of busy and of hibernating groups are killed or fall silent: a successor leads in time",
        plan: failover::plan,
        script: failover::in_time,
        heals: true,
    },
    Scenario {
        name: "priorities",
        about: "the preferred voter is killed: the next one leads, and priority 0 only as a last resort",
        plan: priorities::plan,
        script: priorities::successors,
        heals: true,
    },
    Scenario {
        name: "stalls",
        about: "a log write or an apply hangs: the store hands its leaders over, unless all stores hang",
        plan: stalls::plan,
        script: stalls::hand_over,
        heals: true,
    },
    #[cfg(feature = "mutants")]
    Scenario {
        name: "sick",
        about: "one disk, machine or link is sick, or none, or all: no call fails, and only a victim is evicted",
        plan: sick::plan,
        script: sick::one_case,
        heals: false,
    },
    Scenario {
        name: "isolation",
        about: "groups are parked or in long turns: the others apply and keep their leaders",
        plan: isolation::plan,
        script: isolation::held_groups,
        heals: true,
    },
    Scenario {
        name: "false-refusals",
        about: "a firewall refuses connections to a leader: one follower cannot depose it, and promises bind",
        plan: failover::one_group_plan,
        script: failover::false_refusals,
        heals: true,
    },
    Scenario {
        name: "members",
        about: "nodes are added and removed at random",
        plan: members::plan,
        script: members::at_random,
        heals: true,
    },
    Scenario {
        name: "joining",
        about: "a replica that joins gets a snapshot and what came behind it, not the whole log",
        plan: members::joining_plan,
        script: members::joining,
        heals: true,
    },
    Scenario {
        name: "stop",
        about: "stores are told to stop, hand over what they lead, end, and start again",
        plan: five_stores,
        script: restarts::stop_and_start,
        heals: true,
    },
    Scenario {
        name: "kill",
        about: "leaders are killed, then all stores at once, and start again",
        plan: five_stores,
        script: restarts::kill_and_start,
        heals: true,
    },
    Scenario {
        name: "replication",
        about: "leaders die in the middle of replication: what was acknowledged stays, the rest is unknown",
        plan: five_stores,
        script: restarts::in_the_middle_of_replication,
        heals: true,
    },
    Scenario {
        name: "full-disk",
        about: "a leader's disk is full, then all disks are: nothing is lost, and they start once there is room",
        plan: three_stores,
        script: disks::full,
        heals: true,
    },
    Scenario {
        name: "nearly-full",
        about: "disks have little room: leaders leave, puts are refused, all else goes on, and puts again with room",
        plan: disks::nearly_full_plan,
        script: disks::nearly_full,
        heals: true,
    },
    Scenario {
        name: "shrunk",
        about: "a store without space for entries gets a snapshot of each group that has shrunk, also through crashes",
        plan: disks::nearly_full_plan,
        script: disks::shrunk,
        heals: true,
    },
    Scenario {
        name: "damaged",
        about: "the state of one replica is damaged: it alone stops, and is rebuilt by itself",
        plan: three_stores,
        script: disks::damaged,
        heals: true,
    },
    Scenario {
        name: "failing-disk",
        about: "a sync of a leader's log or engine fails: its process ends at once and starts again",
        plan: three_stores,
        script: disks::failing,
        heals: true,
    },
    Scenario {
        name: "wiped",
        about: "a store comes back with nothing: it does not vote, and is rebuilt under new ids",
        plan: three_stores,
        script: disks::wiped,
        heals: true,
    },
    Scenario {
        name: "lost-majority",
        about: "what is left goes on by order, and the old majority ends when it is back",
        plan: five_stores,
        script: lost::majority,
        heals: true,
    },
    Scenario {
        name: "lost-stopped",
        about: "the same in the logs of stopped stores",
        plan: five_stores,
        script: lost::majority_of_stopped,
        heals: true,
    },
    Scenario {
        name: "lost-alive",
        about: "stores that are given up lead still: nothing is recovered, and their groups go on",
        plan: three_stores,
        script: lost::majority_that_lives,
        heals: true,
    },
    Scenario {
        name: "older",
        about: "a store comes back older, the one that has everything is away: the others do not go on without it",
        plan: three_stores,
        script: older::confirmed,
        heals: true,
    },
    Scenario {
        name: "same-run-copy",
        about: "a store returns to a copy from its last run: placement knows a later end of its log",
        plan: older::one_group,
        script: older::same_run,
        heals: true,
    },
    Scenario {
        name: "older-noticed",
        about: "only its leader notices that a store came back older: it stays out through restarts",
        plan: older::one_group,
        script: older::noticed,
        heals: true,
    },
    Scenario {
        name: "older-parted",
        about: "nobody notices, and two go on: who has what they lack is kept, and nobody leads",
        plan: older::one_group,
        script: older::diverged,
        heals: false,
    },
    Scenario {
        name: "split-crash",
        about: "all stores die at once at each stage of a split: starts replay it, and the child keeps vote and log",
        plan: splits::unsynced_plan,
        script: splits::crashes,
        heals: true,
    },
    Scenario {
        name: "split-late",
        about: "a follower applies a split when its replica of the child was already created, removed or added again",
        plan: shapes::plan,
        script: splits::late,
        heals: true,
    },
    Scenario {
        name: "split-election",
        about: "a child needs the vote of a store that has missed the split, and elects a leader as fast as its parent",
        plan: shapes::plan,
        script: splits::missed_election,
        heals: true,
    },
    Scenario {
        name: "split-commit",
        about: "the only store that knows that a split is committed dies: the child's snapshot proves it to the parent",
        plan: merges::short_log_plan,
        script: splits::unknown_commit,
        heals: true,
    },
    Scenario {
        name: "split-held",
        about: "a follower holds a split without knowing its commit: it applies the split before a snapshot or its removal",
        plan: splits::held_plan,
        script: splits::held,
        heals: true,
    },
    Scenario {
        name: "split-moved",
        about: "as split-commit, but the child has moved away: the store that refuses the parent's snapshot proves the split",
        plan: splits::moved_child_plan,
        script: splits::unknown_commit,
        heals: true,
    },
    Scenario {
        name: "minority-down",
        about: "after faults amid splits, merges and moves, one store stays down: every region serves",
        plan: outages::minority_plan,
        script: outages::minority,
        heals: true,
    },
    Scenario {
        name: "stranded",
        about: "an empty replica misses its removal, and all members that it knows are gone: it ends",
        plan: outages::stranded_plan,
        script: outages::stranded,
        heals: true,
    },
    Scenario {
        name: "late-invitation",
        about: "the invitation of a learner arrives again after its removal: the learner does not come back",
        plan: members::joining_plan,
        script: members::late_invitation,
        heals: true,
    },
    Scenario {
        name: "split-replayed",
        about: "all who have a child have it from a replay at their start: they invite the voter that lags",
        plan: splits::unsynced_plan,
        script: splits::replayed,
        heals: true,
    },
    Scenario {
        name: "split-unsynced",
        about: "a follower needs a snapshot of a child whose split is not durable yet: it syncs at once",
        plan: splits::unsynced_short_log_plan,
        script: splits::unsynced_snapshot,
        heals: true,
    },
    Scenario {
        name: "split-removed",
        about: "a parent is removed from a store that dies before the split is durable: its log is still there",
        plan: splits::unsynced_plan,
        script: splits::parent_removed,
        heals: true,
    },
    Scenario {
        name: "split-writes",
        about: "writes that were accepted before a split and stand behind it in the log go to the child",
        plan: shapes::plan,
        script: splits::writes,
        heals: true,
    },
    Scenario {
        name: "split-snapshot",
        about: "a snapshot from before a split meets the child on its store: it is not installed",
        plan: splits::spare_store_plan,
        script: splits::old_snapshot,
        heals: true,
    },
    Scenario {
        name: "merge-crash",
        about: "the power is cut at each step of a merge: it is finished or rolled back",
        plan: shapes::plan,
        script: merges::crashes,
        heals: true,
    },
    Scenario {
        name: "merge-again",
        about: "a merge is rolled back twice and then done: commands of the earlier attempts do nothing",
        plan: shapes::plan,
        script: merges::repeated,
        heals: true,
    },
    Scenario {
        name: "merge-missed",
        about: "a voter of a merged region comes back: its group does not, and a snapshot takes its place",
        plan: merges::short_log_plan,
        script: merges::missed,
        heals: true,
    },
    Scenario {
        name: "merge-without-left",
        about: "a store has the frozen region and not yet its neighbour: the merge is not sealed",
        plan: merges::short_log_plan,
        script: merges::without_left,
        heals: true,
    },
    Scenario {
        name: "merge-early-sync",
        about: "a sync makes a freeze durable, but reports an older index: the store syncs again at once",
        plan: splits::unsynced_plan,
        script: merges::early_sync,
        heals: true,
    },
    Scenario {
        name: "merge-damaged",
        about: "a frozen replica is damaged beside the left leader: the merge is rolled back, the replica rebuilt",
        plan: shapes::plan,
        script: merges::damaged,
        heals: true,
    },
    Scenario {
        name: "merge-apart",
        about: "a region is frozen for a neighbour that has moved away: it is thawed",
        plan: shapes::plan,
        script: merges::apart,
        heals: true,
    },
    Scenario {
        name: "regions",
        about: "the seed's mix of faults, while regions split, merge and move: at random, or by placement",
        plan: regions::plan,
        script: regions::mix,
        heals: true,
    },
    Scenario {
        name: "placement",
        about: "the same under placement with its own Raft group, on machines of its own, and with key groups",
        plan: placement::plan,
        script: placement::separate,
        heals: true,
    },
    Scenario {
        name: "peers",
        about: "the same with placement's members in the processes of stores, as with --peers",
        plan: placement::plan,
        script: placement::peers,
        heals: true,
    },
    Scenario {
        name: "rollbacks",
        about: "the same in both deployments, while whole machines are rolled back, moved or wiped",
        plan: placement::rollbacks_plan,
        script: placement::rollbacks,
        heals: true,
    },
    Scenario {
        name: "restored-peer",
        about: "one peer is restored from a copy while the others only restart: it does not vote, and is rebuilt",
        plan: placement::calm_plan,
        script: placement::restored_peer,
        heals: true,
    },
    Scenario {
        name: "whole-restore",
        about: "all machines are restored from copies: they wait until all are present, and then continue",
        plan: placement::calm_plan,
        script: placement::whole_restore,
        heals: true,
    },
    Scenario {
        name: "api",
        about: "the faults of `regions`, with transactions, sessions, exactly-once increments and watches",
        plan: api::mix_plan,
        script: api::mix,
        heals: true,
    },
    #[cfg(feature = "mutants")]
    Scenario {
        name: "client-writes",
        about: "the Rust client's puts, increments and watches, under the faults of `regions`: each outcome is true",
        plan: api::mix_plan,
        script: real::writes,
        heals: true,
    },
    #[cfg(feature = "mutants")]
    Scenario {
        name: "client-locks",
        about: "the Rust client's locks and sessions, under the faults of `regions`: one holder at a time",
        plan: api::mix_plan,
        script: real::locks,
        heals: true,
    },
    #[cfg(feature = "mutants")]
    Scenario {
        name: "client-cuts",
        about: "the holders of a lock are cut off in turn: none trusts its lock after the lease",
        plan: api::mix_plan,
        script: real::cut_holders,
        heals: true,
    },
    #[cfg(feature = "mutants")]
    Scenario {
        name: "overload",
        about: "real clients send more than admission lets pass: no put fails, and no permit remains",
        plan: merges::short_log_plan,
        script: super::real::overload::run,
        heals: true,
    },
    #[cfg(feature = "mutants")]
    Scenario {
        name: "backups",
        about: "backups beside writes, under the faults of `regions`: each is the state of one moment",
        plan: api::mix_plan,
        script: real::backups,
        heals: true,
    },
    #[cfg(feature = "mutants")]
    Scenario {
        name: "backup-barrier",
        about: "the steps of a backup reach three leaders at different times: it still has one moment",
        plan: merges::short_log_plan,
        script: real::backup_barrier,
        heals: true,
    },
    #[cfg(feature = "mutants")]
    Scenario {
        name: "healthy-replicas",
        about: "replicas are compared under the faults of `regions`: there is no false alarm",
        plan: api::mix_plan,
        script: real::healthy_replicas,
        heals: true,
    },
    #[cfg(feature = "mutants")]
    Scenario {
        name: "altered-replica",
        about: "a replica with a wrong record is rebuilt, but only on the verdict of a majority",
        plan: older::one_group,
        script: real::altered_replica,
        heals: true,
    },
    Scenario {
        name: "api-stamps",
        about: "plain puts lose their answers or come late, under the faults of `regions`: each verdict is true",
        plan: api::mix_plan,
        script: api::stamps,
        heals: true,
    },
    Scenario {
        name: "api-reshapes",
        about: "sessions, remembered results and watches go through a split, a snapshot and a merge",
        plan: api::calm_plan,
        script: api::reshapes,
        heals: true,
    },
    Scenario {
        name: "api-restores",
        about: "all stores start as restored ones, twice: revisions and tickets jump, and old watch tokens are refused",
        plan: api::calm_plan,
        script: api::restores,
        heals: true,
    },
    Scenario {
        name: "api-terms",
        about: "a leader comes back in a later term: the expiries that it proposed before do nothing",
        plan: api::calm_plan,
        script: api::terms,
        heals: true,
    },
    Scenario {
        name: "live-sessions",
        about: "leaders pause, die and change, clocks jump: no live client loses its session, a dead one does on time",
        plan: api::calm_plan,
        script: api::live_sessions,
        heals: true,
    },
    Scenario {
        name: "api-lifetimes",
        about: "TTLs and abandoned sessions end on time while their region is split, handed over and merged",
        plan: api::calm_plan,
        script: api::lifetimes,
        heals: true,
    },
    Scenario {
        name: "api-ttl-crashes",
        about: "TTLs end on time although every leader crashes before they are over",
        plan: api::calm_plan,
        script: api::ttl_crashes,
        heals: true,
    },
];

/// The names that [`run_named`] takes, each with what it does.
pub fn names() -> impl Iterator<Item = (&'static str, &'static str)> {
    let twins = (crate::twins::NAME, crate::twins::ABOUT);
    let recovery = (crate::recovery::NAME, crate::recovery::ABOUT);
    let admission = (crate::admission::NAME, crate::admission::ABOUT);
    let services = [(mq::NAME, mq::ABOUT), (mq::OXIA_NAME, mq::OXIA_ABOUT), twins, recovery];
    SCENARIOS
        .iter()
        .map(|scenario| (scenario.name, scenario.about))
        .chain(services)
        .chain([admission])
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
