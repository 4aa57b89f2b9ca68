//! The cluster has one store, so no other replica can answer for a parked region.

use super::stage::{PARKING, RECORDS, SLOW, Stage, WAIT_MAX, key, until};
use flotilla_client::Op;
use flotilla_harness::http;
use futures::future::try_join_all;
use rustix::process::Signal;
use std::time::Duration;
use tokio::time::sleep;

/// <https://github.com/tikv/tikv/pull/14952>: a range delete occupies an apply thread for minutes,
/// and other regions wait behind it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_range_delete_that_waits_for_the_disk_blocks_no_other_region() {
    let stage = Stage::start(1).await;
    let delete = stage.park_behind(|_| Op::delete(key(0)).up_to(key(RECORDS))).await;
    stage.assert_warm_region_serves().await;
    assert!(!delete.is_finished());

    stage.disk.release_table_reads();
    delete.await.unwrap();
    stage.assert_appends(|_| None).await;
    stage.finish(1).await;
}

/// <https://github.com/etcd-io/etcd/issues/10686>: the revocation of an expired lease times out.
/// Nothing repeats it, so the keys of the lease stay forever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_whose_ttl_ends_in_a_parked_region_are_deleted_afterwards() {
    const TTL: Duration = Duration::from_secs(4);
    let stage = Stage::start(1).await;
    let keys = Vec::from_iter((0..100).map(|number| format!("brief/{number}")));
    let puts = keys.iter().map(|key| stage.client.put_with_ttl(key.clone(), "", TTL));
    try_join_all(puts).await.unwrap();
    let append = stage.park().await;
    sleep(TTL).await;
    stage.assert_warm_region_serves().await;

    stage.disk.release_table_reads();
    append.await.unwrap();
    let are_gone =
        async || stage.client.multi_get(keys.clone()).await.unwrap().iter().all(Option::is_none);
    until("the expiry", are_gone).await;
    stage.assert_appends(|_| Some(0)).await;
    stage.finish(1).await;
}

/// <https://github.com/cubefs/cubefs/pull/1368>: after SIGTERM, a node closes its files while Raft
/// still applies entries, and panics.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_stops_cleanly_while_a_region_is_parked() {
    let mut stage = Stage::start(1).await;
    let append = stage.park().await;
    stage.cluster.process(SLOW).signal(Signal::TERM);
    let address = stage.cluster.store_address(SLOW);
    let is_stopping = async || !matches!(http::get(&address, "/readyz"), Ok((200, _)));
    until("the start of the stop", is_stopping).await;
    // The read returns when the store has had time to close some of its parts.
    sleep(Duration::from_secs(1)).await;
    stage.disk.release_table_reads();
    let status = stage.cluster.store(SLOW).wait_end(WAIT_MAX);
    assert!(status.success(), "{status}\n{}", stage.cluster.log_tails());

    stage.restart().await;
    append.await.unwrap();
    let start = format!("{}/", key(PARKING));
    for record in stage.client.scan(start, key(PARKING + 1), 30).await.unwrap() {
        let appends = record.value.iter().rev().take_while(|byte| **byte == b'+').count();
        assert_eq!(appends, usize::from(record.key.ends_with(b"b")), "{:?}", record.key);
    }
    stage.assert_appends(|_| Some(0)).await;
    stage.finish(1).await;
}
