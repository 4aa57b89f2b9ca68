//! Faults that users have reported for the splits, merges, moves and drains of other systems. All
//! servers have their default settings. Only the balancing of replicas is off where a test needs a
//! spare store to stay empty.

use crate::api::ensure_merged;
use flotilla_client::pb::kv_client::KvClient;
use flotilla_client::{Client, KEY_BYTES_MAX, KvError, Op, Txn, pb};
use flotilla_harness::cluster::{Cluster, Options, can_mount, replica_contents};
use flotilla_harness::playground::{Kv, kv};
use flotilla_harness::{http, not_run, wait};
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::task::{JoinHandle, block_in_place};
use tokio::time::{sleep, timeout};

const WAIT_MAX: Duration = Duration::from_secs(90);
/// Most tests split here.
const BORDER: &str = "m";
/// Keys on both sides of [`BORDER`].
const KEYS: [&str; 4] = ["a", "h", "p", "x"];
/// The default reserve is a quarter of such a disk.
const DISK_MIB: u64 = 512;

/// A cluster that begins with one region on the stores 0 to 2.
struct Stage {
    cluster: Cluster,
    client: Client,
}

impl Stage {
    async fn start(stores: u16) -> Stage {
        Stage::start_with(Options { stores, ..Options::default() }).await
    }

    async fn start_on_small_disks(stores: u16) -> Option<Stage> {
        if !can_mount() {
            not_run("file systems cannot be mounted here");
            return None;
        }
        Some(Stage::start_with(Options { stores, disk_mib: DISK_MIB, ..Options::default() }).await)
    }

    async fn start_with(options: Options) -> Stage {
        let cluster = Cluster::start(Options { regions: 1, ..options }).await;
        let connect = async || Client::connect(&[cluster.placement_address()]).await;
        let client = wait::until_async(WAIT_MAX, connect).await.unwrap().with_timeout(WAIT_MAX);
        let stage = Stage { cluster, client };
        if options.stores > 3 {
            stage.order("schedulers off replicas").await;
        }
        for key in KEYS {
            stage.client.put(key, key).await.unwrap();
        }
        // The first split of a first region needs a heartbeat from each of its stores, and a test
        // may stop a store together with placement's leader.
        stage.split(BORDER).await;
        stage.merge(BORDER).await;
        stage
    }

    fn kv(&self, line: &str) -> Kv {
        let words = Vec::from_iter(line.split(' '));
        block_in_place(|| kv(&self.cluster.placement_address(), &words))
    }

    async fn until<A: wait::Attempt>(
        &self,
        what: &str,
        attempt: impl AsyncFnMut() -> A,
    ) -> A::Value {
        wait::until_async(WAIT_MAX, attempt).await.unwrap_or_else(|error| {
            let state = ["status", "regions", "operators --all"].map(|line| self.kv(line).out);
            panic!("{what}: {error}\n{}", state.join("\n"))
        })
    }

    /// Repeats a command of `kv` until it succeeds.
    async fn order(&self, line: &str) {
        let accepted = async || {
            let run = self.kv(line);
            wait::require(run.code == 0, run.err)
        };
        self.until(line, accepted).await;
    }

    fn page(&self, store: u16, path: &str) -> String {
        block_in_place(|| http::get(&self.cluster.store_address(store), path)).unwrap_or_default().1
    }

    fn status(&self, store: u16) -> Value {
        serde_json::from_str(&self.page(store, "/status")).unwrap_or_default()
    }

    async fn id(&self, store: u16) -> u64 {
        self.until("a store id", async || self.status(store)["store"].as_u64()).await
    }

    /// The regions that placement knows, never those in the client's cache.
    async fn regions(&self) -> Vec<pb::Region> {
        let fresh = async || self.client.routes().await.ok().filter(|it| it.cache_age_ms.is_none());
        self.until("routes", fresh).await.regions
    }

    async fn regions_known_to(&self, store: u16) -> Option<Vec<pb::Region>> {
        let url = format!("http://{}", self.cluster.store_address(store));
        let mut client = KvClient::connect(url).await.ok()?;
        Some(client.routes(pb::RoutesRequest::default()).await.ok()?.into_inner().regions)
    }

