//! Nothing but `kv auth mode` turns roles off, and the audit log has the wide requests.

use super::super::doors::cluster::http;
use super::{Person, Site, WAIT_MAX, page};
use flotilla_client::Expected;
use flotilla_client::auth::AuthMode;
use flotilla_harness::process::{command, run_within};
use flotilla_harness::wait;
use std::fs;

const HEAD: &str = "/flotilla-auth/head";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_delete_missing_record_or_forgotten_flag_turns_roles_off() {
    let mut site = Site::start().await;
    site.set_mode(AuthMode::On).await;
    no_certificate_changes_the_mode(&site).await;
    let mark = site.cluster.store_dir(0).join("roles");
    // The field of the mode, with the value `on`.
    let is_on = |mark: &Vec<u8>| mark.windows(2).any(|field| field == [0x10, 2]);
    wait::until(WAIT_MAX, || fs::read(&mark).is_ok_and(|mark| is_on(&mark))).unwrap();
    let saved = fs::read(&mark).unwrap();

    // As after a recovery that has lost the region of the users: only a data directory knows the mode.
    site.set_mode(AuthMode::Off).await;
    site.root.delete_range("/flotilla-auth/", "/flotilla-auth0").await.unwrap();
    site.cluster.kill_stores();
    fs::write(&mark, saved).unwrap();
    let mut forgetful = command("kvserver");
    forgetful.args(["run", "--addr", &site.store(0), "--peers", &site.cluster.peer_addresses()]);
    forgetful.arg("--dir").arg(site.cluster.store_dir(0));
    let ended = run_within(forgetful, WAIT_MAX);
    let message = String::from_utf8_lossy(&ended.stderr);
    assert!(!ended.status.success() && message.contains("with --tls-dir"), "{message}");

    (0..3).for_each(|index| site.cluster.store(index).set_flag("--log-level", "error,audit=off"));
    site.cluster.start_stores();
    for index in 0..3 {
        page(&site.store(index), "/status", &site.anonymous(), 401, "").await;
    }
    wide_requests_are_audited(&site).await;
}

async fn no_certificate_changes_the_mode(site: &Site) {
    for holder in ["users/root", "nodes/peer-0"] {
        for line in [
            "delete --prefix / --include-services",
            "delete --prefix /flotilla-auth/",
            "delete /flotilla-auth/head",
            "put /flotilla-auth/head x",
            "append /flotilla-auth/head x",
        ] {
            Person::certified(site, holder).gets(line, 3, "only `kv auth mode`");
        }
    }
    let as_node = site.channel(&site.store(1), &site.as_node());
    let (status, body) = http(
        &as_node,
        "/v1/delete",
        Some(r#"{"prefix":"/","include_services":true,"timeout_ms":60000}"#),
    )
    .await;
    assert_eq!(status, 403, "{body}");
    // A restore writes the head again, with the same mode.
    let head = site.root.get_record(HEAD).await.unwrap().unwrap();
    site.root.put_if(HEAD, head.value, Expected::Revision(head.mod_revision)).await.unwrap();
}

async fn wide_requests_are_audited(site: &Site) {
    let node = Person::certified(site, "nodes/peer-0");
    node.gets("put kept/a 1 --keep-lifetime", 0, "");
    for (line, subject) in [
        ("delete --prefix app/", "delete range from 'app/' to 'app0'"),
        ("delete --prefix kept/ --keep-locks", "delete range from 'kept/' to 'kept0'"),
        ("dump", "dump from ''"),
    ] {
        node.gets(line, 0, "");
        site.wait_for_log(&["audit", "(node)", subject]);
    }
    let as_root = site.channel(&site.store(1), &site.as_root());
    http(&as_root, "/v1/delete", Some(r#"{"prefix":"json/"}"#)).await;
    site.wait_for_log(&["audit", "root", "/v1/delete", "json/"]);
    page(&site.store(1), "/api/keys?prefix=/oxia/", &site.as_root(), 200, "rows").await;
    site.wait_for_log(&["audit", "root", "/api/keys", "scan from '/oxia/'"]);
}
