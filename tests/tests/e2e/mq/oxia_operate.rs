//! Large values, damaged records and lagging clients of the Oxia gate, and the commands for them.

use super::harness::{PATIENCE, eventually};
use super::oxia_cli::{ok, oxia};
use super::oxia_stub::{Shard, Stub, failure, get, put};
use bytes::Bytes;
use flotilla_client::mq::MqClient;
use flotilla_client::mq::pb::WatchOxiaKeysRequest;
use flotilla_client::{Client, Condition, Txn};
use flotilla_harness::playground::{Playground, http_get, kv};
use flotilla_mq::oxia::layout::Layout;
use flotilla_mq::oxia::operation::BOUND_BYTES_MAX;
use flotilla_mq::oxia::pb::{self, Status};
use flotilla_mq::oxia::record::VALUE_BYTES_MAX;
use futures::StreamExt;
use serde_json::json;
use std::path::Path;
use tokio::time::timeout;
use tonic::Code;

const FLAGS: [&str; 4] = ["--oxia", "--oxia-shards=1", "--regions=1", "--stores=1"];

#[tokio::test(flavor = "multi_thread")]
async fn an_administrator_finds_and_repairs_the_problems_of_oxias_clients() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = &Playground::start(&dir.path().join("cluster"), &FLAGS);
    let client = cluster.client().await.with_timeout(PATIENCE);
    let mut shard = Stub::connect(cluster.oxia().unwrap(), "default").await.shard(0);
    shard.stub.message_bytes_max = 16 << 20;
    large_values_are_whole_and_leave_no_parts(cluster, &client, &shard, dir.path()).await;
    records_are_edited_and_watched(cluster, &client).await;
    a_damaged_record_ends_with_its_session(cluster, &client, &shard).await;
    a_client_with_a_gap_loses_its_sessions(cluster, &client).await;
    a_client_that_does_not_read_shows_as_lag(cluster, &client, &shard).await;
}

async fn is_empty(client: &Client, prefix: &'static str) -> bool {
    client.txn(Txn::new().when(Condition::absent(prefix).prefix())).await.unwrap().succeeded
}

async fn large_values_are_whole_and_leave_no_parts(
    cluster: &Playground,
    client: &Client,
    shard: &Shard,
    dir: &Path,
) {
    let largest = Bytes::from("0123456".repeat(VALUE_BYTES_MAX / 6)).slice(..VALUE_BYTES_MAX);
    let large = largest.slice(1..=1 << 20);
    eventually("a large put", async || shard.try_put(put("a", largest.clone())).await.ok()).await;
    let refused = shard.try_put(put("a", vec![0; VALUE_BYTES_MAX + 1])).await.unwrap_err();
    assert!(refused.code() == Code::InvalidArgument && refused.message().contains("key \"a\""));
    let refused = shard.try_put(put("huge", vec![0; 17 << 20])).await.unwrap_err();
    assert!(refused.message().contains("key is \"huge\""), "{refused}");
    let conflict = pb::PutRequest { expected_version_id: Some(-1), ..put("a", large.clone()) };
    assert_eq!(shard.try_put(conflict).await.unwrap().status(), Status::UnexpectedVersionId);
    assert!(shard.get("a").await.value() == largest);

    let values = [large.clone(), "small".into(), large.slice(1..)];
    for (key, value) in ["a", "b", "c"].into_iter().zip(values.clone()) {
        let secondary_indexes =
            vec![pb::SecondaryIndex { index_name: "by".into(), secondary_key: key.into() }];
        let partition_key = Some("p".to_owned());
        shard
            .try_put(pb::PutRequest { secondary_indexes, partition_key, ..put(key, value) })
            .await
            .unwrap();
    }
    for index in [None, Some("by".to_owned())] {
        let gets = ["a", "b", "c"]
            .map(|key| pb::GetRequest { secondary_index_name: index.clone(), ..get(key) });
        let all = pb::RangeRequest { secondary_index_name: index, ..shard.range("", "") };
        let pages: Vec<pb::RangeScanResponse> = shard.stub.call("RangeScan", &all).await.unwrap();
        let scanned = pages.into_iter().flat_map(|page| page.records).collect();
        for records in [shard.read(gets.into()).await.unwrap(), scanned] {
            assert!(records.into_iter().filter_map(|it| it.value).eq(values.clone()));
        }
    }
    let first = json!({"key": "a", "shard": 0, "value_bytes": 1 << 20, "partition_key": "p"});
    assert_eq!(ok(cluster, "largest --limit 1 --json").json(), [first]);

    let (restored, backup) =
        (Playground::start(&dir.join("restored"), &FLAGS[2..]), dir.join("backup"));
    for (cluster, command) in [(cluster, "backup"), (&restored, "restore")] {
        let said = cluster.kv(&["--timeout=30s", command, backup.to_str().unwrap()]);
        assert_eq!(said.code, 0, "{}", said.err);
    }
    assert!(ok(&restored, "get a").out.trim_end() == large);

    ok(cluster, "delete a");
    let delete_ranges = vec![pb::DeleteRangeRequest::default()];
    shard.write(pb::WriteRequest { delete_ranges, ..Default::default() }).await.unwrap();
    assert!(is_empty(client, "/oxia/0/p").await && is_empty(client, "/oxia/0/u").await);
}

