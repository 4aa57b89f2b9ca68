//! Comparison with other systems under the same load, in the same run on the same machine.
//!
//! `scripts/deps-peers` builds them from the Go modules in `benches/peers`. etcd is a server:
//! `etcd.rs` and `run.rs`, behind the feature `peers`, send it the load of our clients. Dragonboat
//! is a library: `bench inside` drives its nodes as it drives our stores. The report is here.

#[cfg(feature = "peers")]
pub mod etcd;
pub mod etcd_nodes;
#[cfg(feature = "peers")]
pub mod run;

use crate::error::Error;
use crate::markdown::Table;
use crate::median::Repeated;
use crate::report::{Row, thousands};
use crate::summary::{self, cell, rounded};
use flotilla_harness::programs;
use std::fmt::Write as _;
use std::path::PathBuf;
use std::process::Command;

/// Prefix of the names of all rows of the comparison, including Flotilla's own.
pub const PREFIX: &str = "peer-";

/// Number of keys in the rows beside etcd: few enough that the puts create all of them.
pub const KEYS: u64 = 10_000;

/// The size of the values in the row with large ones.
pub const LARGE_VALUE_BYTES: usize = 16 << 10;

const ETCD: &str = "\
Both systems get the same load program and 10,000 keys. The comparison is not equal in these respects:

- etcd is one Raft group and keeps every revision. Flotilla has 24 Raft groups and keeps the last value.
- etcd's calls are unary, and its batch is a transaction of 100 puts.
- etcd's client, the crate `etcd-client`, sends two of three calls to a follower. Flotilla's client sends them to the leader.
- etcd has default settings and a quota of 8 GiB. The run does not check whether its leader changes.
";

const DRAGONBOAT: &str = "\
Both systems generate the load inside their three processes. Both have 24 Raft groups with evenly spread leaders, 1 M keys
in memory, and a synced log. The comparison is not equal in these respects:

- Dragonboat writes one log entry for each put. Flotilla packs many puts into one entry.
- Dragonboat uses a plain hash map and its own TCP protocol, and makes no snapshots. Flotilla uses gRPC, writes checkpoints
  and truncates its log.
- Dragonboat is tuned to one worker and one Pebble log for each core of a node's share, instead of 16. Its other log engine,
  Tan, is slower on this machine.
";

/// The path of a peer's program.
pub fn program(name: &str) -> Result<PathBuf, Error> {
    programs::find(&format!("peers/{name}"))
        .map_err(|_| Error::Cluster(format!("{name} is not built: run `make bench-peers`")))
}

/// A peer's name and version, for example `etcd 3.7.4`.
pub fn version(name: &str) -> Result<String, Error> {
    let output = Command::new(program(name)?).arg("--version").output();
    let output = output.map_err(Error::system(format!("cannot run {name}")))?;
    let text = String::from_utf8_lossy(&output.stdout);
    let said = text.lines().find_map(|line| line.split_once(" Version: "));
    said.map(|(name, number)| format!("{name} {}", number.trim()))
        .ok_or_else(|| Error::Cluster(format!("`{name} --version` says {text:?}")))
}

/// Whether the row belongs to the comparison.
#[must_use]
pub fn is_peers_row(row: &Row) -> bool {
    row.name.starts_with(PREFIX)
}

/// A peer's rows without a fixed rate, by its name and version.
fn by_peer<'a>(rows: &[&'a Repeated]) -> Vec<(&'a str, Vec<&'a Repeated>)> {
    let mut peers: Vec<(&str, Vec<&Repeated>)> = Vec::new();
    for row in rows.iter().filter(|repeated| !summary::has_fixed_rate(&repeated.row)) {
        let Some(system) = row.row.system.as_deref() else { continue };
        match peers.iter_mut().find(|(name, _)| *name == system) {
            Some((_, rows)) => rows.push(row),
            None => peers.push((system, vec![row])),
        }
    }
    peers
}

/// Our row with the work of `theirs` and this kind of calls.
fn ours<'a>(rows: &[&'a Repeated], theirs: &Row, rpc: &str) -> Option<&'a Repeated> {
    let fits = |row: &Row| row.system.is_none() && row.name == theirs.name && row.sent.rpc == rpc;
    rows.iter().copied().find(|repeated| fits(&repeated.row))
}