    async fn region_at(&self, start: impl AsRef<[u8]>) -> pb::Region {
        let find = async || self.regions().await.into_iter().find(|it| it.start == start.as_ref());
        self.until("a region at this key", find).await
    }

    async fn split(&self, key: impl AsRef<[u8]>) {
        let split = async || self.client.scheduling().split_at([key.as_ref().to_vec()]).await;
        self.until("a split", split).await;
    }

    async fn merge(&self, start: impl AsRef<[u8]>) {
        let right = self.region_at(start).await.region;
        self.until("a merge", async || ensure_merged(&self.client, right).await).await;
    }

    async fn move_replica(&self, start: &str, from: u64, to: u64) {
        let moved = async || {
            let region = self.region_at(start).await;
            if has_replica(&region, to) && !has_replica(&region, from) {
                return Ok(());
            }
            self.client.scheduling().move_replica(region.region, from, to).await
        };
        self.until("a move", moved).await;
    }

    async fn restart_all(&mut self) {
        self.cluster.assert_running();
        self.cluster.kill_stores();
        self.cluster.start_stores();
        for store in self.cluster.store_indexes() {
            self.cluster.wait_ready(store).await;
        }
    }

    fn replace_disk(&mut self, store: u16) {
        self.cluster.assert_running();
        self.cluster.kill_store(store);
        std::fs::remove_dir_all(self.cluster.store_dir(store)).unwrap();
        self.cluster.start_store(store);
    }

    /// Leaves `mib` free, and waits until the store has noticed it.
    async fn fill_disk(&self, store: u16, mib: u64) {
        let dir = self.cluster.store_dir(store);
        let disk = rustix::fs::statvfs(&dir).unwrap();
        let ballast = std::fs::File::create(dir.join("ballast")).unwrap();
        let bytes = disk.f_bavail * disk.f_frsize - (mib << 20);
        rustix::fs::fallocate(&ballast, rustix::fs::FallocateFlags::empty(), 0, bytes).unwrap();
        let is_short = async || !self.status(store)["queues"]["disk_shortage"].is_null();
        self.until("a full disk", is_short).await;
    }

    fn free_disk(&self, store: u16) {
        std::fs::remove_file(self.cluster.store_dir(store).join("ballast")).unwrap();
    }

    async fn assert_readable(&self) {
        for key in KEYS {
            assert_eq!(self.client.get(key).await.unwrap().value, Some(key.into()));
        }
    }

    async fn assert_writable(&self) {
        for key in KEYS {
            self.client.add(format!("{key}/probe"), 1).await.unwrap();
        }
    }

    /// Waits until every region has three voters, and the stores have exactly these replicas.
    async fn wait_tidy(&self) {
        let tidy = async || {
            let (regions, mut total) = (self.regions().await, 0);
            for store in self.cluster.store_indexes() {
                let id = self.id(store).await;
                let wanted = regions.iter().filter(|region| has_replica(region, id)).count();
                let page = self.page(store, "/metrics");
                let found = page.lines().find_map(|it| it.strip_prefix("flotilla_raft_replicas "));
                let seen = format!("{found:?} replicas, not {wanted}: {}", self.status(store));
                wait::require(found == Some(wanted.to_string().as_str()), seen)?;
                let listed = self.regions_known_to(store).await.ok_or("no routes")?;
                let own = |all: &[pb::Region]| {
                    let own = all.iter().filter(|region| has_replica(region, id));
                    BTreeMap::from_iter(own.map(|region| (region.region, region.epoch)))
                };
                wait::require(own(&listed) == own(&regions), format!("store {id}: {listed:?}"))?;
                total += wanted;
            }
            let is_whole = |region: &pb::Region| {
                region.replicas.len() == 3 && region.replicas.iter().all(|it| it.role == "voter")
            };
            let whole = total == 3 * regions.len() && regions.iter().all(is_whole);
            wait::require(whole, format!("{regions:?}"))
        };
        self.until("no replica is missing or left over", tidy).await;
    }

