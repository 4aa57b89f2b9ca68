//! The swarm's faults, while regions split, merge and move.

use super::ScenarioResult;
use crate::sim::clock::{MILLIS, SECONDS};
use crate::sim::net::NetworkConditions;
use crate::sim::swarm::{Plan, RegionsPlan, pick};
use crate::sim::world::{Event, World};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

/// The seed's own plan, half as long and with few regions to begin with. No majority is lost.
pub(super) fn plan(seed: u64) -> Plan {
    let rng = &mut SmallRng::seed_from_u64(seed ^ 0x5911_7000);
    let plan = Plan::draw(seed);
    let regions = RegionsPlan {
        order_interval: *pick(rng, &[200 * MILLIS, 600 * MILLIS, 2 * SECONDS]),
        faults_at_steps: *pick(rng, &[0.0, 0.05, 0.2]),
    };
    Plan {
        groups: rng.random_range(1..=2),
        regions: Some(regions),
        fault_duration: plan.fault_duration / 2,
        membership_frozen_at: plan.membership_frozen_at.map(|at| at / 2),
        think_max: plan.think_max.clamp(80 * MILLIS, 300 * MILLIS),
        network_conditions: NetworkConditions::default(),
        loss_at: None,
        ..plan
    }
}

pub(super) fn mix(world: &mut World) -> ScenarioResult {
    world.net.network_conditions = Plan::draw(world.plan.seed).network_conditions;
    world.after(0, Event::Reshape);
    world.inject_faults();
    Ok(())
}
