//! Oxia's protocol on a playground. The model test of the simulator's crate has the details of writes
//! and reads.

use super::harness::{PATIENCE, eventually};
use super::oxia_stub::{Shard, Stub, changes, failure, get, put};
use bytes::Bytes;
use flotilla_client::Client;
use flotilla_client::mq::pb::{
    CreateOxiaNamespaceRequest, DeleteOxiaNamespaceRequest, GetOxiaRecordRequest,
    ListOxiaKeysRequest, ListOxiaNamespacesRequest,
};
use flotilla_client::mq::{ErrorKind, MqClient};
use flotilla_client::pb::Rule;
use flotilla_client::pb::order_request::Order;
use flotilla_harness::playground::{Playground, http_get};
use flotilla_mq::oxia::operation::{KEY_BYTES_MAX, RECORD_BYTES_MAX};
use flotilla_mq::oxia::pb::NotificationType::{
    KeyCreated, KeyDeleted, KeyModified, KeyRangeDeleted,
};
use flotilla_mq::oxia::pb::{self, Status};
use flotilla_mq::oxia::record::VALUE_BYTES_MAX;
use futures::stream;
use tonic::Code;

#[tokio::test(flavor = "multi_thread")]
async fn a_playground_serves_oxias_protocol() {
    let dir = tempfile::tempdir().unwrap();
    let flags = ["--oxia", "--oxia-shards", "6", "--regions", "1"];
    let playground = Playground::start(&dir.path().join("playground"), &flags);
    let address = playground.oxia().expect("the ready line names a gate");
    let (kv, stub) = (playground.client().await, Stub::connect(address, "default").await);
    the_shards_divide_the_hashes_and_have_regions(&stub, address, &kv).await;
    let mut java = stub.clone();
    java.service = pb::SERVICES[1];
    tokio::join!(
        writes_are_read_and_notified(stub.shard(0)),
        writes_are_read_and_notified(java.shard(1)),
        sessions_take_their_records_with_them(stub.shard(2)),
        sequences_report_their_highest_key(stub.shard(3)),
        large_requests_are_paged(stub.shard(4)),
        bad_input_gets_oxias_errors(java.shard(5)),
        a_namespace_is_created_trimmed_and_deleted(address, &kv),
    );
}

async fn the_shards_divide_the_hashes_and_have_regions(stub: &Stub, address: &str, kv: &Client) {
    let mut next_hash = 0;
    for (id, shard) in (0..).zip(&stub.shards) {
        let hashes = shard.hash_range.unwrap();
        assert_eq!((shard.shard, &*shard.leader), (id, address));
        assert_eq!(u64::from(hashes.min_hash_inclusive), next_hash);
        next_hash = u64::from(hashes.max_hash_inclusive) + 1;
        eventually("the shard has a region", async || {
            let regions = kv.routes().await.ok()?.regions;
            regions.iter().any(|region| region.start == format!("/oxia/{id}/")).then_some(())
        })
        .await;
    }
    assert_eq!((stub.shards.len(), next_hash), (6, 1 << 32));
}

