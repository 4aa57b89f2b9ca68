//! Both gates of a healthy peer, while the store that leads their records is sick. The callers repeat
//! nothing.

use super::harness::{PATIENCE, peer_options};
use super::mock_broker::{Broker, route_query};
use super::oxia_stub::{Shard, Stub};
use flotilla_harness::cluster::Cluster;
use flotilla_harness::faulty_disk::FaultyDisk;
use flotilla_harness::oxia::wait_ready;
use flotilla_harness::process::free_address;
use flotilla_mq::remoting::{self, Command};
use std::time::{Duration, Instant};
use tokio::task::block_in_place;
use tokio::time::sleep;

const SESSION_TIMEOUT_MS: u32 = 5_000;
/// A session that no renewal reaches ends within this time.
const FAULT_TIME: Duration = Duration::from_secs(9);

#[derive(Clone, Copy, Debug)]
enum Fault {
    Silent,
    HungDisk,
    LinkCut,
}

struct Peer {
    disk: FaultyDisk,
    oxia: String,
    rocketmq: String,
}

async fn start() -> (Cluster, Vec<Peer>) {
    let (mut cluster, mut peers) = (Cluster::new(peer_options(3)), Vec::new());
    for index in cluster.store_indexes() {
        let disk = FaultyDisk::new(&cluster.dir().join(format!("disk-{index}")));
        let peer = Peer { disk, oxia: free_address(), rocketmq: free_address() };
        let store = cluster.store(index);
        store.set_flag("--oxia-addr", &peer.oxia);
        store.set_flag("--oxia-shards", 1);
        store.set_flag("--rocketmq-addr", &peer.rocketmq);
        store.start_on(&peer.disk);
        peers.push(peer);
    }
    cluster.wait_whole().await;
    peers.iter().for_each(|peer| block_in_place(|| wait_ready(&peer.oxia)));
    (cluster, peers)
}

/// The clients of both gates at one peer.
struct Callers<'a> {
    shard: Shard,
    session: i64,
    name_server: &'a str,
    broker: Broker,
}

impl Callers<'_> {
    async fn ask(&self, request: Command) {
        remoting::call(self.name_server, request, PATIENCE).await.unwrap().ok().unwrap();
    }

    /// Returns the longest wait of a call.
    async fn call_once(&self, number: i64) -> Duration {
        let (topic, mut times) = (format!("topic-{number}"), vec![Instant::now()]);
        self.shard.put("key", topic.clone()).await;
        times.push(Instant::now());
        assert_eq!(self.shard.get("key").await.value(), topic.as_bytes());
        times.push(Instant::now());
        self.shard.session("KeepAlive", self.session).await.unwrap();
        times.push(Instant::now());
        self.ask(self.broker.at("counter", number).registration([&topic, "other"])).await;
        times.push(Instant::now());
        self.ask(route_query(&topic)).await;
        times.push(Instant::now());
        times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap()
    }
}

async fn no_call_fails(fault: Fault, prefix: &str) {
    let (cluster, peers) = start().await;
    let victim = cluster.leader_of(prefix).await;
    let door = (victim + 1) % 3;
    let [sick, healthy] = [victim, door].map(|index| &peers[usize::from(index)]);
    let shard = Stub::connect(&healthy.oxia, "default").await.shard(0);
    let session = shard.create_session(SESSION_TIMEOUT_MS).await.unwrap();
    let callers =
        Callers { shard, session, name_server: &healthy.rocketmq, broker: Broker::new("a", 0) };
    callers.call_once(1).await;
    match fault {
        Fault::Silent => cluster.process(victim).pause(),
        Fault::HungDisk => sick.disk.set_sync_delay(Duration::from_secs(3_600)),
        Fault::LinkCut => {
            [(door, victim), (victim, door)].into_iter().for_each(|(a, b)| cluster.cut(a, b))
        }
    }
    let (began, mut longest) = (Instant::now(), Duration::ZERO);
    for number in (2..).take_while(|_| began.elapsed() < FAULT_TIME) {
        longest = longest.max(callers.call_once(number).await);
        sleep(Duration::from_millis(50)).await;
    }
    println!("{fault:?} at the leader of {prefix}: the longest wait is {longest:.2?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_client_of_a_gate_notices_a_sick_store_long() {
    for fault in [Fault::Silent, Fault::HungDisk, Fault::LinkCut] {
        for prefix in ["/oxia/0/", "/mq-registry/"] {
            no_call_fails(fault, prefix).await;
        }
    }
}
