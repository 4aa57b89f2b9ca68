//! Tests of the observed state, with a small cluster that carries out the transfers.

use super::*;
use crate::pb::Leading;
use crate::regions::Layout;
use crate::state::Command;

const SECOND: u64 = 1_000_000_000;
const TIMING: Timing = Timing {
    down_after: 5 * SECOND,
    replace_after: 60 * SECOND,
    disconnected_after: 15 * SECOND / 10,
    settle: 2 * SECOND,
    order_timeout: 5 * SECOND,
    cooldown: 10 * SECOND,
};

fn at(tenths: u64) -> Nanos {
    Nanos(100 * SECOND + tenths * SECOND / 10)
}

fn map(stores: u64, regions: u32) -> ClusterMap {
    let mut map = ClusterMap::default();
    for n in 1..=stores {
        map.apply(Command::AddStore { nonce: format!("n{n}"), address: format!("h{n}:1") });
    }
    let layout = Layout::even(regions).unwrap();
    map.apply(Command::CreateRegions { stores: stores as u32, layout });
    map
}

fn heartbeat(store: u64, start_id: u64, sequence: u64, leading: &[(u64, u64)]) -> HeartbeatRequest {
    let leading =
        leading.iter().map(|(region, term)| Leading { region: *region, term: *term, epoch: None });
    HeartbeatRequest {
        store,
        start_id,
        sequence,
        leading: leading.collect(),
        hosted: (1..=100).collect(),
        ..Default::default()
    }
}

/// Stores that carry out all transfers, and send a heartbeat once a second.
struct World {
    map: ClusterMap,
    observed: Observed,
    leader: BTreeMap<u64, (u64, u64)>,
    alive: BTreeSet<u64>,
    sequence: u64,
    transfers: usize,
    obey: bool,
    /// The store whose disk is slow: it transfers by itself what it leads.
    slow: Option<u64>,
    /// The stores to which no other has a connection.
    unreachable: Vec<u64>,
}

impl World {
    fn new(stores: u64, regions: u32) -> Self {
        let map = map(stores, regions);
        World {
            leader: map.regions.keys().map(|r| (*r, (1, 1))).collect(),
            map,
            observed: Observed::new(TIMING, at(0)),
            alive: (1..=stores).collect(),
            sequence: 0,
            transfers: 0,
            obey: true,
            slow: None,
            unreachable: Vec::new(),
        }
    }

    fn run(&mut self, seconds: std::ops::Range<u64>) {
        for second in seconds {
            self.sequence += 1;
            for store in self.alive.clone() {
                let now = at(second * 10 + store);
                let led: Vec<_> = self.led(store);
                let slow = self.slow == Some(store);
                let beat = HeartbeatRequest {
                    slow,
                    unreachable: self.unreachable.clone(),
                    ..heartbeat(store, store, self.sequence, &led)
                };
                self.observed.record_heartbeat(&beat, now);
                for order in self.observed.transfers_for(StoreId(store), &self.map, now) {
                    self.transfers += 1;
                    let (leader, term) = self.leader.get_mut(&order.region).unwrap();
                    assert_eq!(*leader, store);
                    if self.obey {
                        (*leader, *term) = (order.to_store, *term + 1);
                    }
                }
            }
        }
    }

    fn led(&self, store: u64) -> Vec<(u64, u64)> {
        let led = self.leader.iter().filter(|(_, (leader, _))| *leader == store);
        led.map(|(region, (_, term))| (*region, *term)).collect()
    }

    fn counts(&self) -> Vec<usize> {
        self.map.stores.keys().map(|s| self.led(s.0).len()).collect()
    }
}

#[test]
fn a_store_with_a_slow_disk_gets_no_leader_until_it_is_fast_again() {
    let mut world = World::new(3, 24);
    world.run(0..20);
    assert_eq!(world.counts(), [8, 8, 8]);
    world.slow = Some(2);
    for (region, (leader, term)) in &mut world.leader {
        if *leader == 2 {
            (*leader, *term) = (if region % 2 == 0 { 1 } else { 3 }, *term + 1);
        }
    }
    let before = world.transfers;
    world.run(20..60);
    assert_eq!(world.counts()[1], 0, "placement would give them back");
    assert_eq!(world.observed.slow_stores(at(600)), 1);
    assert!(world.transfers - before <= 4, "the others share what they got");
    world.slow = None;
    world.run(60..90);
    assert_eq!(world.counts(), [8, 8, 8]);
}

#[test]
fn a_store_that_only_its_peers_do_not_reach_gets_no_leader() {
    let mut world = World::new(3, 24);
    world.run(0..20);
    world.unreachable = vec![3];
    world.leader.values_mut().for_each(|leader| *leader = (1, leader.1 + 1));
    world.run(20..60);
    assert_eq!(world.counts(), [12, 12, 0]);
}

