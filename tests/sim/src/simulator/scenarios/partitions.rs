//! Network partitions.

use super::{ScenarioResult, expect};
use crate::simulator::clock::{MILLIS, SECONDS};
use crate::simulator::world::{Event, World};

/// Long enough for several elections.
const LONG: u64 = 10 * SECONDS;

/// Cuts off two of five nodes; in every other round the leader of the first region is one of them.
pub(super) fn large_and_small(world: &mut World) -> ScenarioResult {
    for round in 0..4 {
        let led = world.leader(0)?;
        let mut order = world.shuffled();
        order.sort_by_key(|node| (*node == led) != (round % 2 == 0));
        let (small, large) = order.split_at(2);
        let cut_before = world.counts.get("frames cut off");
        world.cut_links_between(small, large);
        world.await_leaders_among(large)?;
        world.await_writes()?;
        let moved = world.leader(0)? != led;
        expect(moved == (round % 2 == 0), "the leader moves only if it is cut off")?;
        world.await_condition("the small part steps down", 5 * SECONDS, |world| {
            !small.iter().any(|node| world.leads_any_group(*node))
        })?;
        expect(world.counts.get("frames cut off") > cut_before, "no frame was cut off")?;
        world.heal_partition()?;
    }
    Ok(())
}

/// All groups kept their leaders and terms, although frames were dropped and votes were requested.
pub(super) fn expect_same_leaders(
    world: &mut World,
    before: &[(usize, u64)],
    cut_before: u64,
    asked_before: u64,
) -> ScenarioResult {
    expect(world.counts.get("frames cut off") > cut_before, "no frame was cut off")?;
    expect(world.counts.get("pre-votes asked") > asked_before, "nobody tried to campaign")?;
    let now = world.leaders();
    expect(now == before, &format!("leaders and terms were {before:?} and are {now:?}"))
}

/// Partitions neither change any leader nor stop the clients; nor does their end.
fn expect_no_leader_change(
    world: &mut World,
    cut: impl FnOnce(&mut World) -> ScenarioResult,
) -> ScenarioResult {
    let before = world.leaders();
    let cut_before = world.counts.get("frames cut off");
    let asked_before = world.counts.get("pre-votes asked");
    cut(world)?;
    world.run_for(LONG)?;
    world.await_writes()?;
    expect_same_leaders(world, &before, cut_before, asked_before)?;
    world.heal_partition()?;
    world.run_for(3 * SECONDS)?;
    expect_same_leaders(world, &before, cut_before, asked_before)
}

/// Two pairs of nodes that do not reach each other, and one node that reaches all: a leader in a
/// pair has its quorum together with that node.
pub(super) fn bridge(world: &mut World) -> ScenarioResult {
    let led = world.leader(0)?;
    expect_no_leader_change(world, |world| {
        let mut order = world.shuffled();
        // With the leader in the middle nobody would lose contact with it.
        order.sort_by_key(|node| *node != led);
        world.cut_links_between(&order[..2], &order[3..]);
        Ok(())
    })
}

/// Every node reaches its two neighbours only, and each node has another quorum.
pub(super) fn ring(world: &mut World) -> ScenarioResult {
    expect_no_leader_change(world, |world| {
        let order = world.shuffled();
        for (at, node) in order.iter().enumerate() {
            world.cut_links_between(&[*node], &[order[(at + 2) % order.len()]]);
        }
        Ok(())
    })
}

/// The isolated node's replicas want to campaign, but must not raise their term.
pub(super) fn isolated(world: &mut World) -> ScenarioResult {
    let node = world.follower()?;
    let terms = |world: &World| -> Vec<u64> {
        world.replicas(node).iter().map(|replica| replica.term).collect()
    };
    let before = terms(world);
    expect_no_leader_change(world, |world| {
        let others: Vec<usize> = (0..world.nodes.len()).filter(|other| *other != node).collect();
        world.cut_links_between(&[node], &others);
        world.run_for(5 * SECONDS)?;
        let lost = world.replicas(node).iter().all(|replica| replica.leader.is_none());
        expect(lost, "the isolated node still believes in a leader")?;
        expect(terms(world) == before, "the term of the isolated node has grown")
    })?;
    let follows = world.replicas(node).iter().all(|replica| replica.leader.is_some());
    expect(follows && terms(world) == before, "the node does not follow again in the same term")
}

