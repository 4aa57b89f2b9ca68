//! One store is much slower than the others.

use super::{Stage, VICTIM, WAIT_MAX};
use flotilla_harness::playground::kv;
use flotilla_harness::wait::until_async;
use flotilla_tests::load::RegisterWorkload;
use std::time::Duration;
use tokio::time::sleep;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_with_the_slowest_disk_leads_again_only_after_a_probation() {
    // The store itself never finds its disk slow.
    let stage = Stage::start("[raft]\nslow_sync_ms = 0\n").await;
    let load = RegisterWorkload::start(&stage.client);
    stage.disk.set_sync_delay(Duration::from_millis(400));
    let words = format!("store {} gets no leaders, because its disk", stage.victim);
    stage.cluster.wait_status(|status| status.contains(&words)).await;
    stage.wait_leading(0).await;
    let doctor = kv(&stage.cluster.placement_address(), &["--json", "doctor"]);
    assert!(doctor.out.contains(&words), "{doctor:?}");

    stage.disk.clear_sync_delay();
    load.stop_and_check(&stage.client).await;
    stage.cluster.wait_status(|status| status.contains("its probation ends in")).await;
    stage.wait_leading(2).await;
    assert!(!stage.cluster.status().contains(&words));
    let doctor = kv(&stage.cluster.placement_address(), &["--json", "doctor"]);
    assert!(doctor.out.contains("\"evidence\":"), "{doctor:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_starved_store_loses_its_leaders() {
    let mut stage = Stage::start("").await;
    let words = format!("store {} gets no leaders, because its process is starved", stage.victim);
    // A transfer that a pause has spoiled is ordered again only if the store is still sick by then.
    let is_relieved = async || {
        for _ in 0..4 {
            stage.cluster.store(VICTIM).pause();
            sleep(Duration::from_millis(600)).await;
            stage.cluster.store(VICTIM).resume();
            sleep(Duration::from_millis(100)).await;
        }
        let has_no_leaders = async || stage.leading(0).await;
        stage.cluster.status().contains(&words)
            && until_async(Duration::from_secs(3), has_no_leaders).await.is_ok()
    };
    until_async(WAIT_MAX, is_relieved).await.expect(&words);
}