#[test]
fn a_copy_waits_until_each_of_its_groups_is_heard_to_have_a_majority() {
    let mut world = World::new(5, 20);
    let ask = |world: &mut World, tenths| {
        world.observed.admit_copy(StoreId(1), Start::default(), "old", &world.map, at(tenths))
    };
    world.run(0..1);
    let why = ask(&mut world, 9).unwrap_err();
    assert!(why.contains("until most stores run"), "they may have stopped since: {why}");
    assert_eq!(world.observed.store_infos(&world.map, at(9))[0].waiting, why);
    assert_eq!(world.observed.store_infos(&world.map, at(99))[0].waiting, "", "it has gone");
    world.alive = [3, 4, 5].into();
    world.run(1..2);
    let why = ask(&mut world, 19).unwrap_err();
    assert!(why.contains("most stores of group"), "it shares groups with store 2: {why}");
    world.alive.insert(2);
    world.run(2..3);
    assert_eq!(ask(&mut world, 29), Ok(()));
}

#[test]
fn a_store_is_unreachable_when_most_others_say_so() {
    let mut observed = Observed::new(TIMING, at(0));
    let mut beat = |store, sequence, tenths, unreachable: &[u64]| {
        let beat = heartbeat(store, store, sequence, &[]);
        observed.record_heartbeat(
            &HeartbeatRequest { unreachable: unreachable.to_vec(), ..beat },
            at(tenths),
        );
        observed.unreachable(at(tenths)).remove(&StoreId(3)).unwrap_or_default()
    };
    for store in 1..=3 {
        assert_eq!(beat(store, 1, 0, &[3]), "", "it has just started");
    }
    beat(3, 2, 40, &[]);
    beat(2, 2, 41, &[]);
    assert_eq!(beat(3, 3, 60, &[]), "", "the other one that is up has connected");
    assert_eq!(beat(2, 3, 61, &[3]), "stores 2 have no connection to it");
}

#[test]
fn replicas_that_an_older_copy_lacks_are_named() {
    let (mut map, mut observed) = (map(3, 6), Observed::new(TIMING, at(0)));
    observed.record_heartbeat(&heartbeat(2, 2, 1, &[]), at(1));
    let gone = HeartbeatRequest { partial: true, hosted_no_longer: vec![4], ..Default::default() };
    observed
        .record_heartbeat(&HeartbeatRequest { store: 2, start_id: 2, sequence: 2, ..gone }, at(2));
    let missing = |map: &ClusterMap| observed.store_infos(map, at(3)).remove(1).missing;
    assert!(missing(&map).is_empty(), "placement has it created again");
    map.stores.get_mut(&StoreId(2)).unwrap().incomplete = true;
    assert_eq!(missing(&map), [map.regions[&4].group.0]);
}

#[test]
fn leaders_are_spread_quickly_and_then_stay() {
    let mut world = World::new(3, 24);
    world.run(0..2);
    assert_eq!(world.transfers, 0, "nothing moves before it has settled");
    world.run(2..8);
    assert_eq!(world.counts(), [8, 8, 8]);
    assert_eq!(world.transfers, 16);
    world.run(8..120);
    assert_eq!(world.transfers, 16);
}

#[test]
fn a_store_that_dies_and_comes_back_gets_its_share_again() {
    let mut world = World::new(3, 24);
    world.run(0..8);
    world.alive.remove(&2);
    for (region, term) in world.led(2) {
        world.leader.insert(region, (1, term + 1));
    }
    world.run(8..20);
    // The transfers went to store 3, none to the dead one, which did not count as down yet.
    assert_eq!(world.counts(), [12, 0, 12]);
    assert_eq!(world.observed.liveness(StoreId(2), at(200)), Liveness::Down);
    world.alive.insert(2);
    world.run(20..30);
    assert_eq!(world.counts(), [8, 8, 8]);
}

#[test]
fn an_order_that_is_not_followed_rests_before_it_comes_again() {
    let mut world = World::new(3, 3);
    world.obey = false;
    world.run(0..7);
    assert_eq!(world.transfers, 2);
    assert_eq!(world.observed.pending_transfers(), 2);
    world.run(7..12);
    // The third region takes the place of the two that rest, once.
    assert!(world.transfers <= 4, "{}", world.transfers);
    world.obey = true;
    world.run(12..40);
    assert_eq!(world.counts(), [1, 1, 1]);
}

