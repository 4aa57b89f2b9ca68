//! Stores that restart from an older copy of their folder.

use super::{ScenarioResult, expect, three_stores};
use crate::simulator::clock::{MILLIS, SECONDS};
use crate::simulator::swarm::Plan;
use crate::simulator::world::World;
use flotilla_raftstore::{ReplicaStatus, Role};

/// How long stopped stores stay down, unless they are started earlier.
const AWAY: u64 = 100 * SECONDS;

/// One group, so that a single store is the leader of everything.
pub(super) fn one_group(seed: u64) -> Plan {
    Plan { groups: 1, ..three_stores(seed) }
}

/// Three nodes by their data: one with all acknowledged writes; one that lacks the latest, since it
/// was stopped; and one with all of them and an older copy of its folder.
struct Stores {
    up_to_date: usize,
    lagging: usize,
    copied: usize,
}

impl World {
    /// Stops a node until [`Self::switch_on`].
    fn switch_off(&mut self, node: usize) {
        self.crash(node, false, AWAY);
        self.nodes[node].down_until = self.now + AWAY;
    }

    fn switch_on(&mut self, node: usize) {
        self.nodes[node].down_until = self.now;
        self.start(node);
    }

    fn status_of(&self, node: usize) -> Option<ReplicaStatus> {
        self.status_on(node, self.regions[0].group)
    }

    /// Copies the folder of a store and restarts it, then stops another store; clients write after
    /// both steps.
    fn prepare_stale_copy(&mut self) -> Result<Stores, String> {
        let mut nodes = self.shuffled();
        nodes.sort_by_key(|node| self.leads_any_group(*node));
        let [copied, lagging, up_to_date] = nodes[..] else {
            return Err("three stores".to_owned());
        };
        self.copy_folder(copied);
        self.crash(copied, false, 200 * MILLIS);
        self.await_condition("it runs again", SECONDS, |w| w.nodes[copied].process.is_some())?;
        self.await_leaders()?;
        self.await_writes()?;
        self.switch_off(lagging);
        self.await_leaders_among(&[up_to_date, copied])?;
        self.await_writes()?;
        Ok(Stores { up_to_date, lagging, copied })
    }
}

/// The copy replaces the folder, and the only other store with all writes stops. The remaining two
/// would be a quorum, and must not act as one.
pub(super) fn confirmed(world: &mut World) -> ScenarioResult {
    let Stores { up_to_date, lagging, copied } = world.prepare_stale_copy()?;
    world.switch_off(copied);
    world.restore_copy(copied);
    world.switch_off(up_to_date);
    world.switch_on(lagging);
    world.switch_on(copied);
    for _ in 0..2 {
        world.run_for(6 * SECONDS)?;
        let led = [lagging, copied].iter().any(|node| world.leads_any_group(*node));
        expect(!led, "a quorum with the older copy")?;
        // A restart must not clear the mark.
        world.crash(copied, false, SECONDS);
    }
    world.switch_on(up_to_date);
    world.await_leaders_among(&[up_to_date, lagging])?;
    world.await_writes()?;
    world.await_condition("its replicas are replaced", 60 * SECONDS, |world| {
        world.nodes[copied].damaged.is_empty()
    })?;
    world.await_writes()
}

/// The copy knows the store's last start. Only the end of its log reveals it.
pub(super) fn same_run(world: &mut World) -> ScenarioResult {
    let copied = world.shuffled()[0];
    world.copy_folder(copied);
    world.await_writes()?;
    world.run_for(SECONDS)?;
    world.crash(copied, true, SECONDS);
    world.restore_copy(copied);
    world.await_condition("its replica is replaced", 60 * SECONDS, |world| {
        world.nodes[copied].damaged.is_empty()
    })
}

/// Only the leader can detect the copy: it knows of later entries that the store has acknowledged.
pub(super) fn noticed(world: &mut World) -> ScenarioResult {
    let Stores { up_to_date, lagging, copied } = world.prepare_stale_copy()?;
    expect(world.leader(0)? == up_to_date, "the copy leads")?;
    world.crash(copied, true, 100 * MILLIS);
    world.restore_copy_unnoticed(copied);
    let group = world.regions[0].group;
    world.run_until(world.now + SECONDS, |world| world.nodes[copied].process.is_some());
    // Its state machine will be notified.
    world.nodes[copied].process.iter().for_each(|process| process.recording.damage(group));
    world.await_condition("its leader knows better", 5 * SECONDS, |world| {
        world.status_of(copied).is_some_and(|status| status.role == Role::Quarantined)
    })?;
    world.run_for(500 * MILLIS)?;
    world.switch_off(up_to_date);
    world.crash(copied, true, 100 * MILLIS);
    world.switch_on(lagging);
    world.run_for(8 * SECONDS)?;
    let led = [lagging, copied].iter().any(|node| world.leads_any_group(*node));
    expect(!led, "a quorum with one that was found to have forgotten")?;
    world.switch_on(up_to_date);
    world.await_leaders()?;
    world.await_writes()
}

/// Nothing reveals the copy: two stores continue without writes that the third one has. When that
/// one restarts it keeps its data, and the group stops until the operator decides.
pub(super) fn diverged(world: &mut World) -> ScenarioResult {
    let Stores { up_to_date, lagging, copied } = world.prepare_stale_copy()?;
    // After a kill a store knows as committed what its state machine has synced.
    let group = world.regions[0].group;
    let known = world.nodes[lagging].log.with_group(group, |log| log.last().index).unwrap_or(0);
    world.await_condition("a sync of what the others lack", 30 * SECONDS, |world| {
        world.status_of(up_to_date).is_some_and(|status| status.durable_applied > known)
    })?;
    world.switch_off(copied);
    world.restore_copy_unnoticed(copied);
    world.switch_off(up_to_date);
    // A heartbeat that is still under way would reveal the copy.
    world.run_for(100 * MILLIS)?;
    world.switch_on(lagging);
    world.switch_on(copied);
    expect(world.violations.is_empty(), "a start failed")?;
    world.diverged = true;
    world.await_leaders_among(&[lagging, copied])?;
    (0..4).try_for_each(|_| world.await_writes())?;
    let had =
        world.nodes[up_to_date].log.with_group(group, Clone::clone).ok_or("it has nothing")?;
    world.switch_on(up_to_date);
    let out = |world: &World, node: usize| {
        world.status_of(node).filter(|status| status.role == Role::Quarantined)
    };
    // Either side may detect it first.
    world.await_condition("somebody finds out", 10 * SECONDS, |world| {
        (0..3).any(|node| out(world, node).is_some())
    })?;
    world.run_for(40 * SECONDS)?;
    let has =
        world.nodes[up_to_date].log.with_group(group, Clone::clone).ok_or("it has nothing now")?;
    let replica = has.record.as_ref().map(|record| (record.replica, record.removed));
    expect(replica == had.record.as_ref().map(|r| (r.replica, false)), "it was destroyed")?;
    expect(has.last() == had.last(), "its log is another one")?;
    for status in (0..3).filter_map(|node| out(world, node)) {
        let why = status.damage.unwrap_or_default();
        expect(why.starts_with("conflict: "), &why)?;
    }
    expect(!(0..3).any(|node| world.leads_any_group(node)), "somebody leads")
}
