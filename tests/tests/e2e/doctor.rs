//! `kv doctor` and `kv store can-stop` against real processes. Unit tests of `kv` cover the rules.

use flotilla_harness::cluster::{Cluster, Options};
use flotilla_harness::playground::{Kv, Playground, kv};
use flotilla_harness::process::{command, run_within, write_file};
use flotilla_harness::secure;
use flotilla_harness::wait::{require, until};
use serde_json::Value;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// Only a failing test waits so long.
const WAIT_MAX: Duration = Duration::from_secs(90);

fn can_stop(addresses: &str, words: &[&str]) -> Kv {
    kv(addresses, &[&["store", "can-stop"], words].concat())
}

/// Waits until `kv doctor` exits with `code`, and has a finding with each of the `texts`.
fn wait_for_findings(addresses: &str, code: i32, texts: &[&str]) -> Value {
    let found = until(WAIT_MAX, || {
        let said = kv(addresses, &["doctor", "--json", "--timeout", "2s"]);
        let is_expected = said.code == code && texts.iter().all(|text| said.out.contains(text));
        require(is_expected, format!("{said:?}")).map(|()| said.json().remove(0))
    });
    found.unwrap()
}

#[test]
fn three_peers_are_judged_while_one_and_then_two_of_them_hang() {
    let mut cluster = Cluster::new(Options::default());
    cluster.start_stores();
    let all = cluster.peer_addresses();
    let addresses = [0, 1, 2].map(|index| cluster.store_address(index));
    let wait_for_yes = |store: &str| {
        let yes = until(WAIT_MAX, || {
            let said = can_stop(&all, &[store, "--json", "--wait", "10s", "--timeout", "2s"]);
            require(said.code == 0, format!("{said:?}")).map(|()| said.json().remove(0))
        });
        yes.unwrap()
    };

    let yes = wait_for_yes(&addresses[0]);
    assert!(yes["groups"].as_u64() >= Some(2), "a region and placement: {yes}");
    assert_eq!(yes["lag"].as_array().unwrap().len(), 3, "{yes}");
    assert_eq!(can_stop(&all, &["99"]).code, 3);
    assert_eq!(can_stop(&all, &["three"]).code, 2);
    // The other findings about this cluster depend on the machine, for example on its free space.
    let healthy = until(WAIT_MAX, || {
        let report =
            wait_for_findings(&all, 1, &["no store knows of a complete backup", "roles are off"]);
        let mut findings = report["findings"].as_array().unwrap().iter();
        let expected = ["backup", "certificates", "disks"];
        let is_healthy = findings.all(|it| expected.iter().any(|check| it["check"] == *check));
        require(is_healthy, &report).map(|()| report["servers"].as_array().unwrap().len())
    });
    assert_eq!(healthy.unwrap(), 6);

    // Placement still lists the store as up, and the leaders may not have noticed anything.
    cluster.process(2).pause();
    let no = can_stop(&all, &[&addresses[0], "--timeout", "2s"]);
    assert!(no.code == 3 && no.out.contains("placement would have no quorum"), "{no:?}");
    wait_for_yes(&addresses[2]);
    let hangs = format!("at {} does not answer", addresses[2]);
    wait_for_findings(&all, 1, &[&hangs, "one more failure ends the quorum of Raft group"]);

    cluster.process(1).pause();
    let texts = [
        "no leader answers for Raft group",
        "placement has no leader",
        "majority-lost.md",
        "kvserver recover-cluster",
    ];
    wait_for_findings(&all, 3, &texts);
    assert_eq!(kv(&addresses[2], &["doctor", "--timeout", "500ms"]).code, 5);

    cluster.process(1).resume();
    cluster.process(2).resume();
    wait_for_yes(&yes["store"].to_string());
}