#[test]
fn late_heartbeats_are_ignored() {
    let mut observed = Observed::new(TIMING, at(0));
    assert!(observed.record_heartbeat(&heartbeat(1, 70, 5, &[(1, 3)]), at(1)));
    assert!(!observed.record_heartbeat(&heartbeat(1, 70, 5, &[(1, 9)]), at(2)), "same sequence");
    assert!(!observed.record_heartbeat(&heartbeat(1, 70, 4, &[]), at(2)), "older sequence");
    assert_eq!(observed.leader(1, at(2)), Some((StoreId(1), 3)));
    assert!(
        observed.record_heartbeat(&heartbeat(1, 71, 1, &[]), at(3)),
        "a new process counts anew"
    );
    assert_eq!(observed.leader(1, at(3)), None);
    assert!(
        !observed.record_heartbeat(&heartbeat(1, 70, 6, &[(1, 3)]), at(4)),
        "the old process is over"
    );
    assert_eq!(observed.freshness(&heartbeat(1, 70, 6, &[])), Freshness::Replaced);
    assert_eq!(observed.freshness(&heartbeat(1, 71, 1, &[])), Freshness::Stale);
    assert_eq!(observed.leader(1, at(4)), None);
}

fn partial(
    store: u64,
    sequence: u64,
    leading: &[(u64, u64)],
    no_longer: &[u64],
) -> HeartbeatRequest {
    HeartbeatRequest {
        partial: true,
        hosted: Vec::new(),
        led_no_longer: no_longer.to_vec(),
        ..heartbeat(store, store, sequence, leading)
    }
}

#[test]
fn a_partial_heartbeat_counts_only_after_the_one_before_it() {
    let mut observed = Observed::new(TIMING, at(0));
    assert_eq!(
        observed.freshness(&partial(1, 1, &[], &[])),
        Freshness::SequenceGap,
        "none came before"
    );
    assert!(observed.record_heartbeat(&heartbeat(1, 1, 1, &[(1, 3), (2, 3), (3, 3)]), at(1)));
    assert!(observed.record_heartbeat(&partial(1, 2, &[(2, 4), (4, 4)], &[3]), at(2)));
    let leader = |region, term| observed.leader(region, at(2)) == Some((StoreId(1), term));
    assert!(leader(1, 3) && leader(2, 4) && leader(4, 4));
    assert_eq!(observed.leader(3, at(2)), None);
    assert!(observed.hosts(StoreId(1), 100), "what is not named stays");
    let less = HeartbeatRequest { hosted_no_longer: vec![100], ..partial(1, 3, &[], &[]) };
    assert!(observed.record_heartbeat(&less, at(3)));
    assert!(!observed.hosts(StoreId(1), 100) && observed.hosts(StoreId(1), 99));

    let lost = partial(1, 5, &[(1, 9)], &[]);
    assert_eq!(observed.freshness(&lost), Freshness::SequenceGap, "one in between is missing");
    let other = HeartbeatRequest { start_id: 7, ..partial(1, 4, &[], &[]) };
    assert_eq!(observed.freshness(&other), Freshness::SequenceGap, "another process");
    assert!(!observed.record_heartbeat(&lost, at(4)));
    assert_eq!(observed.leader(1, at(4)), Some((StoreId(1), 3)));
    assert!(observed.record_heartbeat(&heartbeat(1, 1, 6, &[(1, 9)]), at(4)));
    assert_eq!(observed.leader(2, at(4)), None, "a whole one is all there is");
}

#[test]
fn stores_are_told_of_leaders_once() {
    let mut observed = Observed::new(TIMING, at(0));
    let (one, two) = (StoreId(1), StoreId(2));
    observed.record_heartbeat(&heartbeat(1, 1, 1, &[(1, 3), (2, 3)]), at(1));
    observed.record_heartbeat(&heartbeat(2, 2, 1, &[]), at(1));
    assert_eq!(observed.leader_changes_for(two, at(1)), [(1, one, 3), (2, one, 3)]);
    assert_eq!(observed.leader_changes_for(two, at(1)), []);
    observed.record_heartbeat(&partial(1, 2, &[(2, 4)], &[]), at(2));
    assert_eq!(observed.leader_changes_for(two, at(2)), [(2, one, 4)]);
    // A response may have been lost: a whole heartbeat gets all leaders.
    observed.record_heartbeat(&heartbeat(2, 2, 2, &[]), at(2));
    assert_eq!(observed.leader_changes_for(two, at(2)), [(1, one, 3), (2, one, 4)]);
    // Nobody gets the leaders on a store that is down; all get them when it is back.
    let later = at(80);
    observed.record_heartbeat(&heartbeat(2, 2, 3, &[]), later);
    assert_eq!(observed.leader_changes_for(two, later), []);
    observed.record_heartbeat(&partial(1, 3, &[], &[]), later);
    assert_eq!(observed.leader_changes_for(two, later), [(1, one, 3), (2, one, 4)]);
}