/// The node reaches all others but does not hear the leaders. The others must not vote for it, as
/// they have promised to wait for their leader.
pub(super) fn campaign(world: &mut World) -> ScenarioResult {
    let node = world.follower()?;
    expect_no_leader_change(world, |world| {
        for (leader, _) in world.leaders() {
            world.cut_link(leader, node);
        }
        world.run_for(5 * SECONDS)?;
        let lost = world.replicas(node).iter().all(|replica| replica.leader.is_none());
        expect(lost, "the follower still hears its leader")
    })
}

/// The node that leads the first region, and the others.
fn leader_and_others(world: &World) -> Result<(usize, Vec<usize>), String> {
    let leader = world.leader(0)?;
    Ok((leader, (0..world.nodes.len()).filter(|node| *node != leader).collect()))
}

fn cut_off_leader(world: &mut World) -> Result<(usize, Vec<usize>), String> {
    let (leader, others) = leader_and_others(world)?;
    world.cut_links_between(&[leader], &others);
    Ok((leader, others))
}

/// A leader is paused and replaced. When it goes on, with writes that have waited for it, it hears
/// only a follower of the new leader: that tells it applied indexes of the new term, but no term.
pub(super) fn deposed(world: &mut World) -> ScenarioResult {
    let mut proposed = false;
    // A round can miss that state. So four rounds are the least, and more follow until one reaches it.
    for round in 0..12 {
        if round >= 4 && proposed {
            break;
        }
        let (old, others) = cut_off_leader(world)?;
        let resumes = world.now + LONG;
        world.nodes[old].paused_until = resumes;
        // Its lease must end in time, whatever one of its clocks does.
        world.clocks[old].disturb(world.now, &mut world.rng);
        world.await_leaders_among(&others)?;
        let new = world.leader(0)?;
        for follower in others.into_iter().filter(|node| *node != new) {
            world.net.restore_link(world.nodes[follower].store.0, world.nodes[old].store.0);
        }
        world.run_for(resumes.saturating_sub(world.now) + 100 * MILLIS)?;
        proposed |= world.replicas(old).iter().any(|replica| replica.last_index > replica.commit);
        world.await_condition("it steps down", 5 * SECONDS, |world| !world.leads_any_group(old))?;
        world.heal_partition()?;
    }
    expect(proposed, "no old leader had an entry to commit")
}

/// Every frame arrives twice, some of them seconds later, and leaders are cut off: until after the
/// next election they get answers, but only to what they asked before.
pub(super) fn late_answers(world: &mut World) -> ScenarioResult {
    for _ in 0..4 {
        world.net.network_conditions.duplicate = 1.0;
        world.run_for(2 * SECONDS)?;
        let (old, others) = cut_off_leader(world)?;
        world.await_leaders_among(&others)?;
        // Half of the clients write what the reads of the other half must see.
        for client in (0..world.clients.count()).step_by(2) {
            world.clients.follow(client, Some(others[0]), &mut world.rng);
        }
        world.await_condition("it steps down", LONG, |world| !world.leads_any_group(old))?;
        world.heal_partition()?;
    }
    expect(world.counts.get("frames duplicated") > 0, "no frame came twice")
}

/// A leader with a slow disk is cut off until another one is elected, whose entries then replace
/// some that still wait to be written.
pub(super) fn overwritten(world: &mut World) -> ScenarioResult {
    for _ in 0..8 {
        let (old, others) = cut_off_leader(world)?;
        world.nodes[old].slow_until = world.now + 2 * SECONDS;
        world.await_leaders_among(&others)?;
        world.heal_partition()?;
        world.run_for(2 * SECONDS)?;
    }
    Ok(())
}

/// One follower does not hear the leader. Just before it campaigns the other one restarts, on whose
/// promise the lease rests. Clients pause meanwhile, so that the candidate's log is up to date.
pub(super) fn restarted_voter(world: &mut World) -> ScenarioResult {
    world.clients.closed = true;
    world.run_for(500 * MILLIS)?;
    let (leader, others) = leader_and_others(world)?;
    let (candidate, voter) = (others[0], others[1]);
    world.cut_link(leader, candidate);
    world.await_condition("it is about to campaign", LONG, |world| {
        world.replicas(candidate).iter().any(|r| r.ticks_silent + 2 >= r.ticks_to_campaign)
    })?;
    world.cut_link(leader, voter);
    world.crash(voter, false, 50 * MILLIS);
    world.await_leaders_among(&others)?;
    world.clients.closed = false;
    (0..world.clients.count()).for_each(|client| world.after(MILLIS, Event::NextOperation(client)));
    world.heal_partition()
}
