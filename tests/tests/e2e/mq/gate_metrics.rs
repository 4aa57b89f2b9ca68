//! The metrics of a gate after known requests, and its settings file.

use super::harness::{Gate, PATIENCE};
use super::oxia_stub::{Stub, put};
use crate::observe::Metrics;
use flotilla_client::mq::{MqClient, pb};
use flotilla_harness::cluster::{Cluster, Options};
use flotilla_harness::process::{free_address, write_file};
use flotilla_mq::remoting::{self, Command, code};

async fn commit(mq: &MqClient, group: &str, offset: i64) {
    let at = pb::QueueOffset { topic: "orders".into(), broker: String::new(), queue: 0, offset };
    let (group, offsets) = (group.into(), vec![at]);
    mq.commit_offsets(pb::CommitOffsetsRequest { group, offsets, ..Default::default() })
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gate_reports_requests_and_lag_and_reloads_its_settings() {
    let cluster = Cluster::start(Options { stores: 1, regions: 1, ..Options::default() }).await;
    let file = write_file(cluster.dir(), "gate.toml", "memory_budget_mib = 200");
    let (oxia, path) = (free_address(), file.display().to_string());
    let flags = ["--oxia-addr", &oxia, "--oxia-shards", "1", "--gate-config", &path];
    let gate = Gate::start(&cluster, &flags).await;
    let metrics = Metrics(gate.address.clone());
    // The port answers when the cluster has the feature level for transactions.
    flotilla_harness::oxia::wait_ready(&oxia);

    let queues = vec![pb::QueueEnds { topic: "orders".into(), queue: 0, start: 0, end: 100 }];
    let ends = pb::ReportQueueEndsRequest { queues, ..Default::default() };
    gate.mq.report_queue_ends(ends).await.unwrap();
    for (group, offset) in [("billing", 30), ("audit", 95), ("current", 100)] {
        commit(&gate.mq, group, offset).await;
    }
    metrics.wait_for("flotilla_mq_lag_messages", |lag| lag == 75).await;
    let lag = |group: &str| {
        metrics.get(&format!(
            "flotilla_mq_consumer_lag_messages{{cluster=\"default\",group=\"{group}\"}}"
        ))
    };
    assert_eq!(["billing", "audit", "current"].map(lag), [70, 5, 0]);
    assert_eq!(metrics.get("flotilla_mq_lagging_groups"), 2);
    assert_eq!(metrics.requests("mq", "Offsets/CommitOffsets"), 3);

    for request in [Command::new(code::GET_ROUTE).with("topic", "orders"), Command::new(54_321)] {
        remoting::call(&gate.rocketmq, request, PATIENCE).await.unwrap();
    }
    assert_eq!(["get_route", "other"].map(|name| metrics.requests("rocketmq", name)), [1, 1]);
    assert_eq!(metrics.errors("rocketmq", "invalid"), 1);

    let shard = Stub::connect(&oxia, "default").await.shard(0);
    shard.put("/a", "1").await;
    let mut stream = shard.write_stream().await.unwrap();
    for key in ["/b", "/c"] {
        stream.send(vec![put(key, "1")]);
        stream.responses.one().await;
    }
    shard.get("/a").await;
    metrics.wait_for("flotilla_requests_total{api=\"oxia\",operation=\"Read\"}", |n| n == 1).await;
    assert_eq!((metrics.requests("oxia", "Write"), metrics.errors("oxia", "cancelled")), (3, 0));
    assert!(metrics.get("flotilla_mq_oxia_connections") >= 1);
    metrics.check_process();

    let store = Metrics(cluster.store_address(0));
    assert_eq!(store.requests("kv", "txn"), 0, "the gate is no client");
    assert!(store.requests("internal", "txn") >= 3);

    assert_eq!(metrics.get("flotilla_server_memory_budget_bytes"), 200 << 20);
    metrics.reload(&gate.process, &file, "memory_budget_mib = 300", "ok").await;
    metrics.reload(&gate.process, &file, "memory_budget_mib = 400\nroom = 'a'", "failed").await;
    assert_eq!(metrics.get("flotilla_server_memory_budget_bytes"), 300 << 20);
}
