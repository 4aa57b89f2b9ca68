//! Compares two builds of the servers under the load of this program.
//!
//! 1. For each set of servers, one cluster of each build is started, and both stay up.
//! 2. A row runs in pairs of short windows, one on each cluster; which goes first alternates. A
//!    machine's speed drifts, so only the ratio within a pair counts, and the median of all pairs.
//! 3. After its window a cluster finishes its checkpoints, which would slow down the other one.
//!    They are missing from its rate, so its CPU time is compared as well, including them.

use clap::Parser;
use flotilla_benches::files::JsonLines;
use flotilla_benches::keys::KeyMode;
use flotilla_benches::playground::{Options, Playground};
use flotilla_benches::processes::{self, QUIET_POLL, Sample, Server, cpu_s_since};
use flotilla_benches::report::{ms, thousands};
use flotilla_benches::suite::{self, RowSpec};
use flotilla_benches::workload::{Workload, seconds, window};
use flotilla_benches::{Error, machine, median, status, table};
use serde::Serialize;
use serde_json::json;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// A store with fewer bytes in its memtable has no checkpoint ahead that would disturb.
const QUIET_TABLE_BYTES: f64 = (1 << 20) as f64;
/// A checkpoint that is due begins sooner than this after a load.
const CHECKPOINT_DELAY_MAX: Duration = Duration::from_secs(10);

