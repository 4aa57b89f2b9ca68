//! Disks that fill up under real stores, each on a small file system of its own. Skipped where file
//! systems cannot be mounted.

use flotilla_client::{Client, Error, Op, Refusal, Txn};
use flotilla_harness::cluster::{Cluster, Options, can_mount};
use flotilla_harness::http;
use flotilla_harness::not_run;
use flotilla_harness::playground::{http_get, kv};
use flotilla_harness::wait;
use flotilla_tests::load::RegisterWorkload;
use serde_json::{Value, json};
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

const MIB: u64 = 1 << 20;
const DISK_MIB: u64 = 768;
/// The same as in [`SETTINGS`].
const RESERVE_MIB: u64 = 256;
/// Logs are truncated early, so that a full disk is full of data.
const SETTINGS: &str = "\
[server]
disk_reserve_mib = 256
[kv]
table_bytes_max = 8388608
[raft]
truncate_entries_min = 16
sync_interval_ms = 200
group_log_bytes_max = 33554432
";
const VALUE_BYTES: usize = 200_000;
/// Other programs may slow down the machine, and no test here depends on time.
const WAIT_MAX: Duration = Duration::from_secs(180);
const POLL: Duration = Duration::from_millis(100);

fn options() -> Options {
    Options { regions: 4, disk_mib: DISK_MIB, settings: SETTINGS, ..Options::default() }
}

/// Whether the tests here can run; prints why not.
fn runs() -> bool {
    let can = can_mount();
    if !can {
        not_run("file systems cannot be mounted here");
    }
    can
}

/// A file that takes up space on a store's disk.
struct Ballast(PathBuf);

impl Ballast {
    fn on(cluster: &Cluster, store: u16) -> Ballast {
        Ballast(cluster.store_dir(store).join("ballast"))
    }

    /// Leaves `mib` of the disk free, or as little as possible for 0.
    fn leave(&self, mib: u64) {
        let folder = self.0.parent().expect("a folder");
        let free = || {
            let found = rustix::fs::statvfs(folder).expect("a file system");
            found.f_bavail * found.f_frsize / MIB
        };
        let mut file = File::options().create(true).append(true).open(&self.0).expect("a file");
        let block = vec![7; MIB as usize];
        while free() > mib && file.write_all(&block).is_ok() {}
        if mib == 0 {
            while file.write(&block[..4_096]).is_ok_and(|written| written > 0) {}
        }
    }

    fn remove(&self) {
        fs::remove_file(&self.0).expect("the ballast is there");
    }
}

fn status(cluster: &Cluster, store: u16) -> Value {
    let (code, body) = http_get(&cluster.store_address(store), "/status");
    assert_eq!(code, 200, "{body}");
    serde_json::from_str(&body).expect("JSON")
}

/// The sum of the applied indexes of a store.
fn applied(cluster: &Cluster, store: u16) -> u64 {
    let status = status(cluster, store);
    let regions = status["regions"].as_array().expect("regions");
    regions.iter().map(|region| region["applied"].as_u64().expect("an index")).sum()
}

/// The bytes of RocksDB's tables below `dir`.
fn table_bytes(dir: &Path) -> u64 {
    let bytes = |entry: fs::DirEntry| match entry.path() {
        path if path.is_dir() => table_bytes(&path),
        path if path.extension().is_some_and(|it| it == "sst") => {
            entry.metadata().map_or(0, |file| file.len())
        }
        _ => 0,
    };
    fs::read_dir(dir).into_iter().flatten().flatten().map(bytes).sum()
}

async fn wait_until(what: &str, mut done: impl FnMut() -> bool) {
    wait::until_async(WAIT_MAX, async || done()).await.expect(what);
}

fn key(number: usize) -> Vec<u8> {
    // Spreads the keys over all regions.
    let first = (number as u8).wrapping_mul(37);
    [&[first][..], &number.to_be_bytes()].concat()
}