/// Our rate by theirs, with the same kind of calls; our batches are measured on streams only.
fn ratio(rows: &[&Repeated], theirs: &Row) -> Option<f64> {
    let rpc = if theirs.sent.batching { "stream" } else { &theirs.sent.rpc };
    let ours = &ours(rows, theirs, rpc)?.row;
    (ours.invalid.is_none() && theirs.invalid.is_none()).then(|| ours.ops_per_s / theirs.ops_per_s)
}

fn work(row: &Row) -> &'static str {
    match row.sent.write_percent {
        100 if row.sent.batching => "batched puts",
        100 if row.sent.value_bytes == LARGE_VALUE_BYTES => "puts of 16 KiB",
        100 => "puts",
        0 if row.sent.rpc == "none" => "ReadIndex",
        0 => "gets",
        _ => "9:1",
    }
}

/// A table for each peer in the comparison's `rows`, and what is not equal; empty without a peer.
#[must_use]
pub fn compare(rows: &[&Repeated]) -> String {
    let mut text = String::new();
    for (system, theirs) in by_peer(rows) {
        let (rpcs, heading, method) = match theirs[0].row.sent.rpc.as_str() {
            "none" => (&["none"][..], &[">Flotilla"][..], DRAGONBOAT),
            _ => (&["stream", "unary"][..], &[">Flotilla, stream", ">Flotilla, unary"][..], ETCD),
        };
        let peer = format!(">{system}");
        let mut table =
            Table::new([&["workload, in flight"], heading, &[&peer, ">ratio"]].concat());
        for repeated in theirs {
            let row = &repeated.row;
            let mut cells =
                vec![format!("{}, {}", work(row), thousands(row.sent.in_flight as u64))];
            cells.extend(rpcs.iter().map(|rpc| ours(rows, row, rpc).map_or("–".to_owned(), cell)));
            cells.extend([cell(repeated), ratio(rows, row).map_or("–".to_owned(), rounded)]);
            table.row(cells);
        }
        let _ = write!(text, "\n{table}\n{method}");
    }
    let fixed: Vec<_> = rows.iter().copied().filter(|r| summary::has_fixed_rate(&r.row)).collect();
    if text.is_empty() { text } else { summary::origin(rows) + &text + &summary::by_rate(&fixed) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::median;

    #[test]
    fn ratios_are_of_valid_rows_with_the_same_kind_of_calls() {
        let row = |name, system: Option<&str>, rpc: &str, rate| {
            let mut row = median::row(name, rate, rate == 0.0);
            (row.system, row.sent.rpc) = (system.map(str::to_owned), rpc.to_owned());
            (row.sent.batching, row.sent.write_percent) = (false, 100);
            row
        };
        let rows = median::of(&[
            row("peer-a", None, "stream", 9e3),
            row("peer-a", None, "unary", 2e3),
            row("peer-a", Some("etcd 3"), "unary", 1e3),
            row("peer-b", None, "unary", 3e3),
            row("peer-b", Some("etcd 3"), "unary", 1e3),
            row("peer-c", None, "unary", 3e3),
            row("peer-c", Some("etcd 3"), "unary", 0.0),
            row("peer-d", None, "none", 1e3),
            row("peer-d", Some("Dragonboat 4.0.0-1-a"), "none", 2e3),
        ]);
        let rows: Vec<&Repeated> = rows.iter().collect();
        let text = compare(&rows);
        let ratios = text.lines().filter(|line| line.starts_with("| puts"));
        let ratios: Vec<_> = ratios.filter_map(|line| line.rsplit('|').nth(1)).collect();
        assert_eq!(ratios, [" 2.0 ", " 3.0 ", " – ", " 0.50 "]);
        assert!(
            text.contains("| puts, 1 | – | 3.0 k (0.00/0.00) | invalid: uneven | – |"),
            "{text}"
        );
        assert!(text.contains(ETCD) && text.contains(DRAGONBOAT), "{text}");
        assert_eq!(compare(&rows[..2]), "");
    }
}
