//! A cluster in which a test can park one region's apply on one store, for as long as it likes.

use bytes::Bytes;
use flotilla_client::pb::kv_client::KvClient;
use flotilla_client::pb::request::Consistency;
use flotilla_client::{Client, Op, Txn, pb};
use flotilla_harness::cluster::{Cluster, Options, replica_contents};
use flotilla_harness::faulty_disk::FaultyDisk;
use flotilla_harness::{http, wait};
use futures::future::try_join_all;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;
use tokio::task::{JoinHandle, block_in_place};
use tokio::time::timeout;

pub const WAIT_MAX: Duration = Duration::from_secs(60);
/// The time limit of a call that may get no answer while a region is parked.
pub const BRIEF: Duration = Duration::from_secs(1);
/// The index of the store that has the faulty disk.
pub const SLOW: u16 = 0;
pub const RECORDS: usize = 64;
/// The start of the second region. All records of [`key`] are in the first.
const WARM: &str = "warm";
/// [`Stage::park`] parks the region of this record.
pub const PARKING: usize = 20;

pub fn key(number: usize) -> String {
    format!("cold/{number:02}")
}

fn value(number: usize) -> String {
    key(number).repeat(10)
}

pub struct Stage {
    pub cluster: Cluster,
    pub client: Client,
    pub disk: FaultyDisk,
}

impl Stage {
    /// Starts two regions, and writes the records.
    pub async fn start(stores: u16) -> Stage {
        // Placement has a process of its own, so that the faulty disk does not affect it.
        let mut cluster = Cluster::new(Options { stores, regions: 1, ..Options::separate() });
        let disk = FaultyDisk::new(&cluster.dir().join("disk"));
        cluster.store(SLOW).set_disk(&disk);
        cluster.placement().start();
        cluster.start_stores();
        cluster.wait_serving().await;
        let client = cluster.client().await.with_timeout(WAIT_MAX);
        let stage = Stage { cluster, client, disk };
        stage.split(WARM).await;
        let puts = (0..RECORDS).map(|number| stage.client.put(key(number), value(number)));
        try_join_all(puts).await.unwrap();
        stage.wait_applied(WARM).await;
        stage
    }

    /// Starts the store [`SLOW`] again, and waits until it has applied the log of both regions.
    pub async fn restart(&mut self) {
        self.cluster.start_store(SLOW);
        self.cluster.wait_ready(SLOW).await;
        self.wait_applied("a").await;
        self.wait_applied(WARM).await;
    }

    /// Waits until the store [`SLOW`] has applied all earlier writes to the region of `key`.
    async fn wait_applied(&self, key: &str) {
        let read = async || self.read_at_slow_store(key, Consistency::Follower).await;
        until("a read at the slow store", read).await;
    }

    /// Parks a region on the store [`SLOW`] behind an append, until the test releases the reads of
    /// the disk. The task ends when the append is answered.
    pub async fn park(&self) -> JoinHandle<()> {
        self.park_behind(|cold_key| Op::append(cold_key, "+", "")).await
    }

    /// Like [`Self::park`]. `operation` must read the key that it is given.
    pub async fn park_behind(&self, operation: impl Fn(String) -> Op) -> JoinHandle<()> {
        // A background scan can load the record into the cache, so one attempt may not be enough.
        for attempt in 0..10 {
            let cold_key = self.write_cold_record(attempt).await;
            self.disk.hold_table_reads();
            let (client, operation) = (self.client.clone(), operation(cold_key.clone()));
            let task = tokio::spawn(async move {
                client.txn(operation).await.unwrap();
            });
            let is_parked = async || {
                let gauges = ["flotilla_raft_apply_held_groups", "flotilla_kv_loads_pending"];
                if gauges.iter().all(|name| self.metric(name) >= Some(1)) {
                    return Some(true);
                }
                task.is_finished().then_some(())?;
                self.read_at_slow_store(&cold_key, Consistency::Follower).await.map(|_| false)
            };
            if until("a parked or an applied entry", is_parked).await {
                return task;
            }
            self.disk.release_table_reads();
        }
        panic!("no record was cold");
    }

    /// Returns the key, which ends with `b`. A checkpoint moves the record to a new file of the store
    /// [`SLOW`].
    async fn write_cold_record(&self, attempt: usize) -> String {
        // The first and the last record of a new file are in the cache. Each value fills a block.
        let [before, cold_key, after] =
            ["a", "b", "c"].map(|suffix| format!("{}/{attempt}{suffix}", key(PARKING)));
        let put = |key: &str| Op::put(key.to_owned(), vec![b'x'; 90_000]);
        let txn = Txn::new().then(put(&before)).then(put(&cold_key)).then(put(&after));
        self.client.txn(txn).await.unwrap();
        self.wait_applied(&before).await;
        let checkpoints = || self.metric("flotilla_kv_checkpoint_seconds_count");
        let earlier = checkpoints();
        let has_checkpoint = async || {
            // An idle store makes no checkpoint.
            self.client.put(WARM, "").await.unwrap();
            checkpoints() > earlier
        };
        until("a checkpoint", has_checkpoint).await;
        // This read loads `a` into the cache.
        self.wait_applied("a").await;
        cold_key
    }

    /// Appends `+` to each of these records.
    pub async fn append(&self, numbers: Range<usize>) {
        let appends = numbers.map(|number| self.client.append(key(number), "+", ""));
        try_join_all(appends).await.unwrap();
    }