    /// The regions serve, their replicas are equal, and no server has exited or panicked.
    async fn finish(mut self) {
        self.assert_readable().await;
        self.assert_writable().await;
        self.wait_tidy().await;
        let equal = async || {
            let mut copies = BTreeMap::<u64, Vec<_>>::new();
            for store in self.cluster.store_indexes() {
                for (region, records) in replica_contents(&self.cluster.store_address(store)).await
                {
                    copies.entry(region).or_default().push(records);
                }
            }
            let same = copies.values().all(|it| it.len() == 3 && it[0] == it[1] && it[0] == it[2]);
            wait::require(same && !copies.is_empty(), format!("{copies:?}"))
        };
        self.until("equal replicas", equal).await;
        self.cluster.assert_running();
        for store in self.cluster.store_indexes() {
            let log = self.cluster.process(store).log();
            assert!(!log.contains("panicked") && !log.contains("quarantine"), "{log}");
        }
    }
}

fn has_replica(region: &pb::Region, store: u64) -> bool {
    region.replicas.iter().any(|replica| replica.store == store)
}

/// One writer for each counter. A lost write and a repeated one both give a wrong sum.
struct Counters {
    stopped: Arc<AtomicBool>,
    writers: [JoinHandle<()>; 4],
}

impl Counters {
    fn start(stage: &Stage) -> Counters {
        let stopped = Arc::new(AtomicBool::new(false));
        let writers = KEYS.map(|key| {
            let (client, stopped) = (stage.client.clone(), Arc::clone(&stopped));
            tokio::spawn(async move {
                for sum in 1.. {
                    let is_last = stopped.load(Ordering::Relaxed);
                    assert_eq!(client.add(format!("{key}/sum"), 1).await, Ok(sum), "{key}");
                    if is_last {
                        break;
                    }
                    // The load must stay too low for the schedulers to react.
                    sleep(Duration::from_millis(5)).await;
                }
            })
        });
        Counters { stopped, writers }
    }

    async fn stop_and_check(self) {
        self.stopped.store(true, Ordering::Relaxed);
        for writer in self.writers {
            writer.await.expect("each write is applied once");
        }
    }
}

/// <https://github.com/tikv/tikv/issues/5852>: a store applies a split late, and so creates a replica
/// that the child has already removed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_split_leaves_no_replica_of_a_child_that_has_moved() {
    let mut stage = Stage::start(4).await;
    let (late, spare) = (stage.id(2).await, stage.id(3).await);
    let counters = Counters::start(&stage);
    stage.cluster.process(2).pause();
    stage.split(BORDER).await;
    stage.move_replica(BORDER, late, spare).await;
    // The parent now needs the late store for its majority.
    stage.cluster.kill_store(0);
    stage.cluster.process(2).resume();
    stage.assert_writable().await;
    stage.cluster.start_store(0);
    counters.stop_and_check().await;
    stage.finish().await;
}

/// <https://github.com/tikv/tikv/pull/18032>: a merge begins right after a split, although one store
/// does not have the target yet.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_merge_waits_for_a_store_that_lacks_the_left_region_long() {
    let mut stage = Stage::start(3).await;
    let counters = Counters::start(&stage);
    stage.split(BORDER).await;
    let right = stage.region_at(BORDER).await.region;
    stage.cluster.kill_store(2);
    stage.split("e").await;
    let early = stage.kv(&format!("region merge {right}"));
    assert!(matches!(early.code, 3 | 4), "{early:?}");
    stage.assert_writable().await;
    assert_eq!(stage.regions().await.len(), 3);

    stage.cluster.start_store(2);
    stage.until("the merge", async || ensure_merged(&stage.client, right).await).await;
    stage.cluster.assert_running();
    stage.cluster.kill_stores();
    [1, 2].into_iter().for_each(|store| stage.cluster.start_store(store));
    counters.stop_and_check().await;
    stage.cluster.start_store(0);
    stage.finish().await;
}