fn value(number: usize) -> Vec<u8> {
    // Random bytes, so that they cannot be compressed.
    let mut state = number as u64 + 1;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state as u8
    };
    (0..VALUE_BYTES).map(|_| next()).collect()
}

/// Puts until one is refused; returns the number of acknowledged puts, and the refusal.
async fn fill(client: &Client) -> (usize, String) {
    for number in 0..100_000 {
        match client.put(key(number), value(number)).await {
            Ok(_) => {}
            Err(Error::NotApplied { kind: Refusal::DiskFull, message }) => {
                return (number, message);
            }
            // Close to the limit a put may be in flight when its leader changes.
            Err(Error::Unknown { .. } | Error::NotApplied { .. } | Error::Unavailable { .. }) => {
                client.put(key(number), value(number)).await.map_or_else(
                    |error| assert!(!matches!(error, Error::Invalid { .. }), "{error}"),
                    drop,
                );
            }
            Err(error @ Error::Invalid { .. }) => panic!("{error}"),
        }
    }
    panic!("the disks of {DISK_MIB} MiB hold more than 20 GB");
}

async fn check(client: &Client, numbers: impl IntoIterator<Item = usize>) {
    for number in numbers {
        let got = client.get(key(number)).await.expect("a get").value;
        assert_eq!(got, Some(value(number).into()), "key {number}");
    }
}

/// Bug 35: all disks are full. Reads, deletes, leader transfers and restarts still work; deletes
/// free space, and then writes succeed again without help.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disks_refuse_writes_and_can_be_cleaned() {
    if !runs() {
        return;
    }
    let mut cluster = Cluster::start(options()).await;
    let client = cluster.client().await.with_timeout(Duration::from_secs(5));
    let (count, message) = fill(&client).await;
    println!("{count} values of {VALUE_BYTES} bytes: {message}");
    for word in ["the disk of store", "MiB are free", "the limit is 256 MiB", "delete records"] {
        assert!(message.contains(word), "{word}: {message}");
    }
    assert!(count > 200, "{count}");
    let placement = cluster.placement_address();
    let refused = kv(&placement, &["--json", "--timeout", "1s", "put", "some key", "value"]);
    let error: Value = serde_json::from_str(refused.err.trim()).expect("JSON");
    assert_eq!((refused.code, &error["error"]["kind"]), (3, &json!("disk_full")), "{refused:?}");
    assert_eq!(error["error"]["applied"], json!(false));

    let client = client.with_timeout(Duration::from_secs(30));
    check(&client, (0..count).step_by(count / 20)).await;
    let lease = Txn::from(Op::put("/flotilla-auth/server/1", "")).time_to_live(WAIT_MAX);
    client.txn(lease).await.expect("a server renews its copy of the users");
    // A store that is low on space can transfer leadership to any store; a store that has enough
    // transfers none to one that is low.
    let described = kv(&placement, &["--json", "admin", "group", "describe", "1"]).json();
    let leads = |replica: &&Value| replica["role"] == json!("leader");
    let leader = &described.iter().find(leads).expect("a leader")["store"];
    let other = (1..=3).find(|store| json!(store) != *leader).expect("another store").to_string();
    // Directly after so many writes a store may seem unreachable for a moment, and one that is low
    // on space transfers its leaderships without a request.
    wait_until("handing over", || {
        let moved = kv(&placement, &["admin", "group", "transfer-leader", "1", "--store", &other]);
        let settled = ["is nearly full", "leads already"].map(|why| moved.err.contains(why));
        moved.code == 0 || settled.contains(&true)
    })
    .await;
    let priority = ["admin", "group", "set-priority", "1", "7", "--store", &other];
    let changed = kv(&placement, &priority);
    assert_eq!(changed.code, 0, "{changed:?}");

    // Each store restarts while its disk is full.
    for store in cluster.store_indexes() {
        // Its last checkpoint may fail for lack of space, which it reports.
        cluster.store(store).terminate();
        cluster.start_store(store);
        check(&client, (0..count).step_by(count / 5)).await;
        assert!(cluster.store(store).is_running());
    }
    for number in (0..count).filter(|number| number % 4 != 0) {
        client.delete(key(number)).await.expect("a delete");
    }
    // Deletes survive a restart, too.
    for store in cluster.store_indexes() {
        cluster.kill_store(store);
        cluster.start_store(store);
    }
    wait_until("starting", || {
        let up = |store| http::get(&cluster.store_address(store), "/healthz");
        cluster.store_indexes().all(|store| up(store).is_ok_and(|(code, _)| code == 200))
    })
    .await;
    wait_until("room", || {
        let short = |store| !status(&cluster, store)["queues"]["disk_shortage"].is_null();
        !cluster.store_indexes().any(short)
    })
    .await;
    for number in 0..20 {
        client.put(key(count + 1 + number), value(number)).await.expect("a put");
    }
    check(&client, (0..count).step_by(4)).await;
    for store in cluster.store_indexes() {
        let log = cluster.store(store).log_tail();
        assert!(cluster.store(store).is_running(), "{log}");
    }
}

