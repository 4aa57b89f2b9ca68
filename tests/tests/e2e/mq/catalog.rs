//! Topics and groups: one truth with imports and exports, history, rollback, diff and audit.

use super::harness::{Gate, PATIENCE, cluster};
use flotilla_client::Client;
use flotilla_client::mq::{ErrorKind, MqClient, pb};
use flotilla_harness::cluster::Cluster;
use flotilla_harness::process::{command, run_within};
use flotilla_mq::{Services, Settings};
use futures::TryStreamExt;
use futures::future::join_all;
use serde_json::{Value, json};

const DEMO: &str = "../demo/rocketmq";

/// Runs `kv mq` against a gate.
pub struct Shell<'a>(pub &'a Gate);

impl Shell<'_> {
    /// What it prints, if it ends with this exit code.
    #[track_caller]
    pub fn ends(&self, code: i32, line: &str) -> String {
        let mut kv = command("kv");
        kv.args(["mq", "--timeout", "50s", "--servers", &self.0.address]).args(line.split(' '));
        let output = run_within(kv, PATIENCE);
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {text}");
        text
    }

    #[track_caller]
    pub fn ok(&self, line: &str) -> String {
        self.ends(0, line)
    }

    /// One field of every row.
    #[track_caller]
    pub fn column(&self, line: &str, field: &str) -> Vec<Value> {
        let rows = self.ok(&format!("{line} --json"));
        rows.lines().map(|row| serde_json::from_str::<Value>(row).unwrap()[field].take()).collect()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_catalog_is_what_was_imported_and_remembers_its_changes() {
    let (cluster, _) = cluster().await;
    let (gate, kv) = (Gate::start(&cluster, &[]).await, cluster.client().await);
    let shell = Shell(&gate);
    imported_records_are_changed_and_exported(&cluster, &shell);
    changes_of_several_brokers_are_compared_and_rolled_back(&shell);
    records_of_the_first_release_are_read_and_converted(&cluster, &kv, &shell).await;
    let embedded = Services::start(kv.clone(), "embedded", Settings::default()).unwrap();
    writers_at_two_servers_lose_nothing([&gate.mq, &embedded.client().with_timeout(PATIENCE)])
        .await;
    the_audit_log_is_bounded(&kv, &shell).await;
}

fn imported_records_are_changed_and_exported(cluster: &Cluster, shell: &Shell) {
    let group = "flink-tax-agg-job19";
    let cuts = format!("/mq/default/offset/{group}/d,/mq/default/topic/b");
    cluster.kv(&["region", "split", "--at", &cuts]);
    cluster.kv(&["import", "rocketmq", DEMO]);
    assert_eq!(shell.column("topic list", "name").len(), 1_226);
    assert_eq!(shell.column("group list", "name").len(), 328);
    assert_eq!(shell.column("topic list --type retry", "name").len(), 12);
    assert!(shell.column("offset list --topic notify_failed", "group").contains(&group.into()));

    shell.ok(r#"topic put cart-received --write-queues 3 --patch {"future":[1]}"#);
    shell.ok("topic put cart-received --permission 4");
    shell.ok("topic put %DLQ%billing");
    shell.ok("group delete RETURN_CONSUMER_E");
    shell.ok(&format!("offset commit {group} notify_failed 0=77"));
    shell.ok("offset delay 3=25 --broker broker-a");
    assert_eq!(shell.column("topic list --owner billing", "topic_type"), ["dead-letter"]);
    for (field, version) in [("topics", 1_251 + 3), ("groups", 334 + 1), ("delay_offsets", 135 + 1)]
    {
        assert_eq!(shell.column("versions", field), [version]);
    }
    let differences = shell.ends(1, &format!("diff folder {DEMO} --offsets --exit-code"));
    let is_deleted = |line: &&str| line.starts_with("+ offset RETURN_CONSUMER_E/");
    let (deleted, others): (String, String) =
        differences.split_inclusive('\n').partition(is_deleted);
    assert!(!deleted.is_empty(), "a group takes its offsets along");
    assert_eq!(
        others,
        "+ group RETURN_CONSUMER_E
~ offset flink-tax-agg-job19/notify_failed/0: 77 → 5
- topic %DLQ%billing
~ topic cart-received: future [1] → null
~ topic cart-received: perm 4 → 6
~ topic cart-received: writeQueueNums 3 → 6
"
    );
    let out = cluster.dir().join("exported").display().to_string();
    cluster.kv(&["export", "rocketmq", &out]);
    shell.ok(&format!("diff folder {out} --offsets --exit-code"));
    assert!(std::fs::read_to_string(out + "/delayOffset.json").unwrap().contains(r#""3": 25"#));

    cluster.kv(&["import", "rocketmq", DEMO, "--force"]);
    let actions = shell.column("history topic cart-received", "action");
    assert_eq!(actions, ["import", "update", "update", "import"]);
    assert!(shell.ok("rollback topic cart-received").contains("perm 6 → 4"));
}

fn changes_of_several_brokers_are_compared_and_rolled_back(shell: &Shell) {
    let ok = |line: &str| shell.ok(&format!("{line} --cluster two"));
    let column = |line: &str, field| shell.column(&format!("{line} --cluster two"), field);
    ok("group put billing --broker a");
    ok("group put billing --broker a.b --retries 3");
    ok("topic put orders --if-version 0 --actor ann");
    ok("topic put orders --broker a --read-queues 4 --actor bob");
    assert_eq!(ok("topic put orders --permission 6"), "nothing has changed\n");
    let differences =
        "~ group billing: retryMaxTimes 16 → 3\n~ topic orders: readQueueNums 4 → 8\n";
    assert_eq!(ok("diff brokers a a.b"), differences);
    assert_eq!(ok("diff topic orders 1"), "~ topic orders on a: readQueueNums 8 → 4\n");
    for (code, line, error) in [
        (3, "topic put orders --queues 1 --if-version 2", "on a.b has version 1, not 2"),
        (2, "topic put orders --permission 16", "perm = 16"),
        (1, "topic get order", "has no topic order"),
        (1, "rollback topic orders --to 9", "1 to 2 are kept"),
        (1, "diff brokers a c", "nothing of broker c"),
        (2, "offset commit billing orders 0=1", "one of a, a.b"),
    ] {
        let said = shell.ends(code, &format!("{line} --cluster two"));
        assert!(said.contains(error), "{line}: {said}");
    }
    ok("rollback topic orders --actor bob");
    assert_eq!(column("topic get orders", "version"), [3, 1]);
    ok("topic delete orders --actor bob");
    assert!(column("topic list", "name").is_empty());
    ok("rollback topic orders --actor ann");
    assert_eq!(column("topic get orders", "version"), [5, 3]);
    assert_eq!(column("audit --by bob", "action"), ["update", "rollback", "delete", "delete"]);

    ok("producer put shop --topics orders,refunds");
    ok("producer put shop --transactional true");
    let shop = json!({"topics": ["orders", "refunds"], "transactional": true, "attributes": {}});
    assert_eq!(column("producer get shop", "producer"), [shop]);
    shell.ok("topic put orders --broker a --cluster other");
    assert_eq!(column("diff clusters two other", "name"), ["billing", "billing", "shop", "orders"]);
}

async fn records_of_the_first_release_are_read_and_converted(
    cluster: &Cluster,
    kv: &Client,
    shell: &Shell<'_>,
) {
    let records = [
        ("/mq/old/file/topics.0json/0000000000", "{}"),
        ("/mq/old/topic/orders", r#"{"perm":6}"#),
        ("/mq/old/offset/billing/orders/0000000000", "\0\0\0\0\0\0\0\x07"),
    ];
    kv.put_list(records).await.unwrap();
    assert_eq!(shell.column("topic list --cluster old", "name"), ["orders"]);
    assert_eq!(shell.column("topic get orders --cluster old", "json"), [records[1].1]);
    assert_eq!(shell.column("offset list --cluster old", "offset"), [7]);
    let change = "topic put orders --permission 4 --cluster old";
    assert!(shell.ends(3, change).contains("kv export rocketmq"));
    let dir = cluster.dir().join("old").display().to_string();
    for step in ["export", "import"] {
        cluster.kv(&[step, "rocketmq", &dir, "--cluster", "old"]);
    }
    assert!(shell.ok(change).contains("perm 6 → 4"));
}

async fn writers_at_two_servers_lose_nothing(servers: [&MqClient; 2]) {
    const WRITERS: usize = 40;
    let (mq, cluster) = (servers[0], || "race".to_owned());
    let follow = pb::ReadAuditRequest { cluster: cluster(), after: None, follow: true };
    let mut pages = mq.read_audit(follow).await.unwrap();
    let put = |field: usize, value: u64, call_id| {
        let (cluster, name) = (cluster(), "orders".into());
        let patch_json = json!({ format!("field{field}"): value }).to_string();
        servers[field % 2].put_topic(pb::PutTopicRequest {
            cluster,
            name,
            patch_json,
            call_id,
            ..Default::default()
        })
    };
    for answer in join_all((0..WRITERS).map(|field| put(field, 1, 0))).await {
        assert_ne!(answer.unwrap().changes[0].call_id, 0);
    }
    let first = put(0, 2, 77).await.unwrap();
    put(0, 3, 0).await.unwrap();
    assert_eq!(put(0, 2, 77).await.unwrap(), first, "a late repeat");

    let (kind, name) = ("topic".into(), "orders".into());
    let request = pb::GetHistoryRequest { cluster: cluster(), kind, name, broker: String::new() };
    let kept = mq.get_history(request.clone()).await.unwrap().changes;
    assert_eq!((kept.len(), kept[15].json.matches("field").count()), (16, WRITERS));
    assert!(kept[15].json.contains(r#""field0":3"#));
    let wrong = pb::GetHistoryRequest { kind: "queue".into(), ..request };
    assert_eq!(mq.get_history(wrong).await.unwrap_err().kind, ErrorKind::Invalid);
    let mut versions = Vec::new();
    while versions.len() < WRITERS + 2 {
        let page =
            tokio::time::timeout(PATIENCE, pages.try_next()).await.unwrap().unwrap().unwrap();
        versions.extend(page.changes.iter().map(|change| change.version as usize));
    }
    assert_eq!(versions, Vec::from_iter(1..=WRITERS + 2));
}

async fn the_audit_log_is_bounded(kv: &Client, shell: &Shell<'_>) {
    let ok = |line: &str| shell.ok(&format!("{line} --cluster long"));
    for line in ["put gone", "delete gone", "put back", "delete back"] {
        ok(&format!("topic {line}"));
    }
    kv.add("/mq/long/topic-audit-head", 10_000 - 4).await.unwrap();
    for queues in 1..=4 {
        ok(&format!("topic put back --queues {queues}"));
    }
    let audit = ok("audit");
    assert!(audit.contains("10000 earlier changes") && !audit.contains("delete"), "{audit}");
    shell.ends(1, "history topic gone --cluster long");
    assert!(ok("history topic back").contains("delete"));
}
