//! Runs the same rows on Flotilla and on etcd.

use super::etcd::Cluster;
use super::{KEYS, LARGE_VALUE_BYTES, PREFIX};
use crate::error::Error;
use crate::keys::{KeyMode, Keys};
use crate::load::{self, OPEN_LOOP_MAX, Progress};
use crate::machine;
use crate::playground::{Options, Playground};
use crate::processes::why_incomplete;
use crate::report::{Row, Setup};
use crate::suite::RATE_VALUE_BYTES;
use crate::table::{self, Observer, Times};
use crate::workload::{BATCH_OPS_MAX, Rpc, Workload};

/// Name, operations in flight, percentage of writes.
const ROWS: [(&str, usize, u32); 6] = [
    ("put-1", 1, 100),
    ("put-64", 64, 100),
    ("put-512", 512, 100),
    ("mix-512", 512, 90),
    ("get-1", 1, 0),
    ("get-512", 512, 0),
];
/// Name and operations a second. etcd reaches none that is much higher on a small machine.
const RATES: [(&str, u32); 2] = [("rate-1000", 1_000), ("rate-5000", 5_000)];
/// Name of the row with large values.
const LARGE: &str = "put-16384";
/// Transactions of 100 puts in flight.
const TRANSACTIONS: usize = 64;
/// Name of the row with batches and transactions.
const BATCHES: &str = "put-100";

/// Number of rows in a pass.
pub const ROWS_A_PASS: usize = 3 * (ROWS.len() + 1) + 2 * RATES.len() + 2;

/// Runs all passes. If a system does not start, its rows of that pass are missing; if a row cannot
/// be measured, only that row is. `version` is etcd's.
pub async fn run(times: Times, version: &str, observer: &mut dyn Observer) -> Result<(), Error> {
    for pass in 1..=times.passes {
        observer.starting(&format!("pass {pass} of {}: starting Flotilla", times.passes));
        flotilla(times, pass, observer).await?;
        observer
            .starting(&format!("pass {pass} of {}: starting 3 nodes of {version}", times.passes));
        peer(times, pass, version, observer).await?;
    }
    Ok(())
}

async fn flotilla(times: Times, pass: usize, observer: &mut dyn Observer) -> Result<(), Error> {
    let playground = match Playground::start(&Options::default()).await {
        Ok(playground) => playground,
        Err(error) => {
            observer.failed("all rows of Flotilla", &error);
            return Ok(());
        }
    };
    let at = [playground.placement().to_owned()];
    let mut rows = Vec::from(rate_rows(times));
    for (name, in_flight, write_percent) in ROWS {
        for rpc in [Rpc::Unary, Rpc::Stream] {
            rows.push((name, workload(times, rpc, false, in_flight, write_percent)));
        }
    }
    rows.push((BATCHES, workload(times, Rpc::Stream, true, TRANSACTIONS * BATCH_OPS_MAX, 100)));
    rows.extend([Rpc::Unary, Rpc::Stream].map(|rpc| large_row(times, rpc)));
    for (name, workload) in rows {
        let name = format!("{PREFIX}{name}");
        match table::run_on_own_cluster(&name, &workload, &at, observer).await {
            Ok(row) => observer.finished(row, pass)?,
            Err(error) => observer.failed(&format!("{name}, {}", workload.rpc.name()), &error),
        }
    }
    if let Err(error) = playground.stop().await {
        observer.failed("stopping Flotilla", &error);
    }
    Ok(())
}

async fn peer(
    times: Times,
    pass: usize,
    version: &str,
    observer: &mut dyn Observer,
) -> Result<(), Error> {
    let cluster = match Cluster::start().await {
        Ok(cluster) => cluster,
        Err(error) => {
            observer.failed(&format!("all rows of {version}"), &error);
            return Ok(());
        }
    };
    let mut rows = Vec::from(rate_rows(times));
    rows.extend(ROWS.map(|(name, in_flight, percent)| {
        (name, workload(times, Rpc::Unary, false, in_flight, percent))
    }));
    rows.push((BATCHES, workload(times, Rpc::Unary, true, TRANSACTIONS, 100)));
    rows.push(large_row(times, Rpc::Unary));
    for (name, workload) in rows {
        let running = |row: &str, progress| observer.running(row, progress);
        match etcd_row(name, &workload, &cluster, version, running).await {
            Ok(mut row) => {
                if workload.batching {
                    row.sent.in_flight *= BATCH_OPS_MAX;
                }
                observer.finished(row, pass)?;
            }
            Err(error) => observer.failed(&format!("{PREFIX}{name}, {version}"), &error),
        }
    }
    Ok(())
}

/// Runs one load on etcd. `running` gets the progress, with the row's name.
pub async fn etcd_row(
    name: &str,
    workload: &Workload,
    cluster: &Cluster,
    version: &str,
    mut running: impl FnMut(&str, Progress),
) -> Result<Row, Error> {
    let mut targets = Vec::new();
    for _ in 0..workload.clients {
        targets.push(cluster.connect(workload.batching).await?);
    }
    let servers = cluster.servers();
    let label = format!("{version}, {name}");
    let progress = |progress| running(&label, progress);
    let keys = Keys::new(workload.keys, &[], workload.key_bytes);
    let measured = load::run(workload, targets, keys, &servers, progress).await?;
    let setup = Setup {
        storage: Some("etcd".to_owned()),
        sync: Some(true),
        regions: 1,
        file_system: machine::file_system(cluster.dir()),
        ..Setup::default()
    };
    let nodes: Vec<&str> = servers.iter().map(|server| &*server.name).collect();
    let missing = why_incomplete(&measured.processes, &nodes);
    let mut row = Row::new(&format!("{PREFIX}{name}"), workload.into(), setup, measured, missing);
    row.system = Some(version.to_owned());
    Ok(row)
}

/// They run first, while no compaction does.
fn rate_rows(times: Times) -> [(&'static str, Workload); RATES.len()] {
    RATES.map(|(name, rate)| {
        let unary = workload(times, Rpc::Unary, false, OPEN_LOOP_MAX, 90);
        (name, Workload { rate: Some(f64::from(rate)), value_bytes: RATE_VALUE_BYTES, ..unary })
    })
}

/// It runs last, because it leaves the most data.
fn large_row(times: Times, rpc: Rpc) -> (&'static str, Workload) {
    (LARGE, Workload { value_bytes: LARGE_VALUE_BYTES, ..workload(times, rpc, false, 64, 100) })
}

fn workload(
    times: Times,
    rpc: Rpc,
    batching: bool,
    in_flight: usize,
    write_percent: u32,
) -> Workload {
    Workload {
        clients: in_flight.min(2),
        batching,
        rpc,
        write_percent,
        keys: KeyMode::Spread(KEYS),
        in_flight,
        seconds: times.seconds,
        warmup: times.warmup,
        ..Workload::default()
    }
}
