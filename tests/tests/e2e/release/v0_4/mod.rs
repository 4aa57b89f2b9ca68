//! Version 0.4: its data directories and its backups.

mod peers;

use super::playground::{self, digest, kv};
use super::{V0_4, WAIT_MAX};
use flotilla_client::mq::{MqClient, pb};
use flotilla_harness::playground::Playground;

/// The digests that version 0.4 gave for the Oxia value of 3 MiB, and for the records below `ttl/`.
const LARGE_SHA256: &str = "7184f4266a45cc78b4f8a3f25d8dafa3958b0a204ea457a90b88abade9966aaf";
const TTL_SHA256: &str = "c978516e66977be678d3e109656b523dd303c6513a5bc2c4fc65853a3aaff1ef";

#[test]
fn the_playground_is_continued() {
    playground::continue_directories(V0_4, check_additions);
}

#[test]
fn the_backup_is_restored_into_a_new_cluster() {
    playground::restore_backup(V0_4, check_additions);
}

pub(super) fn check_additions(cluster: &Playground) {
    let run = |line: &str| kv(cluster, &line.split(' ').collect::<Vec<_>>());
    assert_eq!(digest(&run("oxia get /large").out), LARGE_SHA256);
    assert_eq!(run("oxia get /routed").out, "yes\n");
    assert_eq!(digest(&run("scan --prefix ttl/").out), TTL_SHA256);
    assert!(!run("--json get ttl/7 --details").json()[0]["session"].is_null());

    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = cluster.client().await.with_timeout(WAIT_MAX);
        let user = client.auth().user("nightly").await.unwrap().unwrap();
        assert!(user.grants.iter().any(|grant| grant == "backup"), "{user:?}");
        assert!(user.tokens[0].expires_ms > user.tokens[0].created_ms, "{user:?}");

        let mq = MqClient::of(client).await.unwrap().with_timeout(WAIT_MAX);
        let get = pb::GetOxiaRecordRequest { key: "/routed".into(), ..Default::default() };
        let pb::OxiaRecord { shard, key, .. } =
            mq.get_oxia_record(get).await.unwrap().records.remove(0);
        let scan = pb::ScanOxiaRecordsRequest { shard, start: key, ..Default::default() };
        let entry = mq.scan_oxia_records(scan).await.unwrap().entries.remove(0);
        assert_eq!(entry.partition_key.as_deref(), Some("left"));
    });
}
