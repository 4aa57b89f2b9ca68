//! Clusters and gates for these tests.

use flotilla_client::mq::{MqClient, pb};
use flotilla_harness::cluster::{Cluster, Options};
use flotilla_harness::process::{Process, free_ports};
use flotilla_harness::{http, wait};
use std::path::Path;
use std::time::Duration;
use tokio::task::block_in_place;

/// For what happens within seconds on a quiet machine.
pub const PATIENCE: Duration = Duration::from_secs(60);
/// For a call that must outlast a fault of the peers.
const DEADLINE: Duration = Duration::from_secs(40);

/// Three stores with two regions, and a client of their services.
pub async fn cluster() -> (Cluster, MqClient) {
    let cluster = Cluster::start(Options { regions: 2, ..Options::default() }).await;
    let mq = MqClient::of(cluster.client().await).await.unwrap().with_timeout(PATIENCE);
    (cluster, mq)
}

/// So many peers with one region, between which a test can cut links.
pub fn peer_options(count: u16) -> Options {
    Options { stores: count, peers_max: count, regions: 1, proxies: true, ..Options::default() }
}

/// Starts such peers with the secrets key in the file `key`.
pub async fn peers_with_key(count: u16, key: &Path) -> Cluster {
    let key: &str = key.display().to_string().leak();
    let store_flags = vec!["--secrets-key-file", key].leak();
    let mut peers = Cluster::new(Options { store_flags, ..peer_options(count) });
    peers.start_stores();
    peers.wait_whole().await;
    peers
}

/// A client of all peers that begins with `first`.
pub fn mq_from(peers: &Cluster, first: u16) -> MqClient {
    let mut order = peers.peer_indexes();
    order.sort_by_key(|peer| *peer < first);
    let addresses: Vec<String> = order.into_iter().map(|peer| peers.store_address(peer)).collect();
    MqClient::at(&addresses).unwrap().with_timeout(DEADLINE)
}

/// A client of one peer.
pub fn mq_only(peers: &Cluster, peer: u16) -> MqClient {
    MqClient::at(&[peers.store_address(peer)]).unwrap().with_timeout(DEADLINE)
}

/// A running `mqgate`.
pub struct Gate {
    pub process: Process,
    /// For gRPC and HTTP.
    pub address: String,
    pub rocketmq: String,
    pub mq: MqClient,
}

impl Gate {
    pub async fn start(cluster: &Cluster, flags: &[&str]) -> Gate {
        Gate::start_at(&cluster.placement_address(), cluster.dir(), flags).await
    }

    /// Writes its log into `dir`.
    pub async fn start_at(placement: &str, dir: &Path, flags: &[&str]) -> Gate {
        let port = free_ports(2);
        let [address, rocketmq] = [port, port + 1].map(|port| format!("127.0.0.1:{port}"));
        let args = ["--placement", placement, "--addr", &address, "--rocketmq-addr", &rocketmq];
        let args = args.iter().chain(flags).map(ToString::to_string).collect();
        let name = format!("gate-{port}");
        let mut process = Process::new(&name, "mqgate", args, dir.join(format!("{name}.log")));
        process.start();
        let mq = MqClient::at(&[&address]).unwrap().with_timeout(PATIENCE);
        if let Err(error) = mq.describe_server(pb::DescribeServerRequest {}).await {
            panic!("{error}\n{}", process.log_tail());
        }
        Gate { process, address, rocketmq, mq }
    }
}

/// A counter without labels, of the server at `address`.
pub fn counter(address: &str, name: &str) -> u64 {
    let (_, page) = block_in_place(|| http::get(address, "/metrics")).unwrap();
    let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.expect(name).parse().unwrap()
}

/// Asks until there is an answer.
pub async fn eventually<T>(what: &str, look: impl AsyncFnMut() -> Option<T>) -> T {
    wait::until_async(PATIENCE, look).await.expect(what)
}
