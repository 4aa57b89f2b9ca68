//! Log writes and applies that hang.

use super::{ScenarioResult, expect, failover};
use crate::simulator::clock::{MILLIS, SECONDS};
use crate::simulator::swarm::Plan;
use crate::simulator::world::World;

const TRANSFERS: &str = "leaders moved off slow disks";
const HANG: u64 = 2 * SECONDS;
/// The next write, the detection, one heartbeat interval, the transfer, and a tick.
const HAND_OVER: u64 = 1_300 * MILLIS;

/// So many clients write that a hang begins at once.
pub(super) fn plan(seed: u64) -> Plan {
    Plan { clients: 12, ..failover::plan(seed) }
}

/// The log or the apply of one leader hangs, and then those of all stores hang.
pub(super) fn hand_over(world: &mut World) -> ScenarioResult {
    for is_log in [true, false, true] {
        world.run_for(2 * HANG)?;
        let hung = world.leader(0)?;
        let node = &mut world.nodes[hung];
        let until = if is_log { &mut node.log_hangs_until } else { &mut node.apply_hangs_until };
        *until = world.now + HANG;
        world.run_for(HAND_OVER)?;
        expect(!world.leads_any_group(hung), "a stalled store still leads")?;
        expect(world.leaders().len() == world.regions.len(), "a group has no successor")?;
        let waits = world.replicas(hung).iter().any(|replica| replica.waiting_proposals > 0);
        expect(!waits, "writes still wait for the log of a stalled store")?;
    }
    world.run_for(2 * HANG)?;
    let (before, until) = (world.leaders(), world.now + HANG);
    world.nodes.iter_mut().for_each(|node| node.apply_hangs_until = until);
    world.run_for(2 * HANG)?;
    expect(world.leaders() == before, "leaders have moved although all stores were stalled")?;
    let (before, until) = (world.counts.get(TRANSFERS), world.now + HANG);
    world.nodes.iter_mut().for_each(|node| node.log_hangs_until = until);
    world.run_for(2 * HANG)?;
    expect(world.counts.get(TRANSFERS) == before, "a leader was handed to a stalled store")?;
    world.await_writes()
}
