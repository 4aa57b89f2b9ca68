//! TLS, tokens, grants and quotas on Oxia's port.

use super::harness::{PATIENCE, eventually};
use super::oxia_stub::{Shard, Stub, failure, get, put};
use flotilla_client::Credentials;
use flotilla_client::auth::Quotas;
use flotilla_client::mq::pb::{
    CreateOxiaNamespaceRequest, GetOxiaRecordRequest, ScanOxiaRecordsRequest,
};
use flotilla_client::mq::{ErrorKind, MqClient};
use flotilla_client::security::CA_FILE;
use flotilla_harness::playground::Playground;
use flotilla_harness::secure::add_user;
use flotilla_harness::wait;
use flotilla_mq::oxia::pb;
use flotilla_server::access::table;
use std::fs;
use std::path::Path;
use tonic::Code;

#[tokio::test(flavor = "multi_thread")]
async fn a_token_opens_only_the_namespaces_of_its_grants() {
    let dir = tempfile::tempdir().unwrap();
    let flags = ["--secure", "--oxia", "--oxia-shards", "1", "--stores", "1", "--regions", "1"];
    let playground = Playground::start(&dir.path().join("playground"), &flags);
    let (address, root) = (playground.oxia().unwrap(), playground.client().await);
    let create =
        CreateOxiaNamespaceRequest { namespace: "own".into(), shards: 1, ..Default::default() };
    let mq = MqClient::of(root.clone()).await.unwrap().with_timeout(PATIENCE);
    mq.create_oxia_namespace(create).await.unwrap();
    let anonymous = Credentials::from_ca(playground.tls_dir().unwrap().join(CA_FILE)).unwrap();
    let token = add_user(&root, "pulsar", &["oxia:own", "read:*", "write:*"]).await.unwrap();
    let user = anonymous.clone().with_token(&token).unwrap();
    let stub =
        eventually("the grant counts", async || Stub::new(address, &user).of("own").await.ok())
            .await;
    let shard = stub.shard(0);
    shard.put("a", "1").await;

    assert!(Stub::new(address, &Credentials::plaintext()).of("own").await.is_err());
    let (_, _, methods) =
        table().iter().find(|(start, ..)| start.contains(pb::SERVICES[0])).unwrap();
    // This request names the namespace `default`, or its shard 0.
    let request = pb::ReadRequest { shard: Some(0), gets: Vec::new() };
    for service in pb::SERVICES {
        for (credentials, code) in
            [(&anonymous, Code::Unauthenticated), (&user, Code::PermissionDenied)]
        {
            let mut stub = Stub::new(address, credentials);
            stub.service = service;
            for method in *methods {
                let denied = match *method {
                    "GetShardAssignments" => failure(stub.clone().of("default").await),
                    "WriteStream" => {
                        match (Shard { stub: stub.clone(), id: 0 }).write_stream().await {
                            Ok(mut stream) => failure(stream.responses.next().await),
                            denied => failure(denied),
                        }
                    }
                    _ => failure(stub.call::<pb::Empty>(method, &request).await),
                };
                assert_eq!(denied.0, code, "{service}/{method}");
            }
        }
    }

    // The grants for all keys do not reach the keys of a shard.
    let kv = flotilla_client::Client::builder().credentials(user.clone());
    let kv = kv.connect(&[playground.placement()]).await.unwrap().with_timeout(PATIENCE);
    assert!(kv.get("/oxia/0/t").await.unwrap_err().is_denied());
    let mq = MqClient::of(kv).await.unwrap().with_timeout(PATIENCE);
    let record =
        |namespace: &str| GetOxiaRecordRequest { namespace: namespace.into(), key: "a".into() };
    assert_eq!(mq.get_oxia_record(record("own")).await.unwrap().records[0].value, b"1");
    assert_eq!(mq.get_oxia_record(record("")).await.unwrap_err().kind, ErrorKind::Denied);
    wide_requests_are_audited(&shard, &mq, &dir.path().join("playground")).await;

    // A read that is larger than the quota of bytes waits for its own earlier pages.
    let root = root.with_timeout(PATIENCE);
    let set = async |quotas| root.auth().set_quotas("pulsar", quotas).await.unwrap();
    shard.put("large", vec![0; 900_000]).await;
    set(Quotas { bytes: 1 << 20, ..Default::default() }).await;
    assert_eq!(shard.read(vec![get("large"); 10]).await.unwrap().len(), 10);
    set(Quotas { requests_per_second: 1, ..Default::default() }).await;
    let refused = eventually("the quota counts", async || shard.read(Vec::new()).await.err()).await;
    assert_eq!(failure::<()>(Err(refused)), (Code::Unavailable, "RESOURCE_UNAVAILABLE".to_owned()));
    set(Quotas::default()).await;

    let mut notifications = shard.notifications(None).await.unwrap();
    notifications.one().await;
    let mut writes = shard.write_stream().await.unwrap();
    root.auth().revoke("pulsar", &["oxia:own".parse().unwrap()]).await.unwrap();
    assert_eq!(failure(notifications.next().await).0, Code::PermissionDenied);
    writes.send(vec![put("a", "2")]);
    assert_eq!(failure(writes.responses.next().await).0, Code::PermissionDenied);
    assert_eq!(failure(shard.read(vec![get("a")]).await).0, Code::PermissionDenied);
}

async fn wide_requests_are_audited(shard: &Shard, mq: &MqClient, logs: &Path) {
    let range = pb::DeleteRangeRequest {
        start_inclusive: "x".into(),
        end_exclusive: "y".into(),
        op_index: 0,
    };
    shard
        .write(pb::WriteRequest { delete_ranges: vec![range], ..Default::default() })
        .await
        .unwrap();
    let all = pb::RangeRequest { shard: Some(shard.id), ..Default::default() };
    shard.stub.call::<pb::RangeScanResponse>("RangeScan", &all).await.unwrap();
    let scan =
        ScanOxiaRecordsRequest { namespace: "own".into(), shard: shard.id, ..Default::default() };
    mq.scan_oxia_records(scan).await.unwrap();
    for parts in [
        ["pulsar", "/Write", "delete range of the Oxia namespace own from 'x' to 'y'"],
        ["pulsar", "/RangeScan", "dump of the Oxia namespace own"],
        ["pulsar", "/ScanOxiaRecords", "dump of the Oxia namespace own"],
    ] {
        let is_logged = || {
            let files = fs::read_dir(logs).unwrap().flatten();
            let text: String = files.filter_map(|it| fs::read_to_string(it.path()).ok()).collect();
            text.lines().any(|line| parts.iter().all(|part| line.contains(part)))
        };
        wait::until(PATIENCE, is_logged).unwrap_or_else(|_| panic!("no line has {parts:?}"));
    }
}
