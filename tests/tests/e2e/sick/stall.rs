//! The syncs of one store never end.

use super::{Stage, VICTIM, WAIT_MAX, key_in};
use flotilla_client::pb::{self, kv_client::KvClient};
use flotilla_client::watch::Keys;
use flotilla_harness::cluster::Options;
use flotilla_harness::playground::kv;
use prost::Message;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// Hangs the victim's disk in a write, and checks that writes and watches go on at the other
/// stores. Returns the call that has sent the write to the victim.
async fn hang_in_a_write(stage: &Stage, bytes: usize) -> JoinHandle<Option<pb::Error>> {
    stage.cluster.kv(&["schedulers", "off", "slow-stores"]);
    let region = stage.wait_leading(2).await.0.remove(0);
    let mut watcher = stage.client.watch(Keys::key(key_in(&region))).await.unwrap();
    let address = format!("http://{}", stage.cluster.store_address(VICTIM));
    let mut victim = KvClient::connect(address).await.unwrap();
    let (key, value) = (key_in(&region).into(), Some(vec![1; bytes].into()));
    let writes = vec![pb::Write { key, value, update: None }];
    let writes = pb::WriteBatch { writes }.encode_to_vec().into();
    let put =
        pb::Request { region: region.region, epoch: region.epoch, writes, ..Default::default() };

    stage.disk.set_sync_delay(Duration::from_secs(3_600));
    let call = tokio::spawn(async move { victim.call(put).await.ok()?.into_inner().error });
    stage.wait_leading(0).await;
    stage.cluster.client().await.with_timeout(WAIT_MAX).put(key_in(&region), "").await.unwrap();
    let event = async { while watcher.next().await.unwrap().events.is_empty() {} };
    timeout(WAIT_MAX, event).await.expect("the watcher leaves the victim");
    call
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_whose_log_hangs_hands_its_leaders_over() {
    // The disk never counts as slow, and no write blocks the shard.
    let settings = "[raft]\nslow_sync_s = 3600\ninline_bytes_max = 0\n";
    for options in [Options::default(), Options::separate()] {
        let stage = Stage::start_with(Options { settings, ..options }).await;
        let call = hang_in_a_write(&stage, 5_000).await;
        let error = timeout(WAIT_MAX, call).await.unwrap().unwrap().expect("an error");
        assert_eq!(error.kind(), pb::error::Kind::Unknown, "{error:?}");
        let doctor = kv(&stage.cluster.placement_address(), &["doctor"]);
        assert!(doctor.out.contains("had a reason to move leaders"), "{doctor:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_hangs_in_a_small_write_loses_its_leaders() {
    let stage = Stage::start("[raft]\nslow_sync_s = 3600\n").await;
    hang_in_a_write(&stage, 16).await.abort();
}
