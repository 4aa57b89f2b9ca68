//! The same work on our stores and on Dragonboat, for `throughput peers`.
//!
//! A node of Dragonboat (`benches/peers/dragonboat`) speaks the protocol of our stores, so windows,
//! counts and checks are the same for both.

use super::cluster::Cluster;
use super::drive::KEYS;
use super::protocol::Work;
use super::row::row;
use flotilla_benches::playground::REGIONS;
use flotilla_benches::table::{Observer, Times};
use flotilla_benches::{Error, peers};
use flotilla_kvserver::config::Storage;
use std::process::Command;

/// Name, work and requests in flight. Those that write least come first, so that no row pays for
/// the checkpoints or compactions of a heavier one.
const KINDS: [(&str, Work, usize); 4] = [
    ("inside-barriers-512", Work::Barriers, 512),
    ("inside-puts-1", Work::Puts, 1),
    ("inside-puts-512", Work::Puts, 512),
    ("inside-puts-4000", Work::Puts, 4_000),
];

/// Number of rows in a pass.
pub const ROWS_A_PASS: usize = 2 * KINDS.len();

/// Runs all passes; `version` is Dragonboat's.
pub async fn run(times: Times, version: &str, observer: &mut dyn Observer) {
    for pass in 1..=times.passes {
        for peer in [None, Some(version)] {
            let name = format!("{} with a load inside", peer.unwrap_or("Flotilla"));
            observer.starting(&format!("pass {pass} of {}: {name}", times.passes));
            if let Err(error) = run_rows(times, pass, peer, observer).await {
                observer.failed(&name, &error);
            }
        }
    }
}

async fn run_rows(
    times: Times,
    pass: usize,
    peer: Option<&str>,
    observer: &mut dyn Observer,
) -> Result<(), Error> {
    let mut cluster = match peer {
        None => Cluster::start(Storage::Memory, REGIONS as u32)?,
        Some(_) => start_dragonboat()?,
    };
    for (name, work, in_flight) in KINDS {
        cluster.wait_balanced().await?;
        let measured = cluster.run(work, in_flight, times.warmup, times.seconds).await?;
        let name = format!("{}{name}", peers::PREFIX);
        let mut row = row(&name, work, in_flight, Storage::Memory, measured);
        if let Some(version) = peer {
            row.system = Some(version.to_owned());
            (row.setup.log_engine, row.setup.kv_table_mib) = (None, None);
        }
        observer.finished(row, pass)?;
    }
    cluster.stop()
}

fn start_dragonboat() -> Result<Cluster, Error> {
    let program = peers::program("dragonboat")?;
    let (cluster, _) = Cluster::start_stores(REGIONS as u32, |number, addresses| {
        let mut command = Command::new(&program);
        command.args(["--id", &number.to_string(), "--members", &addresses[1..].join(",")]);
        command.args(["--groups", &REGIONS.to_string(), "--keys", &KEYS.to_string()]);
        command
    })?;
    Ok(cluster)
}