#[test]
fn the_higher_term_leads() {
    let mut observed = Observed::new(TIMING, at(0));
    observed.record_heartbeat(&heartbeat(1, 1, 1, &[(1, 4)]), at(1));
    observed.record_heartbeat(&heartbeat(2, 2, 1, &[(1, 3)]), at(1));
    assert_eq!(observed.leader(1, at(1)), Some((StoreId(1), 4)));
    observed.record_heartbeat(&heartbeat(2, 2, 2, &[(1, 5)]), at(2));
    observed.record_heartbeat(&heartbeat(1, 1, 2, &[(1, 4)]), at(2));
    assert_eq!(observed.leader(1, at(2)), Some((StoreId(2), 5)));
    observed.record_heartbeat(&heartbeat(2, 2, 3, &[]), at(3));
    assert_eq!(observed.leader(1, at(3)), None);
}

#[test]
fn silence_means_down_after_five_seconds() {
    let mut observed = Observed::new(TIMING, at(0));
    let one = StoreId(1);
    assert_eq!(observed.liveness(one, at(100)), Liveness::Unknown);
    assert_eq!(observed.liveness(one, at(101)), Liveness::Down);
    observed.record_heartbeat(&heartbeat(1, 1, 1, &[(1, 1)]), at(110));
    assert_eq!(observed.liveness(one, at(160)), Liveness::Up);
    assert_eq!(observed.leader(1, at(160)), Some((one, 1)));
    assert_eq!(observed.liveness(one, at(161)), Liveness::Down);
    assert_eq!(observed.leader(1, at(161)), None, "a dead store is nobody's leader");
}

#[test]
fn a_silent_store_is_replaced_in_time_and_failed_orders_let_others_go_first() {
    let mut world = World::new(3, 8);
    world.map.level = 1;
    world.map.apply(Command::AddStore { nonce: "n4".into(), address: "h4:1".into() });
    (world.alive, world.obey) = ([1, 2, 4].into(), false);
    let mut ordered = |seconds: std::ops::Range<u64>| -> Vec<u64> {
        let now = at(seconds.end * 10);
        world.run(seconds);
        let orders = world.observed.repairs_for(StoreId(1), &world.map, now);
        orders.iter().map(|order| order.region).collect()
    };
    assert!(ordered(0..60).is_empty(), "store 3 may come back");
    assert_eq!(ordered(60..61), [1, 2, 3, 4]);
    assert_eq!(ordered(61..62), [1, 2, 3, 4], "repeated, since an answer may be lost");
    assert_eq!(ordered(62..67), [5, 6, 7, 8]);
    world.alive.insert(3);
    world.run(67..68);
    assert!(world.observed.repairs_for(StoreId(1), &world.map, at(680)).is_empty(), "it is back");
}

#[test]
fn a_copy_waits_for_quarantined_replicas_and_not_for_stores_that_were_replaced() {
    let mut world = World::new(3, 2);
    world.map.apply(Command::AddStore { nonce: "replaced".into(), address: "h4:1".into() });
    let ask = |world: &mut World, tenths| {
        world.observed.admit_copy(StoreId(1), Start::default(), "old", &world.map, at(tenths))
    };
    assert!(ask(&mut world, 0).is_err());
    world.run(0..1);
    assert_eq!(ask(&mut world, 9), Ok(()));
    let beat = HeartbeatRequest { quarantined: vec![2], ..heartbeat(3, 3, 9, &[]) };
    world.observed.record_heartbeat(&beat, at(10));
    assert!(ask(&mut world, 11).unwrap_err().contains("of group 2"));
}

#[test]
fn a_wiped_store_is_replaced_once_its_successor_is_ready_even_after_a_restart_of_that() {
    let mut world = World::new(3, 1);
    (world.map.level, world.alive, world.obey) = (1, [1, 2].into(), false);
    world.run(0..20);
    world.map.apply(Command::AddStore { nonce: "n4".into(), address: "h3:1".into() });
    world.alive.insert(4);
    for (number, seconds, orders) in [(1, 20..21, 0), (2, 21..27, 1)] {
        let starts =
            crate::starts::Starts { last: Start { number, token: 0 }, ..Default::default() };
        world.map.stores.get_mut(&StoreId(4)).unwrap().starts = Some(starts);
        let now = at(seconds.end * 10);
        world.run(seconds);
        assert_eq!(world.observed.repairs_for(StoreId(1), &world.map, now).len(), orders);
    }
}
