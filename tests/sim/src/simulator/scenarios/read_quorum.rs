//! What a read costs when it asks the smallest quorum.

use super::{ScenarioResult, expect, failover};
use crate::simulator::clock::{MICROS, MILLIS, SECONDS};
use crate::simulator::net::{DataLane, NetworkConditions};
use crate::simulator::swarm::Plan;
use crate::simulator::world::World;
use flotilla_raftstore::message::ShardMessage;
use flotilla_raftstore::{Answer, OnceCompletion, ReadMode, Request};
use std::sync::mpsc;

const READS: u64 = 100;
/// One round trip, and the rounds on its way.
const UNDELAYED: u64 = 1_500 * MICROS;
/// The wait for the chosen followers, the next look at the alarm, and a round trip.
const DELAYED: u64 = 12 * MILLIS;
/// A question takes about 2.5 ms on such a link, which is less than the wait for the chosen followers.
const SLOW_BYTES_PER_SECOND: u64 = 28_000;

/// One Raft group on three or five stores.
pub(super) fn plan(seed: u64) -> Plan {
    let network_conditions = NetworkConditions { delay_max: 100 * MICROS, ..Default::default() };
    Plan { groups: 1, network_conditions, ..failover::plan(seed) }
}

/// Each follower in turn becomes slow, and then each falls silent. At last all are silent, as in
/// <https://github.com/deventlab/d-engine/issues/381>.
pub(super) fn sick_followers(world: &mut World) -> ScenarioResult {
    world.clients.closed = true;
    world.run_for(SECONDS)?;
    let leader = world.leader(0)?;
    let followers: Vec<usize> = (0..world.nodes.len()).filter(|node| *node != leader).collect();

    let before = world.counts.get("frames sent");
    expect(count_delayed_reads(world, leader)? == 0, "a read has waited for a healthy follower")?;
    // A question and an answer for half of the followers. The rest is for periodic heartbeats.
    let frames_max = READS * followers.len() as u64 * 3 / 2;
    expect(world.counts.get("frames sent") - before < frames_max, "reads ask all followers")?;

    for follower in &followers {
        let link = (world.nodes[leader].store.0, world.nodes[*follower].store.0);
        world.net.data_lanes.insert(link, DataLane::new(SLOW_BYTES_PER_SECOND));
        expect(count_delayed_reads(world, leader)? <= 1, "a slow follower is asked first again")?;
        world.net.heal();
    }
    for follower in &followers {
        world.cut_link(*follower, leader);
        expect(count_delayed_reads(world, leader)? <= 1, "a silent follower is asked first again")?;
        world.net.heal();
    }
    followers.iter().for_each(|follower| world.cut_link(*follower, leader));
    expect(time_of_read(world, leader)?.is_none(), "a read is served without a quorum")?;
    world.net.heal();
    failover::resume_clients(world);
    world.await_writes()
}

fn count_delayed_reads(world: &mut World, leader: usize) -> Result<u64, String> {
    let mut delayed = 0;
    for _ in 0..READS {
        let time =
            time_of_read(world, leader)?.ok_or("a read waits although a quorum could answer")?;
        delayed += u64::from(time > UNDELAYED);
    }
    Ok(delayed)
}

/// `None` if it takes longer than [`DELAYED`].
fn time_of_read(world: &mut World, leader: usize) -> Result<Option<u64>, String> {
    let (group, began, (sender, outcome)) = (world.regions[0].group, world.now, mpsc::channel());
    let reply = OnceCompletion::reply(move |outcome| drop(sender.send(outcome)));
    let read = Request::ReadBarrier { group, mode: ReadMode::Linearizable, reply };
    let shard = world.nodes[leader].process.as_ref().ok_or("the leader is down")?.shard_of(group);
    world.send_to_shard(leader, shard, ShardMessage::Requests(vec![read]));
    while world.now - began < DELAYED {
        world.run_for(100 * MICROS)?;
        if let Ok(outcome) = outcome.try_recv() {
            expect(outcome == Ok(Answer::ReadReady), &format!("a read ends with {outcome:?}"))?;
            return Ok(Some(world.now - began));
        }
    }
    Ok(None)
}