/// The names and the contents of all files in a bundle, as `tar` reads them.
fn unpack(bundle: &Path) -> String {
    let read = |flags: &str| {
        let mut tar = Command::new("tar");
        tar.arg(flags).arg(bundle);
        let said = Kv::from(run_within(tar, WAIT_MAX));
        assert!(said.code == 0 && said.err.is_empty(), "{said:?}");
        said.out
    };
    read("-tzf") + &read("-xzOf")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bundle_has_no_secrets_values_or_keys() {
    // In Base64, each text that begins with "plante" begins with PLANTED_BASE64.
    const PLANTED_BASE64: &str = "cGxhbnRl";
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("cluster");
    let cluster = Playground::start(&data, &["--secure", "--regions", "1"]);
    let secret = write_file(dir.path(), "secret", "planted-mq-secret\n");
    for words in [
        &["put", "planted-key", "planted-value"][..],
        &["region", "split", "--at", "planted-bound's"],
        &["key-groups", "add", "planted-group/"],
        &["rules", "set", "near", "--prefix", "planted-rule/", "--replicas", "3"],
        &["mq", "user", "put", "billing", "--secret-file", secret.to_str().unwrap()],
    ] {
        let done = until(WAIT_MAX, || {
            let said = cluster.kv(words);
            require(said.code == 0, format!("{said:?}"))
        });
        done.unwrap();
    }
    let root = cluster.client().await;
    let token = secure::add_user(&root, "support", &["monitor"]).await.unwrap();
    let other_token = secure::add_user(&root, "reader", &["read:a"]).await.unwrap();
    let (ca, bundle) = (cluster.tls_dir().unwrap().join("ca.pem"), dir.path().join("bundle.tgz"));
    let as_user = |token: &str, words: &[&str]| {
        let mut kv = command("kv");
        kv.args(["--placement", &cluster.placement()]).arg("--tls-ca").arg(&ca).args(words);
        kv.env("FLOTILLA_TOKEN", token);
        Kv::from(run_within(kv, WAIT_MAX))
    };
    let denied = as_user(&other_token, &["doctor"]);
    assert!(denied.code == 3 && denied.err.contains("monitor"), "{denied:?}");
    let yes = as_user(&token, &["store", "can-stop", "1", "--wait", "60s"]);
    assert_eq!(yes.code, 0, "{yes:?}");
    let write_bundle = |flags: &[&str]| {
        let words = ["doctor", "--timeout", "15s", "--bundle", bundle.to_str().unwrap()];
        let said = as_user(&token, &[&words, flags].concat());
        assert!(said.out.contains("ok        certificates"), "{said:?}");
        unpack(&bundle)
    };

    let (plain, with_keys) = (write_bundle(&[]), write_bundle(&["--bundle-keys"]));
    for part in [
        "findings.json",
        "regions.json",
        "policy.json",
        "store-3/warnings.json",
        "placement-1/settings.txt",
        "election_ticks",
        "flotilla_raft_leading_groups",
        "\"start_b64\": \"key-1\"",
        "split at '...'",
    ] {
        assert!(plain.contains(part), "no {part} in the bundle");
    }
    assert!(with_keys.contains(PLANTED_BASE64) && with_keys.contains("planted-bound"));
    let lines_with = |text: &str, word: &str| -> Vec<String> {
        text.lines().filter(|line| line.contains(word)).map(str::to_owned).collect()
    };
    for key in ["planted", PLANTED_BASE64] {
        assert_eq!(lines_with(&plain, key), [""; 0]);
    }
    let files = [data.join("secrets.key"), cluster.tls_dir().unwrap().join("key.pem")];
    let files = files.map(|file| std::fs::read_to_string(file).unwrap()).join("\n");
    let key_material = files.split_whitespace().filter(|word| word.len() >= 32);
    let planted = ["planted-value", "planted-mq-secret", "PRIVATE KEY", &token, &other_token];
    for secret in key_material.chain(planted) {
        assert_eq!(lines_with(&plain, secret), [""; 0]);
        assert_eq!(lines_with(&with_keys, secret), [""; 0]);
    }
}