async fn writes_are_read_and_notified(shard: Shard) {
    let mut notifications = shard.notifications(None).await.unwrap();
    let first = notifications.one().await;
    assert!(first.notifications.is_empty() && first.timestamp > 0 && first.shard == shard.id);
    let created = shard.put("/a", "1").await;
    let expecting = |id| pb::PutRequest { expected_version_id: Some(id), ..put("/a", "2") };
    let index = pb::SecondaryIndex { index_name: "by".into(), secondary_key: "x".into() };
    let mut stream = shard.write_stream().await.unwrap();
    stream.send(vec![expecting(-1), expecting(created.version_id)]);
    stream.send(Vec::new());
    stream.send(vec![pb::PutRequest { secondary_indexes: vec![index], ..put("/a/b", "3") }]);
    stream.send(vec![put("/a/b/c", "4")]);
    let answers = stream.responses.one().await.puts;
    assert_eq!(answers[0].status(), Status::UnexpectedVersionId);
    let modified = answers[1].version.clone().unwrap();
    assert_eq!((modified.version_id, modified.modifications_count), (created.version_id + 1, 1));
    for count in [0, 1, 1] {
        assert_eq!(stream.responses.one().await.puts.len(), count);
    }

    let got = shard.get("/a").await;
    assert_eq!((got.version, got.value), (Some(modified), Some("2".into())));
    assert_eq!(shard.get("/b").await.status(), Status::KeyNotFound);
    let floor =
        pb::GetRequest { comparison_type: pb::KeyComparisonType::Floor.into(), ..get("/a/z") };
    let by_index = pb::GetRequest { secondary_index_name: Some("by".into()), ..get("x") };
    for found in shard.read(vec![floor, by_index]).await.unwrap() {
        assert_eq!((found.key(), found.value()), ("/a/b", &b"3"[..]));
    }
    assert_eq!(shard.list(&shard.range("/a/", "/a//")).await, ["/a/b"]);
    let inclusive =
        |start, end| pb::RangeRequest { end_inclusive: true, ..shard.range(start, end) };
    assert_eq!(shard.list(&inclusive("/a", "/a/b")).await, ["/a", "/a/b"]);
    let empty: Vec<pb::RangeScanResponse> =
        shard.stub.call("RangeScan", &inclusive("x", "y")).await.unwrap();
    assert_eq!(empty, [pb::RangeScanResponse { records: Vec::new(), end_inclusive: true }]);

    let deletes = vec![pb::DeleteRequest { key: "/a".into(), ..Default::default() }];
    let delete_ranges =
        vec![pb::DeleteRangeRequest { start_inclusive: "/a/".into(), ..Default::default() }];
    shard.write(pb::WriteRequest { deletes, delete_ranges, ..Default::default() }).await.unwrap();
    assert_eq!(shard.list(&shard.range("", "")).await, [""; 0]);
    let expected = [
        ("/a", KeyCreated),
        ("/a", KeyModified),
        ("/a/b", KeyCreated),
        ("/a/b/c", KeyCreated),
        ("/a", KeyDeleted),
        ("/a/", KeyRangeDeleted),
    ];
    let mut resumed = shard.notifications(Some(first.offset)).await.unwrap();
    assert_eq!(resumed.one().await.offset, first.offset);
    for stream in [&mut notifications, &mut resumed] {
        let mut seen = Vec::new();
        while seen.len() < expected.len() {
            seen.extend(changes(&stream.one().await));
        }
        assert_eq!(seen, expected.map(|(key, kind)| (key.to_owned(), kind)));
    }
}

async fn sessions_take_their_records_with_them(shard: Shard) {
    let gone = (Code::NotFound, "SESSION_NOT_FOUND".to_owned());
    let ephemeral = |key, id| pb::PutRequest { session_id: Some(id), ..put(key, "") };
    let closed = shard.create_session(300_000).await.unwrap();
    for key in ["closed", "taken"] {
        let version = shard.try_put(ephemeral(key, closed)).await.unwrap().version.unwrap();
        assert_eq!(version.session_id, Some(closed));
    }
    shard.put("taken", "").await;
    shard.session("KeepAlive", closed).await.unwrap();
    // A session belongs to one shard.
    assert_eq!(failure(shard.stub.shard(0).session("CloseSession", closed).await), gone);
    shard.session("CloseSession", closed).await.unwrap();
    assert_eq!(shard.list(&shard.range("", "")).await, ["taken"]);
    assert_eq!(failure(shard.session("KeepAlive", closed).await), gone);
    let late = shard.try_put(ephemeral("late", closed)).await.unwrap();
    assert_eq!(late.status(), Status::SessionDoesNotExist);

    let mut notifications = shard.notifications(None).await.unwrap();
    notifications.one().await;
    eventually("a put within a short session", async || {
        let id = shard.create_session(2_000).await.unwrap();
        shard.try_put(ephemeral("expired", id)).await.unwrap().version
    })
    .await;
    for kind in [KeyCreated, KeyDeleted] {
        assert_eq!(changes(&notifications.one().await), [("expired".to_owned(), kind)]);
    }
}

async fn sequences_report_their_highest_key(shard: Shard) {
    let next = async |deltas: &[u64]| {
        shard.try_put(pb::PutRequest { sequence_key_delta: deltas.to_vec(), ..put("/s", "") }).await
    };
    let first = next(&[2, 0]).await.unwrap();
    assert_eq!(first.key(), "/s-00000000000000000002-00000000000000000000");
    let request = pb::SequenceUpdatesRequest { shard: shard.id, key: "/s".into() };
    let updates = shard.stub.stream::<pb::SequenceUpdate>("GetSequenceUpdates", &request);
    let mut updates = updates.await.unwrap();
    assert_eq!(updates.one().await.highest_sequence_key, first.key());
    let second = next(&[1, 7]).await.unwrap();
    assert_eq!(second.key(), "/s-00000000000000000003-00000000000000000007");
    assert_eq!(updates.one().await.highest_sequence_key, second.key());
    for deltas in [0, u64::MAX] {
        assert_eq!(failure(next(&[deltas]).await).0, Code::InvalidArgument);
    }

    // A consumer deletes the keys that it has handled. Then the sequence begins again.
    for _ in 0..2 {
        let delete_ranges = vec![pb::DeleteRangeRequest::default()];
        shard.write(pb::WriteRequest { delete_ranges, ..Default::default() }).await.unwrap();
        shard.put("/seen", "").await;
        assert_eq!(next(&[1]).await.unwrap().key(), "/s-00000000000000000001");
        assert_eq!(updates.one().await.highest_sequence_key, "/s-00000000000000000001");
    }
}

