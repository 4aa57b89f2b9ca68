//! `kv restore` brings topics, groups and offsets back into a running cluster.

use super::{User, start, until};
use serde_json::Value;

fn offsets(user: &User, selection: &str) -> Vec<i64> {
    let rows = user.run(&format!("kv mq offset list {selection} --json")).json();
    rows.iter().map(|row| row["offset"].as_i64().unwrap()).collect()
}

fn generation(user: &User) -> Value {
    user.json("kv mq offset generation billing --json")["number"].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_delete_of_offsets_is_undone() {
    let (_cluster, user) = start(1).await;
    until(|| user.run("kv mq topic put orders --queues 2").code == 0);
    for words in [
        "group put billing --retries 5",
        "offset commit billing orders 0=120 1=98",
        "offset commit billing.eu orders 0=7",
        "offset commit billing.eu audit 0=8",
        "offset commit billing orders 0=1 --cluster other",
        "offset policy billing --rule forward",
        "offset delay 3=24 --broker default",
        "offset generation billing 3 gone",
    ] {
        user.ok(&format!("kv mq {words}"));
    }
    user.ok("kv backup b");
    a_deleted_group_comes_back(&user);
    present_offsets_need_the_flag(&user);
    a_raw_delete_sets_no_counter_back(&user);
    for (flags, code, text) in [
        ("--group none", 1, "default, other"),
        ("--group ''", 2, "--group"),
        ("--replace", 2, "needs --prefix"),
        ("--prefix app/ --replace", 2, "only for /mq/"),
        ("--prefix /oxia/ --topic orders", 2, "below /mq/"),
        ("--prefix /mq-follow/", 2, "whole restore"),
        ("--group billing --same-regions", 2, "cannot be used"),
    ] {
        user.fails(&format!("kv restore b {flags}"), code, text);
    }
    user.ok("kv mq offset delete billing --cluster other");
    user.ok(r#"kv put /mq-standby/role/other '{"role":"demoted"}'"#);
    until(|| user.run("kv restore b --cluster other --dry-run").code == 3);
    user.fails("FLOTILLA_CLUSTER=other kv restore b --group billing", 3, "demoted");
    assert!(offsets(&user, "--cluster other").is_empty());
}

fn a_deleted_group_comes_back(user: &User) {
    user.ok("kv mq offset generation billing 4 && kv mq offset delete --prefix billing");
    let restore = "kv restore b --prefix /mq/default/offset/billing/";
    let before = user.ok("kv scan --prefix /mq/");
    let plan = user.ok(&format!("{restore} --dry-run"));
    assert!(plan.contains("none → 120") && plan.contains("would restore 2 records"), "{plan}");
    assert_eq!(user.ok("kv scan --prefix /mq/"), before);
    assert!(user.ok(&format!("{restore} --actor ada")).contains("none → 98"));
    assert_eq!(offsets(user, ""), [120, 98]);
    assert_eq!(user.json(&format!("{restore} --json"))["restored"], 0);
    assert!(user.ok("kv mq audit --by ada").contains("restore"));
    assert!(user.ok("kv mq offset policy billing").contains("forward"));
    assert_eq!(generation(user), 3);
    user.fails("kv mq offset commit billing orders 0=1 --generation 3 --member gone", 3, "join");
    user.ok("kv mq offset report audit 0=2");
    user.fails("kv restore b --topic audit", 0, "beyond the reported end");
    assert_eq!(offsets(user, "billing.eu"), [8]);
}

fn present_offsets_need_the_flag(user: &User) {
    user.ok("kv mq offset commit billing orders 0=150 && kv mq offset generation billing 7 new");
    user.ok("kv delete /mq/default/offset/billing/orders/default/0000000001");
    user.fails("kv restore b --group billing", 0, "--replace");
    user.fails("kv restore b --group billing --replace", 3, "has members");
    assert_eq!(offsets(user, "billing"), [150, 98]);
    user.ok("kv mq offset generation billing 8 && kv restore b --group billing --replace");
    assert_eq!(offsets(user, "billing"), [120, 98]);
    assert_eq!(generation(user), 8);
}

fn a_raw_delete_sets_no_counter_back(user: &User) {
    user.ok("kv mq topic put orders --queues 3 && kv mq topic put orders --queues 4");
    let counters = || {
        let keys = ["topic-version/default", "topic-audit-head", "group-audit-head"];
        let mut all = keys.map(|key| user.json(&format!("kv get /mq/default/{key}"))).to_vec();
        all.push(user.json("kv mq topic get orders --json")["version"].clone());
        Vec::from_iter(all.iter().map(|it| it.as_u64().unwrap()))
    };
    user.fails("kv delete --prefix /m", 3, "--keep-services");
    user.fails("kv delete --prefix /m --dry-run", 3, "--keep-services");
    let listed = user.fails("kv delete --prefix /m --include-services --dry-run", 0, "");
    assert!(listed.out.contains("/mq/default/topic/orders/default\n"), "{listed:?}");
    for wrong in ["", "--previous", "--if-exists", "b"] {
        user.fails(&format!("kv delete a {wrong} --dry-run"), 2, "");
    }
    let before = counters();
    user.ok("kv delete --prefix /mq/");
    user.ok("kv restore b --prefix /mq/");
    let after = counters();
    assert!(before.iter().zip(&after).all(|(old, new)| old < new), "{before:?} {after:?}");
    assert_eq!(offsets(user, ""), [8, 7, 120, 98]);
    assert_eq!(offsets(user, "--cluster other"), [1]);
    assert_eq!(user.json("kv mq topic get orders --json")["topic"]["read_queues"], 2);
    assert_eq!(user.json("kv mq offset delay --json")["offset"], 24);
    assert!(user.ok("kv mq audit").contains("restore"));
    assert_eq!(user.json("kv restore b --cluster default --json")["merged"], 0);
}
