//! Faults that users have reported for the caches and the disk reads of other systems.
//!
//! Each check gets every key from every replica. So it also fills the caches for the next step.

use bytes::Bytes;
use flotilla_client::pb::kv_client::KvClient;
use flotilla_client::pb::request::Consistency;
use flotilla_client::{Client, Op, Txn, pb};
use flotilla_harness::cluster::{Cluster, Options};
use flotilla_harness::playground::http_get;
use flotilla_harness::wait;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

const WAIT_MAX: Duration = Duration::from_secs(120);
const RECORDS: usize = 600;
const CACHE_BYTES: f64 = (8 << 20) as f64;
/// Small limits, so that a few megabytes cause checkpoints, evictions and snapshots.
const SETTINGS: &str = "\
[kv]
cache_bytes_max = '16 MiB'
table_bytes_max = '1 MiB'
[raft]
group_log_bytes_max = '2 MiB'
";

fn key(number: usize) -> Bytes {
    format!("a/{number:05}").into()
}

/// Three stores, and what they must answer for each key that was ever written.
struct Model {
    cluster: Cluster,
    client: Client,
    records: BTreeMap<Bytes, Option<Bytes>>,
}

impl Model {
    /// All records are in RocksDB, and in the caches.
    async fn start() -> Model {
        Model::start_with(Options::default()).await
    }

    async fn start_with(options: Options) -> Model {
        let options = Options { regions: 1, settings: SETTINGS, ..options };
        let cluster = Cluster::start(options).await;
        cluster.wait_whole().await;
        let client = cluster.client().await.with_timeout(WAIT_MAX);
        client.scheduling().switch("merge", false).await.unwrap();
        let mut model = Model { cluster, client, records: BTreeMap::new() };
        model.put(0..RECORDS, "first").await;
        model.check_around_a_checkpoint().await;
        model
    }

    async fn put(&mut self, numbers: Range<usize>, word: &str) {
        let value = |number| Bytes::from(format!("{word} {number} ").repeat(200));
        let put = async |number| self.client.put(key(number), value(number)).await.unwrap();
        join_all(numbers.clone().map(put)).await;
        self.records.extend(numbers.map(|number| (key(number), Some(value(number)))));
    }

    async fn delete(&mut self, numbers: Range<usize>) {
        self.client.delete_range(key(numbers.start), key(numbers.end)).await.unwrap();
        self.records.extend(numbers.map(|number| (key(number), None)));
    }

    /// Pushes all earlier writes out of the memtables and the logs.
    async fn write_other_keys(&self) {
        for number in 0..12 {
            self.client.put(format!("z/{number}"), vec![b'z'; 500_000]).await.unwrap();
        }
    }

    async fn check_around_a_checkpoint(&self) {
        self.check().await;
        self.write_other_keys().await;
        self.check().await;
    }

    async fn check(&self) {
        let expected = Vec::from_iter(self.records.clone());
        for store in self.cluster.store_indexes() {
            for part in expected.chunks(100) {
                let found = wait::until_async(WAIT_MAX, async || self.get(store, part).await).await;
                let found = found.unwrap();
                assert_eq!(found.len(), part.len());
                for ((key, value), record) in part.iter().zip(found) {
                    assert!(*value == record.found.then_some(record.value), "{key:?} at {store}");
                }
            }
        }
    }

    /// Reads the keys of `records` from the replicas of one store.
    async fn get(
        &self,
        store: u16,
        records: &[(Bytes, Option<Bytes>)],
    ) -> Result<Vec<pb::Record>, String> {
        let address = format!("http://{}", self.cluster.store_address(store));
        let mut kv = KvClient::connect(address).await.map_err(|it| it.to_string())?;
        let mut found = Vec::new();
        for region in self.client.routes().await.map_err(|it| it.to_string())?.regions {
            let holds =
                |key: &Bytes| region.start <= key && (region.end.is_empty() || *key < region.end);
            let keys = Vec::from_iter(records.iter().map(|(key, _)| key.clone()).filter(holds));
            if keys.is_empty() {
                continue;
            }
            let request = pb::Request {
                region: region.region,
                epoch: region.epoch,
                gets: Some(pb::Gets { keys }),
                consistency: Consistency::Follower.into(),
                ..pb::Request::default()
            };
            let response = kv.call(request).await.map_err(|it| it.to_string())?.into_inner();
            response.error.map_or(Ok(()), |error| Err(error.message))?;
            found.extend(response.records);
        }
        wait::require(found.len() == records.len(), "the routes have a gap").map(|()| found)
    }