/// The stub accepts messages of 4 MiB, as Oxia's clients do.
async fn large_requests_are_paged(shard: Shard) {
    let keys: Vec<_> = (0..6).map(|number| format!("{number:0>KEY_BYTES_MAX$}")).collect();
    let value = Bytes::from(vec![7; RECORD_BYTES_MAX]);
    // The second request reads more than one transaction can answer.
    for value in [value.clone(), Bytes::new(), value.clone()] {
        let puts = keys.iter().map(|key| put(key, value.clone())).collect();
        let answers =
            shard.write(pb::WriteRequest { puts, ..Default::default() }).await.unwrap().puts;
        assert!(answers.iter().all(|answer| answer.status() == Status::Ok));
    }
    let read = shard.read(keys.iter().map(|key| get(key)).collect()).await.unwrap();
    let scan: Vec<pb::RangeScanResponse> =
        shard.stub.call("RangeScan", &shard.range("", "")).await.unwrap();
    for records in [read, scan.into_iter().flat_map(|page| page.records).collect()] {
        assert!(records.len() == keys.len() && records.iter().all(|it| it.value() == value));
    }

    let puts: Vec<_> = (0..2_500).map(|number| put(&format!("/many/{number:04}"), "")).collect();
    let keys: Vec<_> = puts.iter().map(|put| put.key.clone()).collect();
    shard.write(pb::WriteRequest { puts, ..Default::default() }).await.unwrap();
    assert_eq!(shard.list(&shard.range("/many/", "/many//")).await, keys);
    let delete_ranges = vec![pb::DeleteRangeRequest::default()];
    shard.write(pb::WriteRequest { delete_ranges, ..Default::default() }).await.unwrap();
    assert_eq!(shard.list(&shard.range("", "")).await, [""; 0]);
}

async fn bad_input_gets_oxias_errors(shard: Shard) {
    let error = |code, reason: &str| (code, reason.to_owned());
    let (stub, invalid) = (&shard.stub, error(Code::InvalidArgument, ""));
    assert_eq!(
        failure(stub.clone().of("other").await),
        error(Code::NotFound, "NAMESPACE_NOT_FOUND")
    );
    let unknown = Shard { id: 1 << 40, ..shard.clone() };
    assert_eq!(
        failure(unknown.read(vec![get("a")]).await),
        error(Code::NotFound, "SHARD_NOT_FOUND")
    );
    for timeout_ms in [1_999, 300_001] {
        let expected = error(Code::InvalidArgument, "INVALID_SESSION_TIMEOUT");
        assert_eq!(failure(shard.create_session(timeout_ms).await), expected);
    }
    for (method, id) in [("KeepAlive", 0), ("KeepAlive", -1), ("KeepAlive", 7), ("CloseSession", 0)]
    {
        assert_eq!(
            failure(shard.session(method, id).await),
            error(Code::NotFound, "SESSION_NOT_FOUND")
        );
    }
    assert_eq!(failure(stub.call::<pb::Empty>("Read", &pb::Empty {}).await), invalid);
    assert_eq!(
        failure(stub.call::<pb::Empty>("Other", &pb::Empty {}).await).0,
        Code::Unimplemented
    );
    // Not protobuf; more items than fit into memory; longer than a message may be.
    for message in [vec![0xff; 9], [0x12, 0].repeat(1 << 20), vec![0; 17 << 20]] {
        let call = stub.open::<pb::Empty>("Write", None, stream::iter([Bytes::from(message)]));
        assert_eq!(failure(call.await), invalid);
    }

    let long = "k".repeat(3 * KEY_BYTES_MAX);
    assert_eq!(shard.get(&long).await.status(), Status::KeyNotFound);
    let index = pb::SecondaryIndex { index_name: "by".into(), secondary_key: long.clone() };
    for bad in [
        put(&long, ""),
        put("large", vec![0; VALUE_BYTES_MAX + 1]),
        pb::PutRequest { secondary_indexes: vec![index], ..put("indexed", "") },
        pb::PutRequest {
            sequence_key_delta: vec![1],
            expected_version_id: Some(-1),
            ..put("s", "")
        },
    ] {
        let mut stream = shard.write_stream().await.unwrap();
        stream.send(vec![put("before", "")]);
        stream.send(vec![put("beside", ""), bad]);
        stream.send(vec![put("after", "")]);
        assert_eq!(stream.responses.one().await.puts[0].status(), Status::Ok);
        assert_eq!(failure(stream.responses.next().await), invalid);
    }
    assert_eq!(shard.list(&shard.range("", &long)).await, ["before"]);
}

