//! `kv oxia`, and the console's view of the namespaces.

use super::oxia_stub::Stub;
use flotilla_harness::playground::{Kv, Playground};
use flotilla_harness::{http, wait};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(60);

pub fn oxia(cluster: &Playground, line: &str) -> Kv {
    let words: Vec<&str> = ["--timeout=30s", "oxia"].into_iter().chain(line.split(' ')).collect();
    cluster.kv(&words)
}

#[track_caller]
pub fn ok(cluster: &Playground, line: &str) -> Kv {
    let kv = oxia(cluster, line);
    assert_eq!(kv.code, 0, "{line}: {}", kv.err);
    kv
}

#[tokio::test(flavor = "multi_thread")]
async fn kv_oxia_manages_namespaces_and_shows_their_records() {
    let dir = tempfile::tempdir().unwrap();
    let flags = ["--oxia", "--oxia-shards=2", "--regions=1"];
    let cluster = &Playground::start(&dir.path().join("cluster"), &flags);

    let created = ok(cluster, "namespace create shop --shards 3 --retention 10m");
    assert_eq!(created.out, "created shop, shards: 3\n");
    let listed = ok(cluster, "namespace list").out;
    let cells: Vec<&str> = listed.split_whitespace().skip(4).collect();
    assert_eq!(cells.join(" "), "default serving 2 1h shop serving 3 10m");
    assert_eq!(ok(cluster, "namespace list --json").json()[1]["shards"][2]["hash_max"], u32::MAX);
    for (line, code) in [
        ("namespace create shop", 3),
        ("namespace create a/b", 2),
        ("namespace create empty --shards 0", 2),
        ("namespace delete absent", 1),
        ("ls --namespace absent", 1),
        ("get /absent", 1),
        (r"get \xff --escapes", 2),
    ] {
        assert_eq!(oxia(cluster, line).code, code, "{line}");
    }
    the_console_shows_a_region_for_each_shard(cluster);
    records_are_listed_and_read(cluster).await;

    let refused = oxia(cluster, "namespace delete shop");
    assert!(refused.code == 3 && refused.err.contains("--force"), "{refused:?}");
    assert_eq!(ok(cluster, "namespace delete shop --force").out, "deleted shop\n");
    assert_eq!(ok(cluster, "namespace list --json").json().len(), 1);
}

fn the_console_shows_a_region_for_each_shard(cluster: &Playground) {
    let report = || {
        let (_, body) = http::get(&cluster.placement(), "/oxia").ok()?;
        let report: Value = serde_json::from_str(&body).ok()?;
        let led = report["shards"]["rows"].as_array()?.iter().filter(|it| it["leader_store"] != 0);
        let regions: BTreeSet<u64> = led.filter_map(|shard| shard["region"].as_u64()).collect();
        (regions.len() == 5).then_some(report)
    };
    let report = wait::until(PATIENCE, report).expect("five shards in five regions with leaders");
    let shop = json!({
        "name": "shop", "deleting": false, "shards": 3, "notifications_retention_ms": 600_000,
    });
    assert_eq!(report["namespaces"]["rows"][1], shop);
}

async fn records_are_listed_and_read(cluster: &Playground) {
    let stub = Stub::connect(cluster.oxia().unwrap(), "shop").await;
    for (number, key) in ["/a/2", "/a/1/x", "/a", "/a/1", "/b/new\nline"].into_iter().enumerate() {
        stub.shard(number % 3).put(key, "value").await;
    }
    let ls = |rest: &str| ok(cluster, &format!("ls --namespace shop{rest}"));
    assert_eq!(ls("").out, "/a\n/a/1\n/a/2\n/b/new\\nline\n/a/1/x\n");
    assert_eq!(ls(" /").out, "/a\n");
    assert_eq!(ls(" /a/").out, "/a/1\n/a/2\n");
    assert_eq!(ls(" /a --limit 1 --json").json(), [json!({"key": "/a/1"})]);
    assert_eq!(ok(cluster, "ls").out, "");

    assert_eq!(ok(cluster, r"get /b/new\nline --namespace shop --escapes").out, "value\n");
    let record = ok(cluster, "get /a/1 --namespace shop --json").json().remove(0);
    let fields = ["value", "modifications_count", "session"].map(|name| &record[name]);
    assert_eq!(json!(fields), json!(["value", 0, null]));
}
