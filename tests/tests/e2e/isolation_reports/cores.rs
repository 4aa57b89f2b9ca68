//! A store with data restarts with an unusual core count.

use super::stage::{SLOW, Stage, WAIT_MAX};

/// Restarts the only store with `cores`, and checks that a parked region blocks no other.
async fn restart_and_park(stage: &mut Stage, cores: usize) {
    stage.cluster.kill_store(SLOW);
    stage.cluster.store(SLOW).set_cores(cores);
    stage.restart().await;
    let append = stage.park().await;
    stage.assert_warm_region_serves().await;
    stage.disk.release_table_reads();
    append.await.unwrap();
    stage.assert_appends(|_| Some(0)).await;
}

/// <https://github.com/tikv/tikv/issues/13586>: with a quota of half a core, the limit of background
/// jobs is rounded down to zero, and the server does not start.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_with_the_smallest_core_count_isolates_its_regions() {
    let mut stage = Stage::start(1).await;
    restart_and_park(&mut stage, 1).await;
    stage.finish(1).await;
}

/// <https://github.com/GreatSQL/GreatSQL/issues/5>: the default size of a thread pool is the core
/// count. On a very large machine it exceeds the limit of that setting, and the server crashes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_rejects_an_absurd_core_count_and_serves_with_the_largest() {
    let mut stage = Stage::start(1).await;
    stage.cluster.kill_store(SLOW);
    for cores in [0, 1_000_000, usize::MAX] {
        let store = stage.cluster.store(SLOW);
        store.set_cores(cores);
        store.start();
        assert_eq!(store.wait_end(WAIT_MAX).code(), Some(2), "{}", store.log_tail());
        let message = format!("FLOTILLA_CORES={cores}: must be a whole number from 1 to 4096");
        assert!(store.log().contains(&message), "{}", store.log_tail());
    }
    restart_and_park(&mut stage, 4096).await;
    let pid = stage.cluster.process(SLOW).pid().unwrap().cast_signed();
    let threads = procfs::process::Process::new(pid).unwrap().stat().unwrap().num_threads;
    assert!(threads < 1_000, "{threads} threads");
    stage.finish(1).await;
}