/// With the default settings, no old log file, checkpoint or compaction may use up a small disk.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_disks_take_writes_again_after_each_cleaning() {
    if !runs() {
        return;
    }
    let mut cluster =
        Cluster::start(Options { regions: 4, disk_mib: 128, ..Options::default() }).await;
    let client = cluster.client().await;
    for _ in 0..3 {
        let impatient = client.with_timeout(Duration::from_secs(2));
        let filled = tokio::time::timeout(WAIT_MAX / 3, fill(&impatient)).await;
        cluster.assert_running();
        let (count, _) = filled.expect("a put is refused");
        assert!(count > 50, "{count}");
        client.with_timeout(WAIT_MAX).delete_range(key(0), "").await.expect("a delete");
        let has_space = |store| {
            let (_, page) = http_get(&cluster.store_address(store), "/metrics");
            let free = page.lines().find_map(|it| it.strip_prefix("flotilla_disk_free_bytes "));
            free.and_then(|it| it.parse::<u64>().ok()) > Some(96 * MIB)
        };
        wait_until("free space", || cluster.store_indexes().all(has_space)).await;
    }
    client.put(key(0), value(0)).await.expect("a put");
    cluster.assert_running();
}

/// More records stay than the disk has free space, so no single compaction may rewrite them all.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scattered_deletes_do_not_fill_a_small_disk() {
    const COUNT: usize = 390;
    if !runs() {
        return;
    }
    let mut cluster =
        Cluster::start(Options { regions: 4, disk_mib: 128, ..Options::default() }).await;
    let client = cluster.client().await;
    for number in 0..COUNT {
        // Until its next truncation, the Raft log may take the space above the reserve.
        let put = async || client.put(key(number), value(number)).await;
        wait::until_async(WAIT_MAX, put).await.expect("a put");
    }
    let mut kept: Vec<usize> = (0..COUNT).collect();
    // The first round leaves all records in RocksDB's last level.
    for step in [9, 11] {
        for number in kept.extract_if(.., |number| number.is_multiple_of(step)) {
            client.delete(key(number)).await.expect("a delete");
        }
        // Each region may keep up to 1 MiB of deleted records.
        let bytes_max = (kept.len() * VALUE_BYTES) as u64 + 4 * MIB;
        wait_until("free space", || {
            cluster.assert_running();
            cluster.store_indexes().all(|store| table_bytes(&cluster.store_dir(store)) < bytes_max)
        })
        .await;
    }
    check(&client, kept).await;
    cluster.assert_running();
}