    /// Writes and reads in the second region.
    pub async fn assert_warm_region_serves(&self) {
        for round in 0..20 {
            self.client.put(WARM, round.to_string()).await.unwrap();
            assert_eq!(self.client.get(WARM).await.unwrap().value.unwrap(), round.to_string());
        }
    }

    /// A metric of the store [`SLOW`].
    pub fn metric(&self, name: &str) -> Option<u64> {
        let address = self.cluster.store_address(SLOW);
        let (_, page) = block_in_place(|| http::get(&address, "/metrics")).ok()?;
        page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
    }

    pub async fn store_id(&self, index: u16) -> u64 {
        let address = self.cluster.store_address(index);
        let find = async || {
            let stores = self.client.routes().await.ok()?.stores;
            stores.iter().find(|store| store.address == address).map(|store| store.store)
        };
        until("a store id", find).await
    }

    /// The regions that placement knows, never those in the client's cache.
    pub async fn regions(&self) -> Vec<pb::Region> {
        let fresh = async || self.client.routes().await.ok().filter(|it| it.cache_age_ms.is_none());
        until("routes", fresh).await.regions
    }

    pub async fn region_of(&self, key: &str) -> pb::Region {
        let key = key.as_bytes();
        let holds = |it: &pb::Region| it.start <= key && (it.end.is_empty() || it.end > key);
        until("a region", async || self.regions().await.into_iter().find(holds)).await
    }

    /// Returns the id of the region that starts at `key`.
    pub async fn split(&self, key: &str) -> u64 {
        let split = async || self.client.scheduling().split_at([key.to_owned()]).await;
        until("a split", split).await;
        let find = async || self.regions().await.into_iter().find(|it| it.start == key);
        until("the new region", find).await.region
    }

    /// Asks only the store [`SLOW`]. Returns `None` if it rejects the read or does not answer.
    pub async fn read_at_slow_store(
        &self,
        key: &str,
        consistency: Consistency,
    ) -> Option<pb::Record> {
        let region = self.region_of(key).await;
        let request = pb::Request {
            region: region.region,
            epoch: region.epoch,
            gets: Some(pb::Gets { keys: vec![Bytes::from(key.to_owned())] }),
            consistency: consistency.into(),
            ..pb::Request::default()
        };
        let url = format!("http://{}", self.cluster.store_address(SLOW));
        let mut store = KvClient::connect(url).await.ok()?;
        let mut response = timeout(BRIEF, store.call(request)).await.ok()?.ok()?.into_inner();
        response.error.is_none().then(|| response.records.pop().unwrap_or_default())
    }

    /// Checks how many appends each record has received. `None` means that it is deleted.
    pub async fn assert_appends(&self, appends: impl Fn(usize) -> Option<usize>) {
        for number in 0..RECORDS {
            let found = self.client.get(key(number)).await.unwrap().value;
            let expected = appends(number).map(|count| value(number) + &"+".repeat(count));
            let length = found.as_ref().map(Bytes::len);
            assert!(found == expected.map(Bytes::from), "record {number} has {length:?} bytes");
        }
    }

    /// Waits until each of the first `stores` has the current regions, and lists all stores as `up`.
    async fn wait_routes(&self, stores: usize) {
        let epochs =
            |all: &[pb::Region]| Vec::from_iter(all.iter().map(|it| (it.region, it.epoch)));
        for store in self.cluster.store_indexes().take(stores) {
            let url = format!("http://{}", self.cluster.store_address(store));
            let is_current = async || {
                let mut store = KvClient::connect(url.clone()).await.ok()?;
                let routes = store.routes(pb::RoutesRequest::default()).await.ok()?.into_inner();
                let all_up = routes.stores.iter().all(|it| it.state == "up");
                (all_up && epochs(&routes.regions) == epochs(&self.regions().await)).then_some(())
            };
            until("current routes", is_current).await;
        }
    }

    /// Checks that each region has equal replicas on the first `replicas` stores, and that no store has failed.
    pub async fn finish(mut self, replicas: usize) {
        self.wait_routes(replicas).await;
        let equal = async || {
            let mut copies = BTreeMap::<u64, Vec<_>>::new();
            for store in self.cluster.store_indexes() {
                let address = self.cluster.store_address(store);
                for (region, records) in replica_contents(&address).await {
                    copies.entry(region).or_default().push(records);
                }
            }
            let regions = self.regions().await.len();
            wait::require(copies.len() == regions, format!("{} regions", copies.len()))?;
            copies.iter().try_for_each(|(region, all)| {
                let same = all.len() == replicas && all.iter().all(|it| *it == all[0]);
                let counts = Vec::from_iter(all.iter().map(Vec::len));
                wait::require(same, format!("region {region} has {counts:?} records"))
            })
        };
        until("equal replicas", equal).await;
        let is_idle = async || self.metric("flotilla_raft_apply_held_groups") == Some(0);
        until("no region is parked", is_idle).await;
        self.cluster.assert_running();
        for store in self.cluster.store_indexes() {
            let log = self.cluster.process(store).log();
            assert!(!log.contains("panicked") && !log.contains("quarantine"), "{log}");
        }
    }
}

pub async fn until<A: wait::Attempt>(what: &str, attempt: impl AsyncFnMut() -> A) -> A::Value {
    wait::until_async(WAIT_MAX, attempt).await.unwrap_or_else(|error| panic!("{what}: {error}"))
}