/// Compares the servers beside this program with those of another build, in turns.
#[derive(Debug, Parser)]
#[command(name = "compare", bin_name = "bench compare", version = flotilla_base::version!(), args_override_self = true)]
pub struct Cli {
    /// Directory with `kvserver` and `placement` of the other build. It must have the same compiler
    /// flags and RocksDB as this one. `make bench BENCH=compare` builds release 0.5 that way, in
    /// `compared/0.5` of the build directory.
    #[arg(long, value_name = "DIR")]
    old: PathBuf,
    /// Run the new build with TLS and roles, and its load as a user with a token. To measure what
    /// they cost, give this build's own directory as --old.
    #[arg(long)]
    secure: bool,
    /// Pairs of windows for each row. Give an even number: the second window of a pair is often the slower one.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..=1000))]
    pairs: u16,
    /// These rows instead of the published ones, one-put and one-get; separated by commas.
    #[arg(long, value_name = "NAME,…", value_delimiter = ',', value_parser = suite::row_names())]
    rows: Vec<String>,
    /// Length of each counted window, in seconds.
    #[arg(long, default_value = "0.8", value_parser = window, allow_negative_numbers = true)]
    seconds: Duration,
    /// Load before each window, in seconds.
    #[arg(long, default_value = "0.2", value_parser = seconds, allow_negative_numbers = true)]
    warmup: Duration,
    /// Write each pair to this file, one JSON object a line.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

impl Cli {
    fn kinds(&self) -> Result<Vec<RowSpec>, Error> {
        let mut kinds = suite::full();
        kinds.retain(|kind| match &self.rows[..] {
            [] => kind.is_headline(),
            rows => rows.iter().any(|name| name == kind.name),
        });
        match kinds.iter().find(|kind| kind.share.is_some()) {
            Some(RowSpec { name, .. }) => Err(Error::Invalid(format!(
                "--rows: the rate of {name} depends on the build; use a row such as rate-10000"
            ))),
            None => Ok(kinds),
        }
    }
}

/// The result of one window.
#[derive(Clone, Copy, Debug, Default, Serialize)]
struct Turn {
    ops_per_s: f64,
    p99_us: u64,
    /// The servers' CPU time from the warm-up to the end of their checkpoints.
    cpu_s: f64,
    /// That of the other cluster in the same time, which should be next to nothing.
    other_cpu_s: f64,
}

/// Runs the program.
pub async fn run(cli: &Cli) -> Result<(), Error> {
    let mut kinds = cli.kinds()?;
    if let Some(name) = ["kvserver", "placement"].iter().find(|n| !cli.old.join(n).is_file()) {
        return Err(Error::Invalid(format!("--old {} has no {name}", cli.old.display())));
    }
    let json = JsonLines::create(cli.json.as_deref())?;
    println!("{}\n", machine::describe_with_temp_dir());
    println!("Medians of {} pairs; percentages are new to old within a pair.\n", cli.pairs);
    println!(
        "| row | keys | old ops/s | new ops/s | ratio | its quartiles | CPU an operation | old / new p99, ms |"
    );
    println!("|---|---|--:|--:|--:|--:|--:|--:|");
    for kinds in kinds.chunk_by_mut(|a, b| a.servers == b.servers) {
        // Light rows first: in a full store even their checkpoints are large.
        kinds.sort_by_key(|kind| kind.keys != KeyMode::StartKey);
        let start = |programs, secure| Cluster::start(&kinds[0], programs, secure);
        let clusters = [start(Some(&cli.old), false).await?, start(None, cli.secure).await?];
        let mut filled = None;
        for kind in &*kinds {
            if kind.needs_records() && filled.replace(kind.keys) != Some(kind.keys) {
                fill(cli, kind, &clusters).await?;
            }
            let pairs = run_pairs(cli, kind, &clusters, &json).await?;
            println!("| {} | {} | {} |", kind.name, kind.keys, figures(&pairs));
        }
        for cluster in clusters {
            cluster.playground.stop().await?;
        }
    }
    Ok(())
}

async fn fill(cli: &Cli, kind: &RowSpec, clusters: &[Cluster; 2]) -> Result<(), Error> {
    let filling = kind.workload(cli.seconds, cli.warmup, None).filling();
    for cluster in clusters {
        table::fill(kind.name, &filling, &cluster.placements, |_, _| {}).await?;
        cluster.wait_quiet(&filling).await?;
    }
    Ok(())
}

/// The old build is the first of `clusters`, and of every pair.
async fn run_pairs(
    cli: &Cli,
    kind: &RowSpec,
    clusters: &[Cluster; 2],
    json: &JsonLines,
) -> Result<Vec<[Turn; 2]>, Error> {
    let workload = kind.workload(cli.seconds, cli.warmup, None);
    let (mut pairs, mut discarded) = (Vec::new(), 0);
    while pairs.len() < usize::from(cli.pairs) {
        let (mut pair, mut invalid) = ([Turn::default(); 2], None);
        let first = pairs.len() % 2;
        for at in [first, 1 - first] {
            let (turn, reason) = clusters[at].run(&workload, &clusters[1 - at]).await?;
            pair[at] = turn;
            invalid = invalid.or(reason.map(|why| format!("{} build: {why}", ["old", "new"][at])));
        }
        if let Some(reason) = invalid {
            discarded += 1;
            if discarded > cli.pairs {
                return Err(Error::Cluster(format!("{}, {reason}", kind.name)));
            }
            eprintln!("a pair is repeated: {}, {reason}", kind.name);
            continue;
        }
        let keys = kind.keys.to_string();
        json.write(&json!({"name": kind.name, "keys": keys, "old": pair[0], "new": pair[1]}))?;
        pairs.push(pair);
    }
    Ok(pairs)
}

/// The cells of a row with at least one pair.
fn figures(pairs: &[[Turn; 2]]) -> String {
    let all = |of: fn(&[Turn; 2]) -> f64| pairs.iter().map(of).collect::<Vec<_>>();
    let median = |all| median::middle(all).map_or(0.0, |(low, high)| low.midpoint(high));
    let mut ratios = all(|[old, new]| 100.0 * new.ops_per_s / old.ops_per_s);
    ratios.sort_by(f64::total_cmp);
    let quarter = ratios.len() / 4;
    let (low, high) = (ratios[quarter], ratios[ratios.len() - 1 - quarter]);
    format!(
        "{} | {} | **{:.1} %** | {low:.0} to {high:.0} % | {:.1} % | {} / {}",
        thousands(median(all(|[old, _]| old.ops_per_s)) as u64),
        thousands(median(all(|[_, new]| new.ops_per_s)) as u64),
        median(ratios),
        median(all(|[old, new]| 100.0 * (new.cpu_s / new.ops_per_s) / (old.cpu_s / old.ops_per_s))),
        ms(median(all(|[old, _]| old.p99_us as f64)) as u64),
        ms(median(all(|[_, new]| new.p99_us as f64)) as u64),
    )
}

/// The cluster of one build.
struct Cluster {
    playground: Playground,
    placements: [String; 1],
    servers: Vec<Server>,
}

impl Cluster {
    async fn start(kind: &RowSpec, programs: Option<&Path>, secure: bool) -> Result<Self, Error> {
        let options =
            Options { programs: programs.map(Path::to_owned), secure, ..kind.servers.options() };
        let playground = Playground::start(&options).await?;
        let placements = [playground.placement().to_owned()];
        Ok(Cluster { servers: playground.servers()?, placements, playground })
    }