/// One disk fills up in two steps: first its store leads nothing, then it accepts no entries. The
/// groups work without it, and it catches up once it has space.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn groups_work_without_a_store_whose_disk_is_full() {
    if !runs() {
        return;
    }
    let mut cluster = Cluster::start(options()).await;
    let client = cluster.client().await;
    let load = RegisterWorkload::start(&client);
    load.wait_written(200, WAIT_MAX).await;
    let ballast = Ballast::on(&cluster, 0);
    ballast.leave(RESERVE_MIB / 2);
    wait_until("handing over", || {
        let status = status(&cluster, 0);
        !status["queues"]["disk_shortage"].is_null() && status["leaders"] == json!(0)
    })
    .await;
    cluster.wait_status(|status| status.contains("too little free disk space")).await;
    load.rotate_keys();
    load.wait_written(200, WAIT_MAX).await;
    ballast.leave(RESERVE_MIB / 8);
    // Its applied index stops growing, and that of the others does not.
    let mut before = u64::MAX;
    wait_until("standing still", || {
        let now = applied(&cluster, 0);
        std::mem::replace(&mut before, now) == now && applied(&cluster, 1) > now + 100
    })
    .await;
    load.rotate_keys();
    load.wait_written(500, WAIT_MAX).await;
    assert!(cluster.store(0).is_running());
    ballast.remove();
    load.rotate_keys();
    load.wait_written(200, WAIT_MAX).await;
    let reached = applied(&cluster, 1);
    wait_until("catching up", || applied(&cluster, 0) >= reached).await;
    assert!(status(&cluster, 0)["queues"]["disk_shortage"].is_null());
    let summary = load.stop_and_check(&client).await;
    println!("{summary:?}");
}

/// A store whose disk is nearly full gets no entries until a quorum needs it. Then it catches up,
/// and deletes free space.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_nearly_full_store_catches_up_when_it_is_needed() {
    const MISSED: u64 = 20;
    if !runs() {
        return;
    }
    let mut cluster = Cluster::start(options()).await;
    let client = cluster.client().await.with_timeout(WAIT_MAX);
    let ballast = Ballast::on(&cluster, 0);
    // Between an eighth and a quarter of the limit.
    ballast.leave(RESERVE_MIB * 30 / 128);
    wait_until("handing over", || {
        let status = status(&cluster, 0);
        !status["queues"]["disk_shortage"].is_null() && status["leaders"] == json!(0)
    })
    .await;
    let mut count = 0;
    while applied(&cluster, 1) < applied(&cluster, 0) + MISSED {
        client.put(key(count), value(count)).await.expect("a put");
        count += 1;
        assert!(count < 200, "it is not left out");
        // Leaders learn of a full disk with the next heartbeats.
        tokio::time::sleep(POLL).await;
    }
    cluster.kill_store(1);
    for number in (0..count).step_by(2) {
        // The outcome of the first one is unknown if it went to the store that was just killed.
        while let Err(error) = client.delete(key(number)).await {
            assert!(matches!(error, Error::Unknown { .. }), "{error}");
        }
    }
    wait_until("catching up", || applied(&cluster, 0) >= applied(&cluster, 2)).await;
    check(&client, (0..count).skip(1).step_by(2)).await;
    let refused = client.with_timeout(Duration::from_secs(2)).put(key(count), value(count)).await;
    let full = matches!(&refused, Err(Error::NotApplied { kind: Refusal::DiskFull, .. }));
    assert!(full, "{refused:?}");
    assert!(cluster.store(0).is_running(), "{}", cluster.store(0).log_tail());
    ballast.remove();
    wait::until_async(WAIT_MAX, async || client.put(key(count), value(count)).await).await.unwrap();
}