async fn a_namespace_is_created_trimmed_and_deleted(address: &str, kv: &Client) {
    let mq = MqClient::of(kv.clone()).await.unwrap().with_timeout(PATIENCE);
    let namespace = || "short".to_owned();
    let create = CreateOxiaNamespaceRequest {
        namespace: namespace(),
        shards: 2,
        notifications_retention_ms: 1_000,
        ..Default::default()
    };
    let created = mq.create_oxia_namespace(create.clone()).await.unwrap();
    assert_eq!(Vec::from_iter(created.shards.iter().map(|shard| shard.id)), [6, 7]);
    assert_eq!(mq.create_oxia_namespace(create).await.unwrap_err().kind, ErrorKind::Conflict);
    let stub = Stub::connect(address, "short").await;
    let shard = stub.shard(0);
    let start = shard.notifications(None).await.unwrap().one().await.offset;
    for (position, key) in [(0, "/a/b"), (1, "/b"), (0, "/a"), (1, "/a")] {
        stub.shard(position).put(key, key).await;
    }
    let page = ListOxiaKeysRequest { namespace: namespace(), limit: 2, ..Default::default() };
    let page = mq.list_oxia_keys(page).await.unwrap();
    assert_eq!(
        (page.keys, page.next),
        (vec!["/a".to_owned(), "/b".to_owned()], Some("/a/b".to_owned()))
    );
    let found =
        mq.get_oxia_record(GetOxiaRecordRequest { namespace: namespace(), key: "/b".into() });
    let found = found.await.unwrap().records.remove(0);
    assert_eq!((found.shard, &found.value[..]), (7, &b"/b"[..]));

    let mut notifications = eventually("the log is trimmed", async || {
        let is_empty = kv.prefix_scanner("/oxia/6/n").page().await.ok()??.records.is_empty();
        let mut stream = shard.notifications(Some(start)).await.ok().filter(|_| is_empty)?;
        let first = stream.one().await;
        assert!(first.timestamp == 0 && first.offset > start, "{first:?}");
        Some(stream)
    })
    .await;
    let store =
        kv.routes().await.unwrap().stores.into_iter().map(|store| store.address).min().unwrap();
    assert!(
        !http_get(&store, "/metrics").1.contains("flotilla_mq_oxia_notification_gaps_total 0\n")
    );

    let has_region = async |shard: i64| {
        let regions = kv.routes().await.ok()?.regions;
        Some(regions.iter().any(|region| region.start == format!("/oxia/{shard}/")))
    };
    for shard in [6, 7] {
        eventually("a split", async || has_region(shard).await?.then_some(())).await;
    }
    // While this rule exists, placement refuses to merge the region of shard 6.
    let rule = Rule {
        name: "pin".into(),
        prefix: "/oxia/6/".into(),
        replicas: Some(3),
        ..Rule::default()
    };
    kv.scheduling().submit(Order::SetRule(rule)).await.unwrap();
    let request = |force| DeleteOxiaNamespaceRequest { namespace: namespace(), force };
    let refused = mq.delete_oxia_namespace(request(false)).await.unwrap_err();
    assert!(refused.message.contains("has records"), "{refused}");
    mq.delete_oxia_namespace(request(true)).await.unwrap();
    let gone = (Code::NotFound, "SHARD_NOT_FOUND".to_owned());
    assert_eq!(failure(shard.try_put(put("late", "")).await), gone);
    assert_eq!(failure(notifications.next().await), gone);
    let left = kv.prefix_scanner("/oxia/6/").page().await.unwrap().unwrap().records;
    assert_eq!(Vec::from_iter(left.iter().map(|record| &record.key[..])), [b"/oxia/6/x"]);
    let all = mq.list_oxia_namespaces(ListOxiaNamespacesRequest {}).await.unwrap().namespaces;
    assert_eq!(Vec::from_iter(all.iter().map(|it| &*it.name)), ["default"]);

    eventually("a merge", async || (!has_region(7).await?).then_some(())).await;
    assert_ne!(has_region(6).await, Some(false));
    kv.scheduling().submit(Order::RemoveRule("pin".into())).await.unwrap();
    eventually("a refused merge is repeated", async || (!has_region(6).await?).then_some(())).await;
}
