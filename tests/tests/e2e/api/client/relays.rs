//! A relay changes nothing for a client, and a client costs it a fixed number of connections.

use super::{PATIENCE, Stage, soon, until};
use flotilla_client::watch::Keys;
use flotilla_client::{Client, Error, Rpc};
use flotilla_harness::cluster::Options;
use flotilla_harness::http;
use futures::future::try_join_all;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

fn connections(address: &str) -> f64 {
    http::metric(address, "flotilla_server_connections").unwrap()
}

/// The indexes of the leader of the key `a`, and of another store.
async fn leader_and_relay(stage: &Stage) -> (u16, u16) {
    let leader = stage.locate("a").await.1;
    (leader, stage.cluster.store_indexes().find(|index| *index != leader).unwrap())
}

/// A store gives turns, memory and limits to connections. <https://github.com/etcd-io/etcd/issues/8114>
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_has_a_connection_for_each_client_of_a_relay_until_the_client_ends() {
    let stage = Stage::with_one_region().await;
    let (leader, relay) = leader_and_relay(&stage).await;
    let [leader, relay] = [leader, relay].map(|index| stage.cluster.store_address(index));
    let (before, mut clients) = (connections(&leader), Vec::new());
    for rpc in [Rpc::Stream, Rpc::Unary].repeat(20) {
        let builder = Client::builder().forward(true).rpc(rpc).timeout(PATIENCE);
        let client = builder.connect(&[&relay]).await.unwrap();
        client.put("a", "1").await.unwrap();
        clients.push(client);
    }
    // Probes and the servers' own clients come and go.
    assert!(connections(&leader) >= before + 30.0);
    drop(clients);
    until("the connections end", async || connections(&leader) < before + 10.0).await;
}

/// <https://github.com/etcd-io/etcd/issues/2884>
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_stores_behind_a_relay_share_the_connections_of_a_client() {
    let options = Options { stores: 4, regions: 4, proxies: true, ..Options::separate() };
    let stage = Stage::start(options).await;
    stage.cluster.store_indexes().for_each(|store| stage.cluster.cut_this_process(store));
    let relay = stage.cluster.placement_address();
    let (before, mut clients) = (connections(&relay), Vec::new());
    for rpc in [Rpc::Stream, Rpc::Unary].repeat(3) {
        let client = Client::builder().rpc(rpc).timeout(PATIENCE).connect(&[&relay]).await.unwrap();
        let mut watcher = client.watch(Keys::all()).await.unwrap();
        try_join_all([1, 0x41, 0x81, 0xc1].map(|key| client.put(vec![key], ""))).await.unwrap();
        soon(watcher.next()).await.unwrap();
        clients.push((client, watcher));
    }
    // One for requests, and one for watches and probes. The rest is for the servers' own clients.
    let most = before + 2.0 * clients.len() as f64 + 4.0;
    until("two connections for each client", async || connections(&relay) <= most).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_relay_that_stops_leaves_no_outcome_unknown() {
    let mut stage = Stage::with_one_region().await;
    let (leader, relay) = leader_and_relay(&stage).await;
    let [leader, address] = [leader, relay].map(|index| stage.cluster.store_address(index));
    let builder = Client::builder().forward(true).exactly_once(false);
    let client = builder.connect(&[address]).await.unwrap();
    let state = Arc::new((AtomicU64::new(0), AtomicBool::new(false)));
    let writers = Vec::from_iter((0..16).map(|writer| {
        let (client, state) = (client.clone(), Arc::clone(&state));
        tokio::spawn(async move {
            let (written, has_stopped) = &*state;
            while !has_stopped.load(Relaxed) {
                match client.put(format!("a/{writer}/{}", written.load(Relaxed)), "").await {
                    Ok(_) => _ = written.fetch_add(1, Relaxed),
                    Err(error) => assert!(!matches!(error, Error::Unknown { .. }), "{error}"),
                }
            }
        })
    }));
    let (written, has_stopped) = &*state;
    until("the load runs", async || written.load(Relaxed) > 200).await;
    assert!(stage.cluster.store(relay).terminate().success());
    has_stopped.store(true, Relaxed);
    try_join_all(writers).await.unwrap();
    let direct = Client::builder().timeout(PATIENCE).connect(&[leader]).await.unwrap();
    let stored = direct.scan("a/", "a0", 100_000).await.unwrap().len();
    assert_eq!(stored as u64, written.load(Relaxed), "only the acknowledged writes are applied");
}
