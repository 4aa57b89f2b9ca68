//! Tests of the observed state.

use super::*;
use crate::pb::Leading;
use crate::regions::Layout;
use crate::state::Command;

const SECOND: u64 = 1_000_000_000;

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

/// Stores that send a heartbeat once a second.
struct World {
    map: ClusterMap,
    observed: Observed,
    alive: BTreeSet<u64>,
}

impl World {
    fn new(stores: u64, regions: u32) -> Self {
        let observed = Observed::new(Timing::default(), at(0));
        World { map: map(stores, regions), observed, alive: (1..=stores).collect() }
    }

    fn run(&mut self, seconds: std::ops::Range<u64>) {
        for second in seconds {
            for &store in &self.alive {
                let beat = heartbeat(store, store, second + 1, &[]);
                self.observed.record_heartbeat(&self.map, &beat, at(second * 10 + store));
            }
        }
    }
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
    let mut observed = Observed::new(Timing::default(), at(0));
    let mut beat = |store, sequence, tenths, unreachable: &[u64]| {
        let beat = heartbeat(store, store, sequence, &[]);
        observed.record_heartbeat(
            &map(3, 4),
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
fn late_heartbeats_are_ignored() {
    let mut observed = Observed::new(Timing::default(), at(0));
    assert!(observed.record_heartbeat(&map(3, 4), &heartbeat(1, 70, 5, &[(1, 3)]), at(1)));
    assert!(
        !observed.record_heartbeat(&map(3, 4), &heartbeat(1, 70, 5, &[(1, 9)]), at(2)),
        "same sequence"
    );
    assert!(
        !observed.record_heartbeat(&map(3, 4), &heartbeat(1, 70, 4, &[]), at(2)),
        "older sequence"
    );
    assert_eq!(observed.leader(1, at(2)), Some((StoreId(1), 3)));
    assert!(
        observed.record_heartbeat(&map(3, 4), &heartbeat(1, 71, 1, &[]), at(3)),
        "a new process counts anew"
    );
    assert_eq!(observed.leader(1, at(3)), None);
    assert!(
        !observed.record_heartbeat(&map(3, 4), &heartbeat(1, 70, 6, &[(1, 3)]), at(4)),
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
    let mut observed = Observed::new(Timing::default(), at(0));
    assert_eq!(
        observed.freshness(&partial(1, 1, &[], &[])),
        Freshness::SequenceGap,
        "none came before"
    );
    assert!(observed.record_heartbeat(
        &map(3, 4),
        &heartbeat(1, 1, 1, &[(1, 3), (2, 3), (3, 3)]),
        at(1)
    ));
    assert!(observed.record_heartbeat(&map(3, 4), &partial(1, 2, &[(2, 4), (4, 4)], &[3]), at(2)));
    let leader = |region, term| observed.leader(region, at(2)) == Some((StoreId(1), term));
    assert!(leader(1, 3) && leader(2, 4) && leader(4, 4));
    assert_eq!(observed.leader(3, at(2)), None);
    assert!(observed.hosts(StoreId(1), 100), "what is not named stays");
    let less = HeartbeatRequest { hosted_no_longer: vec![100], ..partial(1, 3, &[], &[]) };
    assert!(observed.record_heartbeat(&map(3, 4), &less, at(3)));
    assert!(!observed.hosts(StoreId(1), 100) && observed.hosts(StoreId(1), 99));

    let lost = partial(1, 5, &[(1, 9)], &[]);
    assert_eq!(observed.freshness(&lost), Freshness::SequenceGap, "one in between is missing");
    let other = HeartbeatRequest { start_id: 7, ..partial(1, 4, &[], &[]) };
    assert_eq!(observed.freshness(&other), Freshness::SequenceGap, "another process");
    assert!(!observed.record_heartbeat(&map(3, 4), &lost, at(4)));
    assert_eq!(observed.leader(1, at(4)), Some((StoreId(1), 3)));
    assert!(observed.record_heartbeat(&map(3, 4), &heartbeat(1, 1, 6, &[(1, 9)]), at(4)));
    assert_eq!(observed.leader(2, at(4)), None, "a whole one is all there is");
}

#[test]
fn stores_are_told_of_leaders_once() {
    let (map, mut observed) = (map(3, 4), Observed::new(Timing::default(), at(0)));
    let mut told = |beat: HeartbeatRequest, tenths| {
        observed.record_heartbeat(&map, &beat, at(tenths));
        let news = observed.leader_news(&beat, at(tenths));
        BTreeSet::from_iter(news.iter().map(|l| (l.region, l.leader_store, l.term)))
    };
    told(heartbeat(1, 1, 1, &[(1, 3), (2, 3)]), 1);
    assert_eq!(told(heartbeat(2, 2, 1, &[]), 1), [(1, 1, 3), (2, 1, 3)].into());
    assert_eq!(told(partial(2, 2, &[], &[]), 1), [].into());
    told(partial(1, 2, &[(2, 4)], &[]), 2);
    assert_eq!(told(partial(2, 3, &[], &[]), 2), [(2, 1, 4)].into());
    // A response may have been lost: a whole heartbeat gets all leaders.
    assert_eq!(told(heartbeat(2, 2, 4, &[]), 2), [(1, 1, 3), (2, 1, 4)].into());
    // Nobody gets the leaders on a store that is down; all get them when it is back.
    assert_eq!(told(heartbeat(2, 2, 5, &[]), 80), [].into());
    told(partial(1, 3, &[], &[]), 80);
    assert_eq!(told(partial(2, 6, &[], &[]), 80), [(1, 1, 3), (2, 1, 4)].into());
}

#[test]
fn a_leader_with_an_older_epoch_than_the_map_is_not_believed() {
    let (mut map, mut observed) = (map(3, 1), Observed::new(Timing::default(), at(0)));
    let mut region = map.regions[1].clone();
    region.epoch.members = 4;
    map.apply(Command::ChangeRegion { region });
    for (members, believed) in [(3, false), (4, true)] {
        let mut beat = heartbeat(1, 1, members, &[(1, 7)]);
        beat.leading[0].epoch = Some(crate::pb::Epoch { version: 1, members });
        observed.record_heartbeat(&map, &beat, at(1));
        assert_eq!(observed.leader(1, at(1)).is_some(), believed);
    }
}

#[test]
fn the_higher_term_leads() {
    let mut observed = Observed::new(Timing::default(), at(0));
    observed.record_heartbeat(&map(3, 4), &heartbeat(1, 1, 1, &[(1, 4)]), at(1));
    observed.record_heartbeat(&map(3, 4), &heartbeat(2, 2, 1, &[(1, 3)]), at(1));
    assert_eq!(observed.leader(1, at(1)), Some((StoreId(1), 4)));
    observed.record_heartbeat(&map(3, 4), &heartbeat(2, 2, 2, &[(1, 5)]), at(2));
    observed.record_heartbeat(&map(3, 4), &heartbeat(1, 1, 2, &[(1, 4)]), at(2));
    assert_eq!(observed.leader(1, at(2)), Some((StoreId(2), 5)));
    observed.record_heartbeat(&map(3, 4), &heartbeat(2, 2, 3, &[]), at(3));
    assert_eq!(observed.leader(1, at(3)), None);
}

#[test]
fn silence_means_down_after_five_seconds() {
    let mut observed = Observed::new(Timing::default(), at(0));
    let one = StoreId(1);
    assert_eq!(observed.liveness(one, at(100)), Liveness::Unknown);
    assert_eq!(observed.liveness(one, at(101)), Liveness::Down);
    observed.record_heartbeat(&map(3, 4), &heartbeat(1, 1, 1, &[(1, 1)]), at(110));
    assert_eq!(observed.liveness(one, at(160)), Liveness::Up);
    assert_eq!(observed.leader(1, at(160)), Some((one, 1)));
    assert_eq!(observed.liveness(one, at(161)), Liveness::Down);
    assert_eq!(observed.leader(1, at(161)), None, "a dead store is nobody's leader");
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
    world.observed.record_heartbeat(&map(3, 4), &beat, at(10));
    assert!(ask(&mut world, 11).unwrap_err().contains("of group 2"));
}
