//! `kv auth`, and how changes of users reach the servers.

use super::cluster::{Site, WAIT_MAX, http, parse};
use flotilla_client::Client;
use flotilla_client::auth::{AuthMode, PREFIX, REVOCATION_BOUND};
use flotilla_harness::playground::{Playground, kv};
use flotilla_harness::wait;
use serde_json::json;
use std::time::Instant;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_administrator_manages_users_with_kv_auth() {
    let peers = Site::start().await;
    let root = format!("--tls-dir={}", peers.authority.user_dir("root").display());
    let anonymous = format!("--tls-ca={}", peers.authority.bundle().display());
    let run = |identity: &str, line: &str| {
        let words = ["--timeout=60s", "--json"].into_iter().chain(identity.split(' '));
        kv(&peers.member(1), &Vec::from_iter(words.chain(line.split(' '))))
    };
    let ok = |identity: &str, line: &str| {
        let done = run(identity, line);
        assert!(done.code == 0 && done.err.is_empty(), "{line}: {done:?}");
        done.json()
    };
    let fails = |identity: &str, line: &str, code: i32, words: &str| {
        let done = run(identity, line);
        assert!(done.code == code && done.err.contains(words), "{line}: {done:?}");
    };
    assert_eq!(ok(&anonymous, "auth mode")[0]["mode"], "off");
    fails(&anonymous, "auth user add intruder", 3, "only root and administrators");
    ok(&root, "auth user add ops");
    ok(&root, "auth grant ops admin");
    fails(&root, "auth user add ops", 3, "exists");
    fails(&root, "auth grant nobody monitor", 3, "there is no user nobody");
    fails(&root, "auth grant ops write:a/*", 2, "no wildcard");
    let created = ok(&root, "auth token create ops").remove(0);
    let (token, id) = (created["token"].as_str().unwrap(), created["id"].as_str().unwrap());
    let file = peers.cluster.dir().join("ops.token");
    std::fs::write(&file, format!("{token}\n")).unwrap();
    let ops = format!("{anonymous} --token-file={}", file.display());

    let backup = peers.cluster.dir().join("backup.jsonl").display().to_string();
    assert_eq!(run(&root, &format!("dump --file {backup}")).code, 0);

    ok(&root, "auth mode on");
    let loaded = run(&root, &format!("load {backup}"));
    assert!(loaded.code == 0 && loaded.err.contains("roles are on"), "{loaded:?}");
    assert_eq!(peers.root.auth().list().await.unwrap().mode(), AuthMode::On);
    assert_eq!(
        ok(&ops, "auth whoami"),
        [json!({"user": "ops", "grants": ["admin"], "mode": "on"})]
    );
    ok(&ops, "auth user add billing");
    fails(&ops, "auth quota billing --bytes 32KiB", 2, "at least 1 MiB");
    ok(&ops, "auth quota billing --bytes 1MiB --connections 7");
    let quotas = &ok(&ops, "auth quota billing --connections 0")[0]["quotas"];
    assert!(quotas["bytes"] == 1 << 20 && quotas["connections"] == 0, "{quotas}");
    let users = ok(&ops, "auth user list");
    assert!(users.len() == 2 && users[1]["tokens"][0]["id"] == id, "{users:?}");
    let newest = &ok(&ops, "auth history --limit 1")[0];
    assert!(newest["actor"] == "ops" && newest["change"] == "quota billing bytes=1048576");
    peers.wait_for_log(&["audit", "ops", "user add billing"]);
    assert!(!run(&root, "scan --prefix /flotilla-auth/").out.contains(token));

    ok(&root, &format!("auth token remove ops {id}"));
    fails(&ops, "auth user list", 3, "the token is not valid");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_bring_the_users_back_into_one_region() {
    let peers = Site::start().await;
    peers.add_user("reader", "read:*").await;
    let scheduling = peers.root.scheduling();
    scheduling.remove_key_group(PREFIX).await.unwrap();
    let split = async || scheduling.split_at([format!("{PREFIX}history/")]).await;
    wait::until_async(WAIT_MAX, split).await.unwrap();
    let is_declared = async || scheduling.key_group(PREFIX.as_bytes()).await.unwrap().is_some();
    wait::until_async(WAIT_MAX, is_declared).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_administrator_who_revokes_itself_blames_no_server_long() {
    let peers = Site::start().await;
    let token = peers.with_token(&peers.add_user("ops", "admin").await);
    peers.set_mode(AuthMode::On).await;
    let builder = Client::builder().credentials(token).timeout(WAIT_MAX);
    let ops = builder.connect(&[peers.member(0)]).await.unwrap();
    let revoked = ops.auth().revoke("ops", &parse("admin")).await.unwrap();
    assert_eq!(revoked.unconfirmed, [""; 0]);
}

#[test]
fn users_need_tls() {
    let dir = tempfile::tempdir().unwrap();
    let playground = Playground::start(dir.path(), &["--stores", "1"]);
    let done = playground.kv(&["auth", "user", "add", "billing"]);
    assert!(done.code == 3 && done.err.contains("--tls-dir"), "{done:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_misses_a_revocation_serves_no_user_after_the_bound_long() {
    let peers = Site::start().await;
    let token = peers.add_user("watcher", "monitor").await;
    peers.set_mode(AuthMode::On).await;
    let late = peers.channel(&peers.store(2), &peers.with_token(&token));
    assert_eq!(http(&late, "/status", None).await.0, 200);

    peers.cluster.process(2).pause();
    // The others have elected leaders when a write succeeds.
    let serves = async || peers.root.add("/flotilla-auth/test", 1).await;
    wait::until_async(WAIT_MAX, serves).await.unwrap();
    let begun = Instant::now();
    let revoked = peers.root.auth().revoke("watcher", &parse("monitor")).await.unwrap();
    assert!(begun.elapsed() > REVOCATION_BOUND / 2, "{revoked:?}");

    // Without the others it cannot learn of the change.
    (0..2).for_each(|peer| peers.cluster.process(peer).pause());
    peers.cluster.process(2).resume();
    let late = peers.channel(&peers.store(2), &peers.with_token(&token));
    assert_eq!(http(&late, "/v1/get", Some(r#"{"key":"a"}"#)).await.0, 503);
    assert_eq!(http(&late, "/status", None).await.0, 200, "monitoring needs no lease");
    let as_root = peers.channel(&peers.store(2), &peers.as_root());
    assert_eq!(http(&as_root, "/status", None).await.0, 200);

    (0..2).for_each(|peer| peers.cluster.process(peer).resume());
    let is_denied = async || http(&late, "/status", None).await.0 == 403;
    wait::until_async(WAIT_MAX, is_denied).await.unwrap();
}
