//! Moving to the Oxia gate: from ZooKeeper with Pulsar's migration, and from Oxia with `kv oxia copy`.

use super::harness::{PATIENCE, eventually};
use super::oxia_cli::{ok, oxia};
use super::oxia_stub::{Stub, get, put};
use flotilla_client::mq::pb::{
    ImportOxiaRecordsRequest, OxiaEntry, OxiaRecord, PrepareOxiaCopyRequest,
};
use flotilla_client::mq::{ErrorKind, MqClient};
use flotilla_harness::playground::Playground;
use flotilla_mq::oxia::pb;
use serde_json::json;

#[tokio::test(flavor = "multi_thread")]
async fn a_moved_namespace_keeps_its_records_and_its_counters_grow() {
    let dir = tempfile::tempdir().unwrap();
    let flags = ["--oxia", "--oxia-shards=2", "--regions=1", "--stores=1"];
    let cluster = Playground::start(&dir.path().join("cluster"), &flags);
    ledger_ids_do_not_restart(&cluster).await;
    a_namespace_is_copied_and_verified(&cluster).await;
    an_import_replaces_no_record_unasked(&cluster).await;
}

async fn an_import_replaces_no_record_unasked(cluster: &Playground) {
    let shard = ok(cluster, "put /imported old --json").json()[0]["shard"].as_i64().unwrap();
    let mq = MqClient::connect(&[cluster.placement()]).await.unwrap().with_timeout(PATIENCE);
    let import = |force| {
        let (key, value) = ("/imported".into(), b"new".to_vec());
        let record =
            Some(OxiaRecord { key, value, version_id: 7, modified_ms: 9, ..Default::default() });
        let entries = vec![OxiaEntry { record, ..Default::default() }];
        mq.import_oxia_records(ImportOxiaRecordsRequest {
            namespace: "default".into(),
            shard,
            entries,
            force,
        })
    };
    assert_eq!(import(false).await.unwrap_err().kind, ErrorKind::Refused);
    assert_eq!(ok(cluster, "get /imported").out.trim(), "old");
    import(true).await.unwrap();
    import(false).await.expect("a repeat finds its own version");
    assert_eq!(ok(cluster, "get /imported").out.trim(), "new");
}

