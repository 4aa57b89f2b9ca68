//! `kv backup` and `kv restore` with every kind of state, between secured clusters of different shapes.

use super::harness::PATIENCE;
use super::oxia_stub::{Shard, Stub, put};
use flotilla_client::mq::{MqClient, key_file};
use flotilla_client::security::CA_FILE;
use flotilla_client::{Client, Credentials, Op, Txn};
use flotilla_harness::playground::{Kv, Playground};
use flotilla_harness::process::write_file;
use flotilla_harness::secure::add_user;
use flotilla_harness::{oxia, wait};
use flotilla_mq::oxia::pb;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

fn start(dir: &Path, key: &Path, flags: &str) -> Playground {
    let flags = format!("--secure --oxia --secrets-key-file {} {flags}", key.display());
    let cluster = Playground::start(dir, &flags.split(' ').collect::<Vec<_>>());
    oxia::wait_ready(cluster.oxia().unwrap());
    cluster
}

fn run(cluster: &Playground, line: &str) -> Kv {
    cluster.kv(&format!("--timeout 20s {line}").split(' ').collect::<Vec<_>>())
}

fn ok(cluster: &Playground, line: &str) -> Kv {
    let said = run(cluster, line);
    assert_eq!(said.code, 0, "{line}: {said:?}");
    said
}

async fn first_shard(cluster: &Playground) -> Shard {
    let root = Credentials::from_dir(cluster.tls_dir().unwrap()).unwrap();
    let connect = async || Stub::new(cluster.oxia().unwrap(), &root).of("default").await;
    let stub = wait::until_async(PATIENCE, connect).await.unwrap();
    assert_eq!(stub.shards.len(), 2, "the namespace is that of the old cluster");
    stub.shard(0)
}

/// Connects with a user's token, and waits until the servers accept it.
async fn log_in(cluster: &Playground, token: &str) -> Client {
    let ca = Credentials::from_ca(cluster.tls_dir().unwrap().join(CA_FILE)).unwrap();
    let builder = Client::builder().credentials(ca.with_token(token).unwrap());
    let connect = async || {
        let client = builder.clone().connect(&[cluster.placement()]).await?;
        client.get("app/a").await.map(|_| client)
    };
    wait::until_async(PATIENCE, connect).await.unwrap()
}

/// What must be the same in both clusters.
const VIEWS: [&str; 6] = [
    "scan --prefix app/",
    "--json schedulers",
    "mq topic list",
    "mq log consume small paid 3",
    "mq user list",
    "--json oxia namespace list",
];

fn fill(old: &Playground, secret: &Path) {
    for line in [
        "store labels 1 zone=a",
        "store labels 2 zone=b",
        "store limit 1 9",
        "rules set near --prefix app/ --leaders zone=a",
        "rules set vital --prefix vital/ --replicas 3",
        "schedulers off merge",
        "schedulers set split-keys 123456",
        "key-groups add app/ --size 8MiB",
        "put --escapes --many app/a 1 app/\\xff 2",
        "put lease mine --ttl 1h",
        "seq next orders --step 100",
        "mq topic put orders --queues 4",
        "mq offset commit billing orders 0=120",
        "mq log create small",
        "mq log append small one two --topic paid --queue 3",
        "mq log create busy",
        &format!("mq user put billing --secret-file {}", secret.display()),
    ] {
        ok(old, line);
    }
}

/// Takes a backup while a log grows. Returns how many entries were acknowledged before it began.
async fn back_up_under_load(old: &Playground, dir: &str) -> u64 {
    let appender = MqClient::of(old.client().await).await.unwrap().log_appender("busy");
    let before = 20;
    for index in 0..before {
        appender.append(index.to_string()).await.unwrap();
    }
    let stop = Arc::new(AtomicBool::new(false));
    let stopped = Arc::clone(&stop);
    let load = tokio::spawn(async move {
        for index in (before..1_000_000).take_while(|_| !stopped.load(Ordering::Relaxed)) {
            assert_eq!(appender.append(index.to_string()).await.unwrap(), index);
        }
    });
    ok(old, &format!("backup {dir}"));
    stop.store(true, Ordering::Relaxed);
    load.await.unwrap();
    before
}

