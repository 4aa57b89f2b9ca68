//! Tests of the health score.

use super::*;
use crate::observe::Timing;
use crate::pb::HeartbeatRequest;
use crate::state::ClusterMap;

/// Stores, numbered from 0, that send a heartbeat once a second.
struct World {
    observed: Observed,
    beats: Vec<HeartbeatRequest>,
    now: Nanos,
}

impl World {
    fn new(stores: u64) -> World {
        let beats = (0..stores).map(|store| HeartbeatRequest { store, ..Default::default() });
        let observed = Observed::new(Timing::default(), Nanos(0));
        let mut world = World { observed, beats: beats.collect(), now: Nanos(0) };
        world.run(5, "");
        world
    }

    /// `faults` has a letter for each store: slow **d**isk, starved of **c**PU, **h**ung, **q**uiet,
    /// **l**ossy, or only **b**usy. Returns the unhealthy stores at the end.
    fn run(&mut self, seconds: u64, faults: &str) -> Vec<(u64, Symptom)> {
        for _ in 0..seconds {
            self.now.0 += SECOND;
            for beat in &mut self.beats {
                let vitals = beat.vitals.get_or_insert_default();
                vitals.ticks += 1;
                vitals.syncs += 1;
                vitals.sync_ns += MS;
                match faults.chars().nth(beat.store as usize) {
                    Some('d') => vitals.sync_ns += 400 * MS,
                    Some('b') => vitals.sync_ns += 40 * MS,
                    Some('c') => vitals.tick_delay_ns += 300 * MS,
                    Some('h') => vitals.stall_ns += SECOND,
                    Some('l') => vitals.lossy_ns += SECOND,
                    Some('q') => continue,
                    _ => {}
                }
                beat.sequence += 1;
                assert!(self.observed.record_heartbeat(&ClusterMap::default(), beat, self.now));
            }
        }
        self.observed.unhealthy(self.now).iter().map(|(store, it)| (store.0, it.symptom)).collect()
    }

    fn seconds_until_healthy(&mut self) -> u64 {
        (1..1_000).find(|_| self.run(1, "").is_empty()).unwrap()
    }
}

#[test]
fn three_bad_seconds_of_ten_make_a_store_sick() {
    for (faults, symptom) in [
        ("d", Symptom::SlowDisk),
        ("c", Symptom::Starved),
        ("h", Symptom::Stalled),
        ("l", Symptom::Lossy),
    ] {
        let mut world = World::new(3);
        assert_eq!(world.run(2, faults), []);
        assert_eq!(world.run(5, ""), []);
        assert_eq!(world.run(1, faults), [(0, symptom)]);
    }
}

#[test]
fn rare_or_small_delays_do_not_count() {
    let mut world = World::new(3);
    for _ in 0..10 {
        assert_eq!(world.run(2, "d"), []);
        assert_eq!(world.run(10, "b"), []);
    }
}

#[test]
fn only_a_minority_is_ever_unhealthy() {
    for faults in ["d", "d.", "dd.", "ddd", "ccc", "hhh", "lll", "ddd.."] {
        assert_eq!(World::new(faults.len() as u64).run(8, faults), [], "{faults}");
    }
    assert_eq!(World::new(5).run(8, "d.d").len(), 2);
    let mut world = World::new(3);
    world.run(5, "d");
    assert_eq!(world.run(5, ".c"), [(1, Symptom::Starved)]);
}

#[test]
fn each_relapse_doubles_the_probation_until_it_is_forgotten() {
    let mut world = World::new(3);
    let probations = [0, 0, 0, 0, 0, 0, 0, 600].map(|healthy| {
        world.run(healthy, "");
        world.run(8, "d");
        world.seconds_until_healthy()
    });
    assert_eq!(probations, [20, 40, 80, 160, 320, 600, 600, 20]);
}

#[test]
fn repeated_silence_counts_unless_the_store_restarts_or_all_are_silent() {
    for (faults, restarts, sick) in [("q", 0, true), ("q", 1, false), ("qqq", 0, false)] {
        let mut world = World::new(3);
        let found = [(); 3].map(|()| {
            world.run(4, faults);
            world.beats[0].start_id += restarts;
            world.run(10, "") == [(0, Symptom::Silent)]
        });
        assert_eq!(found, [false, false, sick], "{faults} {restarts}");
    }
}

#[test]
fn the_first_store_to_report_a_common_fault_collects_no_strikes() {
    let mut world = World::new(3);
    for _ in 0..5 {
        assert_eq!(world.run(1, "hhh"), []);
        assert_eq!(world.run(5, ""), []);
    }
    assert_eq!(world.observed.last_health_move(world.now), None);
}

#[test]
fn the_evidence_outlasts_the_probation() {
    let mut world = World::new(3);
    world.run(3, ".d");
    assert_eq!(world.run(60, ""), []);
    let evidence =
        "store 1: its disk is slower than those of the other stores (401 ms, against 1 ms)";
    let expected = LastMove { age_s: 60, evidence: evidence.to_owned() };
    assert_eq!(world.observed.last_health_move(world.now), Some(expected));
}