async fn ledger_ids_do_not_restart(cluster: &Playground) {
    let stub = Stub::connect(cluster.oxia().unwrap(), "default").await;
    let position = ok(cluster, "put /ledgers/idgen x --json").json()[0]["shard"].as_u64().unwrap();
    let (own, other) = (stub.shard(position as usize), stub.shard(1 - position as usize));
    let migrated = |key| pb::PutRequest {
        override_version_id: Some(0),
        override_modifications_count: Some(0),
        ..put(key, "")
    };
    let further = ["/counters/producer-name", "/ledgers/idgen-long/HOB-0000000001"];
    for key in ["/ledgers/idgen", "/ledgers/00/0000/L0023", "/plain"].into_iter().chain(further) {
        own.try_put(migrated(key)).await.unwrap();
    }
    for key in ["/ledgers/03/0000/L0007", "/ledgers/04/other/key"] {
        other.try_put(migrated(key)).await.unwrap();
    }
    let doctor_says = async |text: &str| {
        let report = || cluster.kv(&["--timeout=30s", "doctor"]).out;
        eventually(text, async || report().contains(text).then_some(())).await;
    };
    doctor_says("ok        pulsar").await;
    let next = async |key: &str| own.put(key, "").await.modifications_count;
    let (a, b) = tokio::join!(next("/ledgers/idgen"), next("/ledgers/idgen"));
    assert_eq!((a.min(b), a.max(b), next("/plain").await), (400_000_008, 400_000_009, 1));
    for key in further {
        assert_eq!(next(key).await, 1 << 31);
    }

    let refused = oxia(cluster, "put /ledgers/idgen x --modifications-count 5");
    assert!(refused.code != 0 && refused.err.contains("use 400000007"), "{refused:?}");
    let low = pb::PutRequest { override_modifications_count: Some(5), ..put("/ledgers/idgen", "") };
    own.try_put(low).await.unwrap();
    doctor_says("has the ledger 300000007, but its next ledger id is 6").await;
    ok(cluster, "put /ledgers/idgen x --modifications-count 300000007");
    doctor_says("ok        pulsar").await;

    // A forced recovery can lose the counter's shard.
    ok(cluster, "delete /ledgers/idgen");
    assert_eq!(next("/ledgers/idgen").await, 400_000_008);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_counter_skips_the_ledger_ids_that_followed_the_backup() {
    let dir = tempfile::tempdir().unwrap();
    let flags = ["--oxia", "--oxia-shards=1", "--regions=1", "--stores=1"];
    let [old, new] = ["old", "new"].map(|name| Playground::start(&dir.path().join(name), &flags));
    let next = async |cluster: &Playground| {
        let shard = Stub::connect(cluster.oxia().unwrap(), "default").await.shard(0);
        let take = async || shard.try_put(put("/ledgers/idgen", "")).await.ok()?.version;
        eventually("an id", take).await.modifications_count
    };
    let backup = dir.path().join("backup").display().to_string();
    next(&old).await;
    eventually("a backup", async || (old.kv(&["backup", &backup]).code == 0).then_some(())).await;
    let lost = next(&old).await;
    let restored = new.kv(&["--timeout=60s", "restore", &backup]);
    assert_eq!(restored.code, 0, "{restored:?}");
    let (first, second) = (next(&new).await, next(&new).await);
    assert!(lost < 100 && first > 10_000_000 && second - first < 100, "{lost} {first} {second}");
}

async fn a_namespace_is_copied_and_verified(cluster: &Playground) {
    let address = cluster.oxia().unwrap();
    let mq = MqClient::of(cluster.client().await).await.unwrap().with_timeout(PATIENCE);
    // A split has left the source with unequal shards.
    let request = PrepareOxiaCopyRequest { namespace: "old".into(), hash_starts: vec![0, 1 << 30] };
    eventually("the source", async || mq.prepare_oxia_copy(request.clone()).await.ok()).await;
    let old = Stub::connect(address, "old").await.shard(1);
    let (odd, next) =
        ("/a b/%é\u{1}", pb::PutRequest { sequence_key_delta: vec![4], ..put("s", "") });
    let index = pb::SecondaryIndex { index_name: "by".into(), secondary_key: "/x/y".into() };
    let session = old.create_session(300_000).await.unwrap();
    let mut puts: Vec<_> = (0..1_100).map(|number| put(&format!("/n/{number}"), "v")).collect();
    puts.extend([put(odd, "1"), put("large", vec![7; 2 << 20]), next.clone()]);
    puts.push(pb::PutRequest { secondary_indexes: vec![index], ..put(odd, "2") });
    puts.push(pb::PutRequest { session_id: Some(session), ..put("owned", "") });
    old.write(pb::WriteRequest { puts, ..Default::default() }).await.unwrap();

    let copy = |rest: &str| format!("copy oxia://{address}/old --namespace {rest}");
    let refused = |rest: &str, why: &str| {
        let said = oxia(cluster, &copy(rest));
        assert!(said.code == 3 && said.err.contains(why), "{rest}: {said:?}");
    };
    refused("new", "\"owned\" belongs to a session");
    let totals = json!({"namespace": "new", "shards": 2, "records": 1_103, "index_entries": 1});
    assert_eq!(ok(cluster, &copy("new --skip-ephemeral --json")).json(), [totals]);
    old.session("CloseSession", session).await.unwrap();
    refused("default", "hash ranges");
    refused("new", "--overwrite");
    old.try_put(pb::PutRequest { override_version_id: Some(1 << 50), ..put("/n/5", "v") })
        .await
        .unwrap();
    refused("new --verify-only", "\"/n/5\" differs");
    ok(cluster, &copy("new --overwrite"));

    let new = Stub::connect(address, "new").await.shard(1);
    assert_eq!(new.stub.shards[1].hash_range.unwrap().min_hash_inclusive, 1 << 30);
    let gets = vec![
        get(odd),
        pb::GetRequest { secondary_index_name: Some("by".into()), ..get("/x/y") },
        get("large"),
    ];
    assert!(new.read(gets.clone()).await.unwrap() == old.read(gets).await.unwrap());
    assert_eq!(new.try_put(next).await.unwrap().key(), "s-00000000000000000008");
    refused("new --verify-only", "only the target has");
    assert!(new.put("created", "").await.version_id > 1 << 50);
    assert_eq!(oxia(cluster, &format!("copy oxia://{address}/absent")).code, 1);
}
