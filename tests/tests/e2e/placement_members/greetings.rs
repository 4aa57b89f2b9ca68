//! Members without news do not call each other.

use super::harness::{Members, wait};
use flotilla_harness::http;
use std::time::Duration;

fn metric(members: &Members, index: usize, name: &str) -> u64 {
    let (_, page) = http::get(&members.addresses[index], "/metrics").unwrap();
    page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).expect(name)
}

/// <https://github.com/etcd-io/etcd/issues/2983>
#[test]
fn heartbeats_stand_for_greetings_until_a_member_falls_silent() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = Members::found(dir.path());
    let silent = |members: &Members| metric(members, 0, "flotilla_placement_silent_members ");
    let greetings = || metric(&members, 0, "flotilla_placement_greetings_total ");
    wait(|| {
        let before = greetings();
        // Longer than a member may be silent. Two others that greet in each round would call 30 times.
        std::thread::sleep(Duration::from_secs(3));
        let found = (greetings() - before, silent(&members));
        matches!(found, (0..=2, 0)).then_some(()).ok_or(found)
    });

    members.process(1).pause();
    wait(|| (silent(&members) == 1).then_some(()).ok_or("the paused member counts as up"));
    members.process(1).resume();
    members.wait_voters(&[0, 1, 2]);
}