/// <https://github.com/tikv/tikv/issues/15919>: a replica that has missed its removal stays forever,
/// because its region was merged. Here its disk is full, too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_store_deletes_replicas_that_were_moved_and_merged_without_it_long() {
    let Some(mut stage) = Stage::start_on_small_disks(4).await else { return };
    let (full, spare) = (stage.id(2).await, stage.id(3).await);
    let counters = Counters::start(&stage);
    stage.split(BORDER).await;
    stage.fill_disk(2, 12).await;
    stage.cluster.kill_store(2);
    for start in ["", BORDER] {
        stage.move_replica(start, full, spare).await;
    }
    stage.merge(BORDER).await;
    // Nothing that was queued for the full store arrives.
    stage.restart_all().await;
    stage.wait_tidy().await;
    stage.free_disk(2);
    stage.move_replica("", spare, full).await;
    counters.stop_and_check().await;
    stage.finish().await;
}

/// <https://github.com/tikv/tikv/issues/17084>: a merge waits for a dead replica, and blocks the
/// repair of that replica.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_merge_does_not_block_the_repair_after_a_lost_disk_long() {
    let mut stage = Stage::start(3).await;
    let counters = Counters::start(&stage);
    stage.split(BORDER).await;
    let right = stage.region_at(BORDER).await.region;
    let follower = (stage.cluster.leader_of(BORDER).await + 1) % 3;
    stage.replace_disk(follower);
    // Placement has not noticed the loss when the first order arrives.
    stage.until("the merge", async || ensure_merged(&stage.client, right).await).await;
    stage.wait_tidy().await;
    counters.stop_and_check().await;
    stage.finish().await;
}

/// <https://github.com/cockroachdb/cockroach/issues/18029>: with three nodes, the removal of one
/// neither ends nor says why.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_without_a_target_is_reported_and_can_be_cancelled_after_a_restart() {
    let mut stage = Stage::start(3).await;
    let id = stage.id(2).await;
    let refused = stage.kv(&format!("--timeout 20s store drain {id}"));
    assert!(refused.code == 3 && refused.err.contains("--force"), "{refused:?}");
    stage.order(&format!("store drain {id} --force --no-wait")).await;
    stage.restart_all().await;
    let alert = format!("the drain of store {id} is stuck");
    stage.until("an alert", async || stage.kv("status").out.contains(&alert)).await;
    stage.order(&format!("store undrain {id}")).await;
    stage.cluster.wait_status(|status| !status.contains("drain")).await;
    stage.finish().await;
}

/// <https://github.com/scylladb/scylladb/issues/2042>: a node stays half removed after the receiver
/// of its data has died.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_ends_although_its_target_loses_its_disk_long() {
    let mut stage = Stage::start(4).await;
    let (drained, target) = (stage.id(2).await, stage.id(3).await);
    let counters = Counters::start(&stage);
    stage.split(BORDER).await;
    let is_used = async |stage: &Stage, store: u64| {
        stage.regions().await.iter().any(|region| has_replica(region, store))
    };
    stage.cluster.process(3).pause();
    stage.order(&format!("store drain {drained} --force --no-wait")).await;
    // On a busy machine, placement may notice the pause before it begins a move.
    let begun = async || is_used(&stage, target).await || stage.kv("stores").out.contains("down");
    stage.until("a move to the target", begun).await;
    stage.replace_disk(3);
    stage.until("the drain", async || !is_used(&stage, drained).await).await;
    counters.stop_and_check().await;
    stage.finish().await;
}

/// <https://github.com/tikv/tikv/issues/10926>: a merge never ends on full disks, and reads fail.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regions_merge_and_serve_reads_while_all_disks_are_full() {
    let Some(mut stage) = Stage::start_on_small_disks(3).await else { return };
    stage.split(BORDER).await;
    stage.client.put("old", "").await.unwrap();
    for store in 0..3 {
        stage.fill_disk(store, 64).await;
    }
    stage.merge(BORDER).await;
    stage.assert_readable().await;
    stage.client.delete("old").await.unwrap();
    stage.restart_all().await;
    stage.assert_readable().await;
    assert_eq!(stage.client.get("old").await.unwrap().value, None);
    (0..3).for_each(|store| stage.free_disk(store));
    stage.finish().await;
}

