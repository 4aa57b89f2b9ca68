//! Runs a series of power cuts on one cluster under load.

use super::adds::{Outcomes, SetWorkload};
use super::disks::Disks;
use super::schedule::Cut;
use crate::load::{RegisterWorkload, Summary};
use flotilla_harness::cluster::{Cluster, Options, PLACEMENT, store_name};
use flotilla_harness::http;
use flotilla_harness::wait;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

/// Time limit for writes to resume and for all replicas to catch up.
const RESUME_MAX: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(50);
/// Writes that a cluster must do between two cuts.
const WRITES_BETWEEN: u64 = 50;

/// Short logs, small tables and frequent checkpoints, so that cuts hit all kinds of disk writes.
const SETTINGS: &str = "\
[raft]
group_log_entries_max = 100
truncate_entries_min = 16
sync_interval_ms = 200
snapshot_block_bytes = 65536
[kv]
table_bytes_max = 1048576
";

/// The storage engines of a cluster.
#[derive(Clone, Copy, Debug)]
pub struct Engines {
    /// `rocksdb` or `memory`.
    pub storage: &'static str,
    /// `raft-engine` or `rocksdb`.
    pub log_engine: &'static str,
}

/// The result of a run without violations.
#[derive(Clone, Debug)]
pub struct Report {
    /// Cuts of all stores and placement.
    pub cuts_of_all: usize,
    /// Cuts of some stores.
    pub cuts_of_some: usize,
    /// Number of these cuts that hit starting processes.
    pub during_start: usize,
    /// Times from the start of the processes until writes succeeded in all regions and every
    /// replica had caught up, ascending.
    pub recovery_times: Vec<Duration>,
    /// The unique keys.
    pub adds: Outcomes,
    /// The registers.
    pub registers: Summary,
}

/// Replicas by (store, group): their ids, which a cut must not change.
type Replicas = BTreeMap<(u64, u64), u64>;

/// Runs `cuts` on a cluster of `stores` stores with `cores` each. `report_line` gets one line for
/// each cut.
///
/// # Errors
/// The violation and the cut after which it was noticed. Violations of the register workload, and
/// processes that end by themselves, panic instead.
pub async fn run(
    engines: Engines,
    stores: u16,
    cores: usize,
    cuts: &[Cut],
    place: Option<&Path>,
    report_line: impl Fn(&str),
) -> Result<Report, String> {
    let options = Options {
        stores,
        storage: engines.storage,
        log_engine: engines.log_engine,
        settings: SETTINGS,
        cores: Some(cores),
        ..Options::separate()
    };
    let names: Vec<String> = (1..=stores).map(store_name).chain([PLACEMENT.to_owned()]).collect();
    // Dropped after the cluster in all cases, because its file systems are in use until all
    // processes are killed.
    let disks = Disks::create(&names, place)?;
    let mut cluster = Cluster::start_in(options, Some(&disks.data())).await;
    let result = run_cuts(&mut cluster, &disks, cuts, report_line).await;
    if result.is_err() {
        eprintln!("{}", cluster.log_tails());
    }
    result
}

async fn run_cuts(
    cluster: &mut Cluster,
    disks: &Disks,
    cuts: &[Cut],
    report_line: impl Fn(&str),
) -> Result<Report, String> {
    let client = cluster.client_without_repeats().await;
    let replicas = wait_until_caught_up(cluster, &Replicas::new()).await?;
    let (load, mut adds) = (RegisterWorkload::start(&client), SetWorkload::start(&client));
    let mut recovery_times = Vec::new();
    for (at, cut) in cuts.iter().enumerate() {
        let failed = |what: String| format!("cut {} of {:?}: {what}", cut.number, cut.names());
        if !cut.during_start {
            load.rotate_keys();
            load.wait_written(WRITES_BETWEEN, RESUME_MAX).await;
        }
        tokio::time::sleep(cut.after).await;
        disks.cut(&cut.names(), &pids(cluster, cut), cut.number).map_err(failed)?;
        reap(cluster, cut);
        disks.restore(&cut.names(), cut.number).map_err(failed)?;
        start(cluster, cut);
        let begun = Instant::now();
        let line = format!("cut {}: {}", cut.number, cut.names().join(", "));
        if cuts.get(at + 1).is_some_and(|next| next.during_start) {
            report_line(&format!("{line}; the next one comes while they start"));
            continue;
        }
        cluster.wait_serving().await;
        wait_until_caught_up(cluster, &replicas).await.map_err(failed)?;
        let took = begun.elapsed();
        adds.check(&client).await.map_err(failed)?;
        report_line(&format!("{line}; whole again after {:.1} s", took.as_secs_f64()));
        recovery_times.push(took);
    }
    adds.stop().await;
    adds.check(&client).await?;
    let registers = load.stop_and_check(&client).await;
    for index in cluster.store_indexes() {
        let status = cluster.store(index).terminate();
        if !status.success() {
            return Err(format!("store {} ends with {status} on SIGTERM", index + 1));
        }
    }
    recovery_times.sort();
    Ok(Report {
        cuts_of_all: cuts.iter().filter(|cut| cut.all).count(),
        cuts_of_some: cuts.iter().filter(|cut| !cut.all).count(),
        during_start: cuts.iter().filter(|cut| cut.during_start).count(),
        recovery_times,
        adds: adds.outcomes(),
        registers,
    })
}

