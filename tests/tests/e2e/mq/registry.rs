//! Registrations outlast gates and stores, and end with their sessions.

use super::harness::{Gate, PATIENCE, cluster, counter, eventually, peer_options};
use super::mock_broker::{Broker, ask, has_no_route, ok, route, route_query, stored};
use super::mock_process::BrokerProcess;
use crate::peers::wait_caught_up;
use flotilla_client::mq::{ErrorKind, pb};
use flotilla_harness::cluster::Cluster;
use flotilla_harness::http;
use flotilla_harness::process::free_ports;
use flotilla_mq::remoting::{self, Command, code};
use flotilla_mq::{Services, Settings};
use futures::future::{join_all, try_join_all};
use tokio::task::block_in_place;

fn query(topic: &str, age_ms_max: u64) -> pb::GetRouteRequest {
    pb::GetRouteRequest { topic: topic.into(), age_ms_max: Some(age_ms_max), ..Default::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_route_is_lost_or_denied_while_stores_are_dead() {
    let (mut cluster, _) = cluster().await;
    let (gate, broker) = (Gate::start(&cluster, &[]).await, Broker::new("a", 0));
    let strict = Gate::start(&cluster, &["--rocketmq-stale-routes", "refuse"]).await;
    ok(&gate, broker.registration(["t", "u"])).await;
    let known = route(&strict, "t").await;
    let page = |path: &str| block_in_place(|| http::get(&gate.address, path)).unwrap();
    let reports = async |stale: bool| {
        let line = format!("flotilla_mq_routes_stale {}", u8::from(stale));
        eventually(&line, async || page("/metrics").1.contains(&line).then_some(())).await;
        let status: serde_json::Value = serde_json::from_str(&page("/status").1).unwrap();
        assert_eq!((page("/readyz").0, &status["rocketmq_routes"]["stale"]), (200, &stale.into()));
    };
    for store in cluster.store_indexes() {
        cluster.kill_store(store);
        assert_eq!(route(&gate, "t").await, known);
    }
    assert_eq!(ask(&gate, route_query("unknown")).await.code, code::SYSTEM_ERROR);
    let beyond_the_bound =
        async || Some(ask(&strict, route_query("t")).await.code).filter(|code| *code != 0);
    assert_eq!(eventually("a refusal", beyond_the_bound).await, code::SYSTEM_ERROR);
    reports(true).await;
    assert_eq!(route(&gate, "t").await, known);
    ok(&gate, Command::new(code::GET_CLUSTER_INFO)).await;
    assert!(!page("/metrics").1.contains("flotilla_mq_stale_routes_total 0"));
    let impatient = gate.mq.with_timeout(std::time::Duration::from_secs(1));
    let (registered, members, over_grpc) = tokio::join!(
        ask(&gate, broker.registration(["t", "u"])),
        ask(&gate, broker.request(code::GET_MEMBER_GROUP)),
        impatient.get_route(pb::GetRouteRequest { age_ms_max: None, ..query("t", 0) }),
    );
    assert!(registered.code != 0 && members.code != 0 && over_grpc.is_err());
    assert!(gate.mq.get_route(query("t", 3_600_000)).await.unwrap().age_ms >= 10_000);

    cluster.start_store(0);
    cluster.start_store(1);
    eventually("a write", async || ask(&gate, broker.registration(["v"])).await.ok().ok()).await;
    assert_eq!([route(&gate, "t").await, route(&gate, "v").await], [known.clone(), known]);
    reports(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_starts_without_a_majority_serves_the_routes_of_its_replica() {
    let (mut peers, gate) = (Cluster::new(peer_options(3)), format!("127.0.0.1:{}", free_ports(1)));
    peers.store(0).set_flag("--rocketmq-addr", &gate);
    peers.start_stores();
    peers.wait_whole().await;
    let call = async |request| remoting::call(&gate, request, PATIENCE).await.ok();
    let answer = async |request| call(request).await?.ok().ok();
    let broker = Broker::new("a", 0);
    eventually("a registration", async || answer(broker.registration(["t", "u"])).await).await;
    let known = answer(route_query("t")).await.unwrap().body;
    // The gate may have its answer from the leader, before its own replica has the route.
    block_in_place(|| wait_caught_up(&peers, 0));
    peers.store(0).terminate();
    peers.kill_store(1);
    peers.kill_store(2);

    peers.start_store(0);
    assert_eq!(eventually("a route", async || answer(route_query("t")).await).await.body, known);
    assert_eq!(call(route_query("unknown")).await.unwrap().code, code::SYSTEM_ERROR);

    peers.start_store(1);
    eventually("a write", async || answer(broker.registration(["v"])).await).await;
    assert_eq!(answer(route_query("v")).await.unwrap().body, known);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_that_ends_without_gates_loses_no_registration() {
    let (cluster, _) = cluster().await;
    let (mut gate, kv) = (Gate::start(&cluster, &[]).await, cluster.client().await);
    let (living, silent) = (Broker::new("living", 0), Broker::new("silent", 0));
    for broker in [&living, &silent] {
        ok(&gate, broker.registration([broker.name, "t"]).with("heartbeatTimeoutMillis", 8_000))
            .await;
    }
    // This server follows the registry, but no broker can reach it.
    let bystander = Services::start(kv.clone(), "bystander", Settings::default()).unwrap();
    bystander.client().get_route(query("t", 0)).await.unwrap();
    gate.process.kill();
    // What a gate leaves that dies before its commit.
    let (page, _) = stored(&kv, "page/").await.pop_first().unwrap();
    kv.put("/mq-registry/page/living/0", kv.get(page).await.unwrap().value.unwrap()).await.unwrap();
    eventually("the expiry", async || stored(&kv, "alive/").await.is_empty().then_some(())).await;

    let gate = Gate::start(&cluster, &[]).await;
    assert_eq!(route(&gate, "t").await["brokerDatas"].as_array().unwrap().len(), 2);
    eventually("only the living broker's page", async || {
        ok(&gate, living.request(code::BROKER_HEARTBEAT)).await;
        (stored(&kv, "page/").await.len() == 1 && has_no_route(&gate, "silent").await).then_some(())
    })
    .await;
    assert_eq!(route(&gate, "living").await, route(&gate, "t").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_heartbeat_needs_no_write() {
    let (cluster, _) = cluster().await;
    let (gate, kv) = (Gate::start(&cluster, &[]).await, cluster.client().await);
    let broker = Broker::new("a", 0);
    ok(&gate, broker.registration(["t", "u"])).await;
    let entries = async || {
        let stores = kv.admin().describe(0).await.unwrap().into_iter();
        stores.flat_map(|store| store.replicas.unwrap()).map(|it| it.last_index).sum::<u64>()
    };
    let before = entries().await;
    for _ in 0..100 {
        ok(&gate, broker.request(code::BROKER_HEARTBEAT)).await;
    }
    // The services also write by themselves.
    let written = entries().await - before;
    assert!(written < 50, "{written} entries on three stores");
}

/// As a broker does: it sends to all gates, and then waits for all.
async fn register_at(gates: &[Gate], process: &mut BrokerProcess, registration: Command) {
    let mut opaques = Vec::new();
    for gate in gates {
        opaques.push(process.send(&gate.rocketmq, registration.clone()).await);
    }
    for (gate, opaque) in gates.iter().zip(opaques) {
        process.receive(&gate.rocketmq, opaque).await.ok().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_three_gates_writes_a_new_topic() {
    let (cluster, _) = cluster().await;
    let gates = join_all([(); 3].map(|()| Gate::start(&cluster, &[]))).await;
    let (broker, mut process) = (Broker::new("a", 0), BrokerProcess::default());
    let topics = (0..10_000).map(|number| format!("topic-{number:05}"));
    register_at(&gates, &mut process, broker.registration(topics)).await;
    let logged = || -> u64 {
        let stores = cluster.store_indexes().map(|store| cluster.store_address(store));
        stores.map(|store| counter(&store, "flotilla_raft_log_written_bytes_total")).sum()
    };
    let mut costs = Vec::new();
    for round in 2..23 {
        let (topic, before) = (format!("topic-{:05}-new", round * 450), logged());
        register_at(&gates, &mut process, broker.at("counter", round).registration([&topic])).await;
        costs.push(logged() - before);
        for gate in &gates {
            route(gate, &topic).await;
        }
    }
    // A page has about 13 kB, and each of three stores logs it.
    costs.sort_unstable();
    assert!(costs[costs.len() / 2] < 55_000, "{costs:?}");

    // A gate that waits for another one makes the write itself, if no other gate has the request.
    for (round, gate) in (23..).zip(&gates) {
        let topic = format!("alone-{round}");
        let registration = broker.at("counter", round).registration([&topic]);
        register_at(std::slice::from_ref(gate), &mut process, registration).await;
        route(gate, &topic).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn any_queue_registers_through_grpc_and_kv_shows_it() {
    let (cluster, _) = cluster().await;
    let (gate, client) = (Gate::start(&cluster, &[]).await, cluster.client().await);
    let embedded = Services::start(client.clone(), "embedded", Settings::default()).unwrap();
    let servers = [gate.mq.clone(), embedded.client()];
    let [cluster_name, name, address] = ["c", "a", "a-1"].map(String::from);
    let renewal = pb::RenewBrokerRequest { name: name.clone(), address: address.clone() };
    let broker =
        pb::RegisteredBroker { cluster: cluster_name, name, address, ..Default::default() };
    let register = |number: usize| {
        let topic =
            pb::TopicQueues { topic: format!("t{number}"), permission: 6, ..Default::default() };
        let (broker, topics) = (Some(broker.clone()), vec![topic]);
        servers[number % 2].register_broker(pb::RegisterBrokerRequest {
            broker,
            topics,
            prune: false,
        })
    };
    try_join_all((0..8).map(register)).await.unwrap();
    gate.mq.get_route(query("t0", 0)).await.unwrap();
    assert_eq!(gate.mq.renew_broker(renewal.clone()).await.unwrap().topics, 8);

    for (command, expected) in [
        ("cluster list --json", r#"{"name":"c","broker_sets":1,"masters":1,"brokers":1}"#),
        ("broker list", "a-1"),
        ("broker read-only a", "topics: 8"),
        ("route get t0", " r- "),
        ("broker writable a", "topics: 8"),
        ("route get t0", " rw "),
        ("route delete t1", "t1: 1"),
        ("route list", "t0\nt2\n"),
        ("broker unregister a a-1", "is unregistered"),
    ] {
        let line = format!("mq {command} --servers {}", gate.address);
        let printed = cluster.kv(&line.split(' ').collect::<Vec<_>>());
        assert!(printed.contains(expected), "{command}: {printed}");
    }
    assert_eq!(gate.mq.renew_broker(renewal).await.unwrap_err().kind, ErrorKind::NotFound);
    assert_eq!(servers[1].get_route(query("t0", 0)).await.unwrap_err().kind, ErrorKind::NotFound);

    client.put("/mq-registry/set/a", "damaged").await.unwrap();
    register(0).await.unwrap();
    assert_eq!(servers[1].get_route(query("t0", 0)).await.unwrap().entries.len(), 1);
}