/// Each refusal leaves the cluster empty, so that the next attempt can run.
fn restore_after_refusals(new: &Playground, dir: &str, old_key: &Path, new_key: &Path) {
    let restore = format!("restore {dir} --map-stores 1=1 --skip-sequences 1000");
    let refused = run(new, &restore);
    let id = key_file::read(old_key).unwrap().remove(0).id;
    assert!(refused.code == 3 && refused.err.contains(&id), "{refused:?}");
    fs::write(new_key, [fs::read(new_key).unwrap(), fs::read(old_key).unwrap()].concat()).unwrap();
    // A store reads its key file again at most once per second.
    wait::until(PATIENCE, || {
        let refused = run(new, &restore);
        assert_eq!(refused.code, 3, "{refused:?}");
        wait::require(refused.err.contains("cannot satisfy the rule vital"), refused.err)
    })
    .unwrap();
    let notes = ok(new, &format!("{restore} --unmet-rules skip")).err;
    for note in ["rule vital is left out", "(zone=b) are left out", "3 users are left out"] {
        assert!(notes.contains(note), "{note}: {notes}");
    }
    let again = run(new, &restore);
    assert!(again.code == 3 && again.err.contains("not empty"), "{again:?}");

    for line in ["--json auth user list", "mq user list"] {
        let listed = ok(new, line).out;
        assert!(!listed.contains("reader") && !listed.contains("billing"), "{listed}");
    }
    assert!(ok(new, "auth mode").out.contains("on"));
    let plan = ok(new, &format!("restore {dir} --only-users --dry-run")).out;
    assert_eq!(plan, "would restore 2 users; 1 exist already\n");
    let notes = ok(new, &format!("restore {dir} --only-users")).err;
    for note in [
        "its own user twin",
        "valid again: user reader, with the grants [read:app/]",
        "valid again: MQ user default/billing",
    ] {
        assert!(notes.contains(note), "{note}: {notes}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_state_is_restored_into_a_cluster_of_another_shape() {
    let temporary = tempfile::tempdir().unwrap();
    let root = temporary.path();
    let (dir, secret) = (root.join("backup").display().to_string(), write_file(root, "s", "test"));
    let [old_key, new_key] = ["old.key", "new.key"].map(|name| root.join(name));
    key_file::add_key(&old_key).unwrap();
    key_file::add_key(&new_key).unwrap();

    let old = start(&root.join("old"), &old_key, "--oxia-shards 2 --split-at b,m");
    let client = old.client().await;
    fill(&old, &secret);
    let token = add_user(&client, "reader", &["read:app/"]).await.unwrap();
    client.auth().add_user("twin").await.unwrap();
    let shard = first_shard(&old).await;
    let version = shard.put("/kept", "value").await;
    let session_id = Some(shard.create_session(300_000).await.unwrap());
    shard.try_put(pb::PutRequest { session_id, ..put("/owned", "") }).await.unwrap();
    let held = client.lock("held").lease(Duration::from_secs(300)).acquire().await.unwrap();
    let acknowledged = back_up_under_load(&old, &dir).await;
    let late_token = client.lock("late").acquire().await.unwrap().token();
    let views = VIEWS.map(|view| ok(&old, view).out);
    drop((held, old));

    let new = start(&root.join("new"), &new_key, "--oxia-shards 1 --stores 1 --split-at app/m");
    let client = new.client().await;
    let own_token = add_user(&client, "twin", &["read:app/"]).await.unwrap();
    restore_after_refusals(&new, &dir, &old_key, &new_key);

    assert_eq!(VIEWS.map(|view| ok(&new, view).out), views);
    for (line, part) in [
        ("store labels 1", "zone=a"),
        ("rules", "near"),
        ("key-groups", "app/"),
        ("seq latest orders", "1100"),
        ("mq offset list billing", "120"),
        ("auth mode", "on"),
        ("regions", "/oxia/1/"),
    ] {
        let said = ok(&new, line);
        assert!(said.out.contains(part), "{line}: {said:?}");
    }
    assert_eq!(client.scheduling().overview().await.unwrap().stores[0].limit, 9);
    client.txn(Txn::new().then(Op::get("app/a")).then(Op::get("app/z"))).await.unwrap();
    ok(&new, &format!("mq check billing --secret-file {}", secret.display()));
    assert_ne!(client.get_record("lease").await.unwrap().unwrap().session, 0);
    assert!(client.lock("held").try_acquire().await.is_ok());
    assert!(client.lock("late").acquire().await.unwrap().token() > late_token);
    for token in [token, own_token] {
        assert!(log_in(&new, &token).await.put("app/a", "").await.unwrap_err().is_denied());
    }

    let mq = MqClient::of(client.clone()).await.unwrap();
    let end = mq.log_appender("busy").append("new").await.unwrap();
    let (mut reader, mut bodies) = (mq.log_reader("busy", None), Vec::new());
    while let Some(page) = reader.page().await.unwrap() {
        bodies.extend(page.into_iter().map(|entry| String::from_utf8(entry.body).unwrap()));
    }
    let expected: Vec<_> = (0..end).map(|index| index.to_string()).chain(["new".into()]).collect();
    assert!(end >= acknowledged && bodies == expected, "{end}: {bodies:?}");

    let shard = first_shard(&new).await;
    let kept = shard.get("/kept").await;
    let id = kept.version.as_ref().unwrap().version_id;
    assert!(kept.value.as_deref() == Some(b"value".as_slice()) && id > version.version_id);
    let changed =
        shard.try_put(pb::PutRequest { expected_version_id: Some(id), ..put("/kept", "") });
    assert_eq!(changed.await.unwrap().version.unwrap().version_id, id + 1);
    wait::until_async(PATIENCE, async || shard.get("/owned").await.version.is_none())
        .await
        .unwrap();
}