/// <https://github.com/cockroachdb/cockroach/issues/104796>: a split at a malformed key crashes the
/// nodes, and again at each start.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn odd_split_keys_and_orders_stop_no_replica() {
    let mut stage = Stage::start(3).await;
    for key in [Vec::new(), vec![b'k'; KEY_BYTES_MAX + 1]] {
        stage.client.scheduling().split_at([key]).await.expect_err("an invalid key");
    }
    let (first, id, max) = (stage.region_at("").await.region, stage.id(0).await, u64::MAX);
    for line in [
        format!("region merge {first}"),
        format!("region merge {max}"),
        format!("region split {max}"),
        format!("region move {first} --from {id} --to {id}"),
        format!("region move {first} --from {id} --to 0"),
        format!("region transfer-leader {first} --to {max}"),
    ] {
        let run = stage.kv(&format!("--timeout 20s {line}"));
        assert!(matches!(run.code, 2 | 3), "{line}: {run:?}");
    }
    let keys = [vec![0xff; KEY_BYTES_MAX], vec![0], vec![0, 0], vec![0xff]];
    // Each key comes twice, and they are not sorted.
    let split =
        async || stage.client.scheduling().split_at(keys.iter().chain(&keys).cloned()).await;
    stage.until("the split", split).await;
    for key in &keys {
        stage.split(key).await;
        stage.client.put(key.clone(), "kept").await.unwrap();
    }
    assert_eq!(stage.regions().await.len(), keys.len() + 1);
    stage.restart_all().await;
    for key in keys {
        stage.merge(&key).await;
        assert_eq!(stage.client.get(key).await.unwrap().value, Some("kept".into()));
    }
    stage.finish().await;
}

/// <https://github.com/yugabyte/yugabyte-db/issues/32697>: after a restart, the child of a split has
/// forgotten a write, and applies its retry again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_is_applied_once_after_a_split_or_merge_and_a_restart_long() {
    let mut stage = Stage::start(3).await;
    let counters = Counters::start(&stage);
    for splits in [true, false] {
        match splits {
            true => stage.split(BORDER).await,
            false => stage.merge(BORDER).await,
        }
        stage.assert_writable().await;
        let leader = stage.cluster.leader_of(BORDER).await;
        let [next, last] = [1, 2].map(|step| (leader + step) % 3);
        [next, last].into_iter().for_each(|store| stage.cluster.process(store).pause());
        // Meanwhile the writes of the counters reach the leader's log, and get no answer.
        let hasty = stage.client.with_timeout(Duration::from_millis(300));
        hasty.put("unanswered", "").await.expect_err("there is no majority");
        stage.cluster.assert_running();
        stage.cluster.kill_stores();
        // Of these two, only the store with the longer log can win, and it commits those writes.
        [leader, next].into_iter().for_each(|store| stage.cluster.start_store(store));
        stage.assert_writable().await;
        stage.cluster.start_store(last);
    }
    counters.stop_and_check().await;
    stage.finish().await;
}

/// <https://github.com/cockroachdb/cockroach/issues/139140>: a merge drops the locks of a range.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_is_kept_through_a_split_a_merge_and_a_paused_leader() {
    let stage = Stage::start(3).await;
    let lock = || stage.client.lock("owner").lease(WAIT_MAX);
    let guard = lock().acquire().await.unwrap();
    for splits in [true, false] {
        match splits {
            true => stage.split(BORDER).await,
            false => stage.merge(BORDER).await,
        }
        let leader = stage.cluster.leader_of("owner").await;
        stage.cluster.process(leader).pause();
        let refused = lock().try_acquire().await.unwrap_err();
        assert!(matches!(refused, KvError::LockHeld { .. }), "{refused}");
        let fenced = Txn::new().when(guard.fence()).then(Op::put("owner/work", "done"));
        assert!(stage.client.txn(fenced).await.unwrap().succeeded);
        stage.cluster.process(leader).resume();
    }
    timeout(Duration::ZERO, guard.lost()).await.expect_err("the holder has seen no loss");
    let token = guard.token();
    guard.release().await.unwrap();
    let next = lock().try_acquire().await.unwrap();
    assert!(next.token() > token);
    next.release().await.unwrap();
    stage.finish().await;
}