    fn metric(&self, store: u16, name: &str) -> f64 {
        let (_, page) = http_get(&self.cluster.store_address(store), "/metrics");
        page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).expect(name)
    }

    fn crash(&mut self) {
        self.cluster.kill_stores();
        self.cluster.start_stores();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_range_delete_reaches_cached_records() {
    let mut model = Model::start().await;
    model.delete(100..300).await;
    model.check_around_a_checkpoint().await;
    model.client.append(key(150), "x", "").await.unwrap();
    let txn = Txn::new().then(Op::delete(key(400)).up_to(key(450))).then(Op::put(key(420), "y"));
    model.client.txn(txn).await.unwrap();
    model.records.extend((400..450).map(|number| (key(number), None)));
    model.records.extend([(key(150), Some("x".into())), (key(420), Some("y".into()))]);
    model.check_around_a_checkpoint().await;
    model.crash();
    model.check().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_replaces_cached_records() {
    let mut model = Model::start_with(Options { proxies: true, ..Options::default() }).await;
    let follower = (model.cluster.leader_of("a/").await + 1) % 3;
    let installs = "flotilla_raft_snapshots_installed_total";
    let before = model.metric(follower, installs);
    model.cluster.partition(&[follower]);
    // These fill the leader's window of appends, which may arrive after the partition.
    for _ in 0..12 {
        model.write_other_keys().await;
    }
    model.put(0..200, "second").await;
    model.delete(300..400).await;
    model.write_other_keys().await;
    let leader = model.cluster.leader_of("a/").await;
    let is_truncated = || model.metric(leader, "flotilla_raft_log_bytes") < CACHE_BYTES / 2.0;
    wait::until(WAIT_MAX, is_truncated).unwrap();
    model.cluster.heal();
    model.check().await;
    wait::until(WAIT_MAX / 4, || model.metric(follower, installs) > before).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_that_return_to_a_region_are_not_served_from_its_old_cache() {
    let mut model = Model::start().await;
    let right = model.client.scheduling().split_at([key(300)]).await.unwrap()[0];
    model.put(250..500, "second").await;
    model.delete(280..320).await;
    model.check_around_a_checkpoint().await;
    model.client.scheduling().merge(right).await.unwrap();
    model.check().await;
    model.put(290..310, "third").await;
    model.check_around_a_checkpoint().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_and_an_expiry_reach_cached_keys() {
    let mut model = Model::start().await;
    let backup = model.cluster.dir().join("backup").display().to_string();
    model.cluster.kv(&["backup", &backup]);
    let saved = model.records.clone();
    model.delete(0..RECORDS).await;
    model.check_around_a_checkpoint().await;
    model.cluster.kv(&["restore", &backup, "--prefix", "a/"]);
    model.records = saved;
    model.check_around_a_checkpoint().await;

    model.client.put_with_ttl(key(7), "short", Duration::from_secs(3)).await.unwrap();
    model.write_other_keys().await;
    let has_expired = async || !model.client.get(key(7)).await.unwrap().found();
    wait::until_async(WAIT_MAX, has_expired).await.unwrap();
    model.records.insert(key(7), None);
    model.check_around_a_checkpoint().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_record_that_is_not_cached_is_not_taken_for_absent() {
    let mut model = Model::start().await;
    model.delete(200..250).await;
    model.write_other_keys().await;
    model.crash();
    // Each of these keys is in a block of its own.
    for (turn, number) in (0..RECORDS).step_by(7).enumerate() {
        let (client, key) = (&model.client, key(number));
        let old = model.records[&key].clone();
        let new = match turn % 4 {
            0 => {
                assert_eq!(client.contains(key.clone()).await.unwrap(), old.is_some());
                old
            }
            1 => {
                client.put_if_absent(key.clone(), "new").await.unwrap();
                old.or(Some("new".into()))
            }
            2 => {
                client.append(key.clone(), "+", "").await.unwrap();
                Some([&old.unwrap_or_default()[..], b"+"].concat().into())
            }
            _ => {
                let previous = client.get_and_put(key.clone(), "new").await.unwrap();
                assert_eq!(previous.map(|record| record.value), old);
                Some("new".into())
            }
        };
        model.records.insert(key, new);
    }
    model.check_around_a_checkpoint().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_caches_keep_their_limit_and_a_stop_does_not_wait_for_their_misses() {
    let mut model = Model::start().await;
    model.put(0..6_000, "second").await;
    model.check_around_a_checkpoint().await;
    let leader = model.cluster.leader_of("a/").await;
    assert!(model.metric(leader, "flotilla_kv_record_cache_evictions_total") > 0.0);
    // The last insertion may exceed the limit by one segment.
    assert!(model.metric(leader, "flotilla_kv_record_cache_bytes") <= 1.05 * CACHE_BYTES);

    let (client, expected) = (model.client.clone(), model.records.clone());
    let reads = tokio::spawn(async move {
        let get = async |(key, value): (Bytes, Option<Bytes>)| {
            assert!(client.get(key).await.unwrap().value == value);
        };
        join_all(expected.into_iter().map(get)).await;
    });
    assert!(model.cluster.store(leader).terminate().success());
    reads.await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_that_races_with_a_write_leaves_no_old_record_in_the_cache() {
    let mut model = Model::start().await;
    let client = model.client.clone();
    let read = async {
        for number in (0..RECORDS).cycle() {
            client.get(key(number)).await.unwrap();
        }
    };
    let write = async {
        for round in 0..6 {
            model.put(0..RECORDS, &round.to_string()).await;
            model.check().await;
        }
    };
    tokio::select! {
        () = read => {}
        () = write => {}
    }
    model.check_around_a_checkpoint().await;
}
