//! What `kv status`, `kv doctor` and the metrics say that real peers survive.

use flotilla_harness::cluster::{Cluster, Options};
use flotilla_harness::playground::{Kv, kv};
use flotilla_harness::{http, wait};
use std::time::Duration;

const WAIT_MAX: Duration = Duration::from_secs(90);

/// Repeats `kv` with the words of `line` until its result is `wanted`.
#[track_caller]
fn wait_for(cluster: &Cluster, line: &str, wanted: impl Fn(&Kv) -> bool) -> Kv {
    let attempt = || {
        let run = kv(&cluster.peer_addresses(), &Vec::from_iter(line.split(' ')));
        wait::require(wanted(&run), format!("{run:?}")).map(|()| run)
    };
    wait::until(WAIT_MAX, attempt).expect(line)
}

#[track_caller]
fn wait_until_it_survives(cluster: &Cluster, failures: u32) {
    for command in ["status", "doctor"] {
        wait_for(cluster, command, |run| run.out.contains(&format!("\nsurvives {failures} fail")));
    }
    let expected = format!("flotilla_placement_failures_survived {failures}");
    let only_the_leader_reports = || {
        let page = |peer| http::get(&cluster.member_address(peer), "/metrics").ok();
        let pages: String = cluster.store_indexes().filter_map(page).map(|it| it.1).collect();
        let lines = pages.lines().filter(|it| it.starts_with("flotilla_placement_failures_surv"));
        let lines: Vec<_> = lines.collect();
        wait::require(lines == [expected.as_str()], format!("{lines:?}"))
    };
    wait::until(WAIT_MAX, only_the_leader_reports).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_grown_cluster_gets_advice_and_keeps_its_number_when_a_peer_is_replaced_long() {
    const COMMAND: &str = "rules set peers --replicas 5";
    let settings = "[placement_member]\nstore_down_after_ms = '3s'\n";
    let mut cluster = Cluster::start(Options { settings, regions: 1, ..Options::default() }).await;
    cluster.wait_whole().await;
    let [_, old] = [cluster.start_peer(), cluster.start_peer()];
    let advises = |run: &Kv| run.out.contains("only 3 replicas") && run.out.contains(COMMAND);
    wait_for(&cluster, "status", |run| run.code == 0 && advises(run));
    wait_for(&cluster, "doctor", |run| advises(run) && run.out.contains("note      quorum: reg"));
    wait_until_it_survives(&cluster, 1);
    wait_for(&cluster, COMMAND, |run| run.code == 0);
    wait_until_it_survives(&cluster, 2);

    let retired = cluster.store_address(old);
    let retire = format!("store retire {retired}");
    wait_for(&cluster, "schedulers off drain", |run| run.code == 0);
    let refused =
        wait_for(&cluster, &retire, |run| run.code == 3 && run.err.contains("turned off"));
    assert!(refused.err.contains("first run `kv store drain "), "{refused:?}");
    let rules = wait_for(&cluster, "--json rules", |run| run.code == 0);
    assert_eq!(rules.json()[0]["replicas"], 5, "a refusal leaves the rule as it was");
    wait_for(&cluster, "schedulers on drain", |run| run.code == 0);
    wait_for(&cluster, &retire, |run| run.code == 0);
    cluster.kill_store(old);
    wait_for(&cluster, "stores", |run| run.out.contains("retired") && !run.out.contains("lost"));
    cluster.start_peer();
    wait_until_it_survives(&cluster, 2);

    (1..4).for_each(|peer| cluster.kill_store(peer));
    let recovery = "`kvserver recover-cluster`";
    wait_for(&cluster, "status", |run| run.code == 5 && run.err.contains(recovery));
    let is_critical = |run: &Kv| run.code == 3 && run.out.contains("no leader answers");
    let doctor = wait_for(&cluster, "doctor --timeout=1s", is_critical);
    assert!(doctor.out.contains(recovery) && !doctor.out.contains(&retired), "{doctor:?}");
}
