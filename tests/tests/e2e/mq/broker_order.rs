//! A broker's requests take effect in order, and its death and restart are recognised.

use super::harness::{Gate, cluster, counter, eventually};
use super::mock_broker::{Broker, ask, body, has_no_route, ok, route, route_query};
use super::mock_process::BrokerProcess;
use flotilla_harness::process::free_ports;
use flotilla_mq::remoting::{Command, code};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::time::sleep;

#[tokio::test(flavor = "multi_thread")]
async fn an_old_request_of_a_broker_undoes_no_newer_one() {
    let (cluster, _) = cluster().await;
    let (gate, other) = (Gate::start(&cluster, &[]).await, Gate::start(&cluster, &[]).await);
    a_gate_stalls(&gate, &other).await;
    requests_on_one_connection_keep_their_order(&gate).await;
    tokio::join!(
        a_dns_name_dies(&gate),
        a_proxy_hides_the_death(&gate, &other),
        a_restart_resets_the_permission(&gate),
        odd_values_cost_no_route(&gate),
    );
}

fn registration(broker: &Broker) -> Command {
    broker.registration([broker.name, "shared"])
}

async fn served(process: &mut BrokerProcess, gate: &Gate, request: Command) {
    process.call(&gate.rocketmq, request).await.ok().unwrap();
}

/// Linearizable.
async fn members(gate: &Gate, name: &str) -> Value {
    let mut info = body(gate, Command::new(code::GET_CLUSTER_INFO)).await;
    info["brokerAddrTable"][name]["brokerAddrs"].take()
}

fn refusals(gate: &Gate) -> u64 {
    counter(&gate.address, "flotilla_mq_remoting_refusals_total")
}

async fn a_gate_stalls(healthy: &Gate, stalled: &Gate) {
    let [restarted, killed, unplugged, demoted] =
        ["restarted", "killed", "unplugged", "demoted"].map(|name| Broker::new(name, 0));
    let mut processes: [BrokerProcess; 4] = Default::default();
    for (broker, process) in [&restarted, &killed, &unplugged, &demoted].iter().zip(&mut processes)
    {
        for gate in [healthy, stalled] {
            served(process, gate, registration(broker)).await;
        }
    }
    let [mut first, mut second, mut third, mut fourth] = processes;
    let (late, mut successors) = (&stalled.rocketmq, BrokerProcess::default());
    // This returns when all threads have stopped, so the gate reads no request before its stall.
    stalled.process.pause();

    first.send(late, restarted.request(code::UNREGISTER_BROKER)).await;
    served(&mut first, healthy, restarted.request(code::UNREGISTER_BROKER)).await;
    drop(first);
    served(&mut successors, healthy, registration(&restarted)).await;

    // Two masters send their last registration. The connections of one stay open, as after a power cut.
    second.send(late, registration(&killed)).await;
    drop((second, killed));
    let from_unplugged = third.send(late, registration(&unplugged)).await;
    let new_masters = ["killed", "unplugged"].map(|name| Broker::new(name, 0));
    for master in &new_masters {
        served(&mut successors, healthy, registration(master)).await;
    }

    let from_demoted = fourth.send(late, registration(&demoted)).await;
    served(&mut fourth, healthy, registration(&demoted).with("brokerId", 2)).await;

    // The length of the stall.
    sleep(Duration::from_millis(2_500)).await;
    stalled.process.resume();
    assert_ne!(third.receive(late, from_unplugged).await.code, code::SUCCESS);
    assert_eq!(fourth.receive(late, from_demoted).await.code, code::SUCCESS);
    eventually("three refusals", async || (refusals(stalled) >= 3).then_some(())).await;
    for master in new_masters.iter().chain([&restarted]) {
        assert_eq!(members(healthy, master.name).await, json!({"0": master.address}));
    }
    assert_eq!(members(healthy, "demoted").await, json!({"2": demoted.address}));
}

async fn requests_on_one_connection_keep_their_order(gate: &Gate) {
    let (broker, mut process) = (Broker::new("pipelined", 0), BrokerProcess::default());
    for _ in 0..5 {
        process.send(&gate.rocketmq, registration(&broker)).await;
        served(&mut process, gate, broker.request(code::UNREGISTER_BROKER)).await;
    }
    assert!(has_no_route(gate, broker.name).await);
}

/// A broker that is registered as `localhost`, and its port.
async fn named(name: &'static str) -> (Broker, TcpListener) {
    let (mut broker, port) = (Broker::new(name, 0), free_ports(1));
    broker.address = format!("localhost:{port}");
    (broker, TcpListener::bind(("127.0.0.1", port)).await.unwrap())
}

async fn leaves(gate: &Gate, name: &str) {
    eventually(name, async || has_no_route(gate, name).await.then_some(())).await;
}

async fn a_dns_name_dies(gate: &Gate) {
    let ((broker, port), mut process) = (named("named").await, BrokerProcess::default());
    served(&mut process, gate, registration(&broker)).await;
    drop((port, process));
    leaves(gate, broker.name).await;
}

/// The gates cannot dial this broker, because its address has no port.
async fn a_proxy_hides_the_death(gate: &Gate, other: &Gate) {
    let (mut broker, mut process) = (Broker::new("hidden", 0), BrokerProcess::default());
    broker.address = "unreachable".into();
    for gate in [gate, other] {
        served(&mut process, gate, registration(&broker)).await;
    }
    process.disconnect(&gate.rocketmq);
    let objects = async || other.process.log().contains("is still connected").then_some(());
    eventually("the other gate's objection", objects).await;
    // If the machine is so slow that the objection comes too late, the broker registers again.
    served(&mut process, other, registration(&broker)).await;
    assert_eq!(members(gate, broker.name).await, json!({"0": broker.address}));
    drop(process);
    leaves(gate, broker.name).await;
}

/// The port stays open, as that of a load balancer does.
async fn a_restart_resets_the_permission(gate: &Gate) {
    let (broker, mut process) = (Broker::new("drained", 0), BrokerProcess::default());
    let permission = async || route(gate, broker.name).await["queueDatas"][0]["perm"].take();
    served(&mut process, gate, registration(&broker)).await;
    ok(gate, broker.request(code::WIPE_WRITE_PERMISSION)).await;
    process.disconnect(&gate.rocketmq);
    served(&mut process, gate, registration(&broker)).await;
    assert_eq!(permission().await, 4, "a new connection is no restart");
    process = BrokerProcess::default();
    served(&mut process, gate, registration(&broker)).await;
    assert_eq!(permission().await, 6);
}

async fn odd_values_cost_no_route(gate: &Gate) {
    let (broker, long, huge) = (Broker::new("odd", 0), "x".repeat(401), "y".repeat(40_000));
    let request = broker.registration(["odd", "", r"tab\t", &long, &huge]);
    ok(gate, request.with("heartbeatTimeoutMillis", i64::MAX).with("__ZONE_NAME", "a@b")).await;
    ok(gate, broker.request(code::WIPE_WRITE_PERMISSION)).await;
    for topic in ["odd", "", "tab\t", &long] {
        assert_eq!(route(gate, topic).await["queueDatas"][0]["perm"], 4, "{topic:?}");
    }
    ok(gate, Command::new(code::DELETE_TOPIC).with("topic", "tab\t")).await;
    for topic in ["tab\t", &huge] {
        assert_eq!(ask(gate, route_query(topic)).await.code, code::TOPIC_NOT_EXIST);
    }
}