/// One store has missed puts for lack of space, so the deletes behind them do not reach it either.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletes_free_a_nearly_full_store_that_no_quorum_needs() {
    const COUNT: usize = 1_000;
    const MISSED: usize = 200;
    /// The store has 28 MiB for snapshots, and each needs three times its size.
    const KEPT_EVERY: usize = 100;
    if !runs() {
        return;
    }
    let mut cluster = Cluster::start(options()).await;
    let client = cluster.client().await.with_timeout(WAIT_MAX);
    for number in 0..COUNT {
        client.put(key(number), value(number)).await.expect("a put");
    }
    let data = cluster.store_dir(0);
    let data_bytes = || table_bytes(&data);
    // A checkpoint of a single value stays in RocksDB's WAL, until a larger checkpoint follows.
    let has_files = async || {
        for number in COUNT - 2..COUNT {
            client.put(key(number), value(number)).await.expect("a put");
        }
        data_bytes() >= (COUNT * VALUE_BYTES) as u64
    };
    wait::until_async(WAIT_MAX, has_files).await.expect("writing files");
    // A running compaction would take the rest of the space before the store can notice the ballast.
    let is_idle = async || {
        let before = data_bytes();
        tokio::time::sleep(Duration::from_secs(2)).await;
        data_bytes() == before
    };
    wait::until_async(WAIT_MAX, is_idle).await.expect("the end of the compactions");
    let ballast = Ballast::on(&cluster, 0);
    // Its Raft log may still return space. Above a quarter of the reserve, a put can start a compaction.
    wait_until("noticing the ballast", || {
        ballast.leave(RESERVE_MIB * 30 / 128);
        let free = status(&cluster, 0)["queues"]["disk_shortage"]["free"].as_u64();
        free.is_some_and(|free| free < RESERVE_MIB * MIB / 4)
    })
    .await;
    let mut number = COUNT;
    while applied(&cluster, 1) < applied(&cluster, 0) + MISSED as u64 {
        ballast.leave(RESERVE_MIB * 30 / 128);
        client.put(key(number), value(number)).await.expect("a put");
        number += 1;
        assert!(number < 2 * COUNT, "it is not left out");
    }
    let is_kept = |number: &usize| number.is_multiple_of(KEPT_EVERY);
    for number in (0..number).filter(|number| !is_kept(number)) {
        client.delete(key(number)).await.expect("a delete");
    }
    wait_until("freeing space", || data_bytes() < (COUNT * VALUE_BYTES / 4) as u64).await;
    wait_until("catching up", || applied(&cluster, 0) >= applied(&cluster, 1)).await;
    assert!(cluster.store(0).is_running(), "{}", cluster.store(0).log_tail());
    cluster.kill_store(1);
    check(&client, (0..number).filter(is_kept)).await;
}

/// Without a reserve, or when other programs fill the disk, the store ends with a clear message. It
/// starts again once there is space, with all acknowledged writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_whose_disk_has_no_room_at_all_ends_with_a_clear_line() {
    if !runs() {
        return;
    }
    const NO_LIMIT: &str = "[server]\ndisk_reserve_mib = 0\n";
    for log_engine in ["raft-engine", "rocksdb"] {
        let options = Options { settings: NO_LIMIT, log_engine, regions: 2, ..options() };
        let mut cluster = Cluster::start(options).await;
        let client = cluster.client().await.with_timeout(Duration::from_secs(20));
        let ballast = Ballast::on(&cluster, 0);
        ballast.leave(0);
        let mut acknowledged = Vec::new();
        for number in 0..400 {
            if client.put(key(number), value(number)).await.is_ok() {
                acknowledged.push(number);
            }
            if !cluster.store(0).is_running() {
                break;
            }
        }
        let ended = cluster.store(0).wait_end(WAIT_MAX);
        let log = cluster.store(0).log_tail();
        let last = log.lines().last().unwrap_or_default();
        assert_eq!(ended.code(), Some(1), "{log}");
        for word in ["fatal", "No space left", "the store stops"] {
            assert!(last.contains(word), "no '{word}' in the last line: {last}");
        }
        assert!(!log.contains("panicked") && !log.contains("a bug in"), "{log}");
        ballast.remove();
        cluster.start_store(0);
        cluster.wait_serving().await;
        check(&client, acknowledged).await;
    }
}