    /// Runs one window while `other` is idle; also returns why it is invalid, if it is.
    async fn run(&self, load: &Workload, other: &Self) -> Result<(Turn, Option<String>), Error> {
        let (before, other_before) = (Sample::take(&self.servers), Sample::take(&other.servers));
        let row = table::run_row("compare", load, &self.placements, |_, _| {}).await?;
        self.wait_quiet(load).await?;
        let cpu_s = cpu_s_since(&before, &self.servers);
        let other_cpu_s = cpu_s_since(&other_before, &other.servers);
        let p99_us = row.latency.p99_us;
        Ok((Turn { ops_per_s: row.ops_per_s, p99_us, cpu_s, other_cpu_s }, row.invalid))
    }

    /// Waits until what `load` has just written is in checkpoints, and no compaction runs.
    async fn wait_quiet(&self, load: &Workload) -> Result<(), Error> {
        let began = Instant::now();
        if load.write_percent > 0 && load.keys != KeyMode::StartKey && load.in_flight > 1 {
            // A store renews the size of its memtable at checkpoints only, so one must end first.
            let counts = || self.metric("flotilla_kv_checkpoint_seconds_count");
            let before = counts().await;
            while began.elapsed() < CHECKPOINT_DELAY_MAX {
                tokio::time::sleep(QUIET_POLL).await;
                if counts().await.iter().zip(&before).all(|(now, before)| now > before) {
                    let sizes = self.metric("flotilla_kv_table_bytes").await;
                    if sizes.iter().all(|bytes| *bytes < QUIET_TABLE_BYTES) {
                        break;
                    }
                }
            }
        }
        processes::wait_quiet(&self.servers).await
    }

    /// The metric of every store that has it.
    async fn metric(&self, name: &str) -> Vec<f64> {
        let mut values = Vec::new();
        for (_, address) in self.playground.stores() {
            values.extend(status::metric(address, name).await);
        }
        values
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ratio_is_the_median_of_the_pairs_and_not_that_of_the_medians() {
        let turn = |ops_per_s| Turn { ops_per_s, p99_us: 1_500, cpu_s: 1.0, other_cpu_s: 0.0 };
        let pairs = [[100.0, 50.0], [200.0, 400.0], [600.0, 300.0]].map(|pair| pair.map(turn));
        assert_eq!(figures(&pairs), "200 | 300 | **50.0 %** | 50 to 200 % | 200.0 % | 1.50 / 1.50");
    }

    #[test]
    fn rows_have_both_key_modes_and_no_share_of_a_maximum() {
        let kinds = |line: &str| Cli::parse_from(line.split(' ')).kinds();
        assert_eq!(kinds("compare --old a").unwrap().len(), 4 * 2 + 2);
        assert_eq!(kinds("compare --old a --rows unbatched,rate-1000").unwrap().len(), 3);
        assert!(kinds("compare --old a --rows open-50").is_err());
    }
}