async fn records_are_edited_and_watched(cluster: &Playground, client: &Client) {
    let mq = MqClient::of(client.clone()).await.unwrap().with_timeout(PATIENCE);
    let mut request = WatchOxiaKeysRequest { prefix: "/w".into(), ..Default::default() };
    let first = mq.watch_oxia_keys(request.clone()).await.unwrap().next().await.unwrap().unwrap();
    for (line, code) in [
        ("put /other 1", 0),
        ("put /w 1 --if-version -1", 0),
        ("put /w 2 --if-version -1", 3),
        ("put /w 3", 0),
        ("put /w", 2),
        ("delete /w --if-version 7", 3),
        ("delete /w", 0),
        ("delete /w", 1),
        ("watch --namespace absent", 1),
    ] {
        assert_eq!(oxia(cluster, line).code, code, "{line}");
    }
    request.offsets.insert(first.shard, first.offset);
    let pages = mq.watch_oxia_keys(request).await.unwrap();
    let kinds =
        pages.flat_map(|page| futures::stream::iter(page.unwrap().changes)).map(|it| it.kind);
    let kinds = timeout(PATIENCE, kinds.take(3).collect::<Vec<_>>()).await.unwrap();
    assert_eq!(kinds, ["created", "modified", "deleted"]);

    let placement = cluster.placement();
    let watch = std::thread::spawn(move || kv(&placement, &["oxia", "watch", "/o", "--count=1"]));
    eventually("the command prints a change", async || {
        ok(cluster, "put /other 2");
        watch.is_finished().then_some(())
    })
    .await;
    assert_eq!(watch.join().unwrap().out, "modified /other\n");
}

async fn a_damaged_record_ends_with_its_session(
    cluster: &Playground,
    client: &Client,
    shard: &Shard,
) {
    let session = shard.create_session(300_000).await.unwrap();
    for key in ["damaged", "intact"] {
        shard.try_put(pb::PutRequest { session_id: Some(session), ..put(key, "") }).await.unwrap();
    }
    let listed = ok(cluster, "sessions --json").json().remove(0);
    let fields = ["id", "client_identity", "keys"].map(|name| &listed[name]);
    assert_eq!(json!(fields), json!([session.to_string(), "stub", ["damaged", "intact"]]));
    assert!(ok(cluster, "sessions").out.ends_with("\n  damaged\n  intact\n"));
    let layout = Layout::new(0);
    for key in ["damaged", "/other"] {
        client.put(layout.record(key), vec![0xff]).await.unwrap();
    }
    assert_eq!(failure(shard.try_put(put("/other", "")).await).0, Code::DataLoss);
    assert!(ok(cluster, "largest").err.contains("\"/other\" is damaged"));
    ok(cluster, "delete /other");
    // An expiry deletes this key.
    client.delete(layout.alive(session)).await.unwrap();
    eventually("the session is reaped", async || is_empty(client, "/oxia/0/s").await.then_some(()))
        .await;
    assert!(is_empty(client, "/oxia/0/k").await && is_empty(client, "/oxia/0/e").await);
}

async fn a_client_with_a_gap_loses_its_sessions(cluster: &Playground, client: &Client) {
    ok(cluster, "namespace create short --shards 1 --retention 1s");
    let connect = async || Stub::connect(cluster.oxia().unwrap(), "short").await.shard(0);
    let (late, other) = (connect().await, connect().await);
    let open = async |shard: &Shard| shard.create_session(300_000).await.unwrap();
    let (lost, kept) = (open(&late).await, open(&other).await);
    let start = late.notifications(None).await.unwrap().one().await.offset;
    other.put("missed", "").await;
    eventually("the log is trimmed", async || is_empty(client, "/oxia/1/n").await.then_some(()))
        .await;
    assert_eq!(late.notifications(Some(start)).await.unwrap().one().await.timestamp, 0);
    assert_eq!(failure(late.session("KeepAlive", lost).await).1, "SESSION_NOT_FOUND");
    eventually("a refusal on another connection", async || {
        other.session("KeepAlive", lost).await.err().filter(|it| it.code() == Code::NotFound)
    })
    .await;
    late.session("KeepAlive", open(&late).await).await.unwrap();
    other.session("KeepAlive", kept).await.unwrap();

    // The Go client 0.17 sends this in every namespace.
    let request = pb::SequenceUpdatesRequest { shard: 0, key: "s".into() };
    let updates = other.stub.call::<pb::SequenceUpdate>("GetSequenceUpdates", &request).await;
    assert_eq!(failure(updates).0, Code::InvalidArgument);
}

async fn a_client_that_does_not_read_shows_as_lag(
    cluster: &Playground,
    client: &Client,
    shard: &Shard,
) {
    let store = client.routes().await.unwrap().stores.remove(0).address;
    let has_lag = || {
        !http_get(&store, "/metrics").1.contains("flotilla_mq_oxia_notification_lag_seconds 0\n")
    };
    let slow = Stub::connect(cluster.oxia().unwrap(), "default").await.shard(0);
    let unread = slow.notifications(None).await.unwrap();
    // The notification of a range delete has its bounds.
    let range = pb::DeleteRangeRequest {
        start_inclusive: "z".repeat(BOUND_BYTES_MAX),
        ..Default::default()
    };
    eventually("a lag", async || {
        let delete_ranges = vec![range.clone(); 4];
        let _ = shard.write(pb::WriteRequest { delete_ranges, ..Default::default() }).await;
        has_lag().then_some(())
    })
    .await;
    drop((unread, slow));
    eventually("no lag", async || (!has_lag()).then_some(())).await;
}