/// The processes that are on the disks of a cut.
fn pids(cluster: &mut Cluster, cut: &Cut) -> Vec<u32> {
    let mut pids: Vec<u32> =
        cut.stores.iter().filter_map(|index| cluster.store(*index).pid()).collect();
    pids.extend(cluster.placement().pid().filter(|_| cut.all));
    pids
}

/// Waits until those that were killed are gone.
fn reap(cluster: &mut Cluster, cut: &Cut) {
    cut.stores.iter().for_each(|index| cluster.kill_store(*index));
    if cut.all {
        cluster.placement().kill();
    }
}

fn start(cluster: &mut Cluster, cut: &Cut) {
    if cut.all {
        cluster.placement().start();
    }
    cut.stores.iter().for_each(|index| cluster.start_store(*index));
}

/// Waits until every replica of every store has a leader and has applied everything that was
/// committed when the wait began. No replica may be damaged or have another id than in `before`, as
/// a rebuilt one would. Returns all replicas.
async fn wait_until_caught_up(cluster: &Cluster, before: &Replicas) -> Result<Replicas, String> {
    let mut wanted = None;
    // The outer error means "not yet". The inner error ends the wait.
    let caught_up = async || {
        let found = statuses(cluster)?;
        if let Err(damage) = check_no_damage(&found, before) {
            return Ok(Err(damage));
        }
        let wanted = wanted.get_or_insert_with(|| commits(&found));
        find_lagging(&found, wanted, before).map_or_else(|| Ok(Ok(ids(&found))), Err)
    };
    let waited = wait::poll_async(RESUME_MAX, POLL, caught_up).await;
    waited.map_err(|error| format!("a replica did not catch up: {error}"))?
}

/// A replica and the store it is on, as that store describes it.
type StoreReplica = (u64, Value);

fn check_no_damage(found: &[StoreReplica], before: &Replicas) -> Result<(), String> {
    if let Some((store, replica)) = found.iter().find(|(_, r)| !r["damage"].is_null()) {
        return Err(format!("store {store}, group {}: {}", replica["group"], replica["damage"]));
    }
    let now = ids(found);
    match before.iter().find(|(key, id)| now.get(*key).is_some_and(|now| now != *id)) {
        Some(((store, group), id)) => {
            Err(format!("store {store}, group {group}: replica {id} was replaced"))
        }
        None => Ok(()),
    }
}

/// The highest known commit index of each group.
fn commits(found: &[StoreReplica]) -> BTreeMap<u64, u64> {
    let mut commits: BTreeMap<u64, u64> = BTreeMap::new();
    for (_, replica) in found {
        let highest = commits.entry(number(replica, "group")).or_default();
        *highest = number(replica, "commit").max(*highest);
    }
    commits
}

/// Describes a replica that is missing or has not caught up.
fn find_lagging(
    found: &[StoreReplica],
    wanted: &BTreeMap<u64, u64>,
    before: &Replicas,
) -> Option<String> {
    let late = found.iter().find(|(_, replica)| {
        let wanted = wanted.get(&number(replica, "group")).copied();
        replica["leader"].is_null() || number(replica, "applied") < wanted.unwrap_or(u64::MAX)
    });
    let now = ids(found);
    let absent = || before.keys().find(|key| !now.contains_key(*key));
    late.map(|(store, replica)| format!("store {store}: {replica}")).or_else(|| {
        absent().map(|(store, group)| format!("store {store} has no replica of group {group}"))
    })
}

fn ids(found: &[StoreReplica]) -> Replicas {
    found.iter().map(|(store, r)| ((*store, number(r, "group")), number(r, "replica"))).collect()
}

/// All replicas of all stores, or which store does not answer.
fn statuses(cluster: &Cluster) -> Result<Vec<StoreReplica>, String> {
    let mut all = Vec::new();
    for index in cluster.store_indexes() {
        let address = cluster.store_address(index);
        let failed = |error: String| format!("store {}: {error}", index + 1);
        let (_, text) =
            http::get(&address, "/status").map_err(|error| failed(error.to_string()))?;
        let status: Value = serde_json::from_str(&text).map_err(|e| failed(e.to_string()))?;
        let store = number(&status, "store");
        let regions = status["regions"].as_array().cloned().unwrap_or_default();
        if regions.is_empty() {
            return Err(failed("it has no replicas".to_owned()));
        }
        all.extend(regions.into_iter().map(|replica| (store, replica)));
    }
    Ok(all)
}

fn number(value: &Value, field: &str) -> u64 {
    value[field].as_u64().unwrap_or_default()
}
