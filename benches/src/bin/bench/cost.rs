//! What three nodes cost at the loads that metadata has, beside etcd with the feature `peers`.
//!
//! Most rows run on three peers with one region, which is what `kvserver run --peers` creates. Rows with more
//! regions run on a playground. etcd has one Raft group in every row, and gets only unary calls.

use clap::Parser;
use flotilla_benches::keys::KeyMode;
use flotilla_benches::load::OPEN_LOOP_MAX;
use flotilla_benches::markdown::Table;
use flotilla_benches::peers::{KEYS, LARGE_VALUE_BYTES};
use flotilla_benches::playground::{Options, Playground, REGIONS};
use flotilla_benches::processes::{self, Sample, Server};
use flotilla_benches::report::{Row, thousands};
use flotilla_benches::suite::RATE_VALUE_BYTES;
use flotilla_benches::summary::rounded;
use flotilla_benches::workload::{Rpc, Workload, window};
use flotilla_benches::{Error, machine, table};
use flotilla_harness::cluster::{self, Cluster};
use std::time::Duration;
use tokio::time::sleep;

/// A new cluster has finished its start, and its Raft groups hibernate.
const SETTLE: Duration = Duration::from_secs(16);
/// `/proc` counts CPU time in steps of 10 ms, so an idle cluster needs a long window.
const IDLE_WINDOW: Duration = Duration::from_secs(15);

/// Prints the servers' CPU time at moderate loads, and what many regions and large values cost.
#[derive(Debug, Parser)]
#[command(name = "cost", version = flotilla_base::version!())]
pub struct Cli {
    /// Only the rows whose names contain this text. The flag can be repeated
    #[arg(long, value_name = "TEXT")]
    rows: Vec<String>,
    /// Length of each counted window, in seconds
    #[arg(long, default_value = "5", value_parser = window, allow_negative_numbers = true)]
    seconds: Duration,
    /// Measure Flotilla only, also where etcd is built in
    #[arg(long)]
    alone: bool,
}

struct Case {
    name: &'static str,
    regions: usize,
    /// `None`: idle.
    load: Option<Workload>,
}

enum Figures {
    Idle { cores: f64 },
    Loaded(Box<Row>),
}

impl Cli {
    /// Puts come before gets, so that the keys exist. Large values come last, because of their compactions.
    fn cases(&self) -> Vec<Case> {
        let warmup = Duration::from_secs(1);
        let batched =
            Workload { seconds: self.seconds, warmup, in_flight: 4_096, ..Workload::default() };
        let calls = |in_flight: usize, write_percent| Workload {
            clients: in_flight.min(2),
            batching: false,
            rpc: Rpc::Unary,
            keys: KeyMode::Spread(KEYS),
            value_bytes: RATE_VALUE_BYTES,
            in_flight,
            write_percent,
            ..batched.clone()
        };
        let open = |rate, puts| Workload { rate: Some(rate), ..calls(OPEN_LOOP_MAX, puts) };
        let large =
            Workload { value_bytes: LARGE_VALUE_BYTES, rpc: Rpc::Stream, ..calls(512, 100) };
        let cases = [
            ("idle", 1, None),
            ("1,000 puts a second", 1, Some(open(1e3, 100))),
            ("10,000 puts a second", 1, Some(open(1e4, 100))),
            ("1,000 gets a second", 1, Some(open(1e3, 0))),
            ("10,000 gets a second", 1, Some(open(1e4, 0))),
            ("one put at a time", 1, Some(calls(1, 100))),
            ("one get at a time", 1, Some(calls(1, 0))),
            ("four puts at a time", 1, Some(calls(4, 100))),
            ("four gets at a time", 1, Some(calls(4, 0))),
            ("24 regions, 9:1 at 10,000 a second", REGIONS, Some(open(1e4, 90))),
            ("24 busy regions", REGIONS, Some(batched.clone())),
            ("512 puts of 16 KiB at a time", REGIONS, Some(large)),
            ("1,000 busy regions", 1_000, Some(batched.clone())),
        ];
        let is_wanted =
            |name: &str| self.rows.is_empty() || self.rows.iter().any(|it| name.contains(it));
        let wanted = cases.into_iter().filter(|(name, ..)| is_wanted(name));
        wanted.map(|(name, regions, load)| Case { name, regions, load }).collect()
    }
}

/// Runs the program.
pub async fn run(cli: &Cli) -> Result<(), Error> {
    let cases = cli.cases();
    if cases.is_empty() {
        return Err(Error::Invalid("--rows: no row has such a text in its name".to_owned()));
    }
    println!("{}\n", machine::describe_with_temp_dir());
    let mut ours = Vec::new();
    for cases in cases.chunk_by(|a, b| a.regions == b.regions) {
        ours.extend(measure_flotilla(cases).await?);
    }
    let mut titles = ["load", ">ops/s", ">p99, ms", ">CPU"].map(String::from).to_vec();
    let row =
        |(case, ours): (&Case, &Figures)| [&[case.name.to_owned()], &ours.cells()[..]].concat();
    let mut rows: Vec<Vec<String>> = cases.iter().zip(&ours).map(row).collect();
    if !cli.alone {
        add_etcd(&cases, &ours, &mut titles, &mut rows).await?;
    }
    let mut table = Table::new(titles);
    rows.into_iter().for_each(|row| table.row(row));
    print!("{table}");
    Ok(())
}

/// All `cases` have the same number of regions.
async fn measure_flotilla(cases: &[Case]) -> Result<Vec<Figures>, Error> {
    let regions = cases[0].regions;
    if regions > 1 {
        let playground = Playground::start(&Options { regions, ..Options::default() }).await?;
        let figures = measure(cases, playground.placement(), &playground.servers()?).await?;
        playground.stop().await?;
        return Ok(figures);
    }
    let cores = Some(flotilla_base::cores::count());
    let peers = Cluster::start(cluster::Options { regions: 1, cores, ..Default::default() }).await;
    peers.client().await.scheduling().switch("load-split", false).await?;
    let stores = peers.store_indexes().map(|it| (u64::from(it) + 1, peers.store_address(it)));
    let servers = processes::find(&Vec::from_iter(stores), &[])?;
    measure(cases, &peers.store_address(0), &servers).await
}

async fn measure(cases: &[Case], address: &str, servers: &[Server]) -> Result<Vec<Figures>, Error> {
    let mut figures = Vec::new();
    for Case { name, load, .. } in cases {
        processes::wait_quiet(servers).await?;
        figures.push(match load {
            Some(load) => {
                table::run_row(name, load, &[address.to_owned()], |_, _| {}).await?.into()
            }
            None => measure_idle(servers).await,
        });
    }
    Ok(figures)
}

async fn measure_idle(servers: &[Server]) -> Figures {
    sleep(SETTLE).await;
    let before = Sample::take(servers);
    sleep(IDLE_WINDOW).await;
    Figures::Idle { cores: processes::cpu_s_since(&before, servers) / IDLE_WINDOW.as_secs_f64() }
}

#[cfg(feature = "peers")]
async fn add_etcd(
    cases: &[Case],
    ours: &[Figures],
    titles: &mut Vec<String>,
    rows: &mut [Vec<String>],
) -> Result<(), Error> {
    use flotilla_benches::peers::{etcd, run::etcd_row, version};
    let (version, cluster) = (version("etcd")?, etcd::Cluster::start().await?);
    titles.push(format!(">{version}: ops/s"));
    titles.extend([">p99, ms", ">CPU", ">our CPU / its CPU"].map(String::from));
    for ((case, ours), row) in cases.iter().zip(ours).zip(rows) {
        let theirs = match &case.load {
            None => measure_idle(&cluster.servers()).await,
            Some(load) if load.batching => continue,
            Some(load) => {
                let load = Workload { rpc: Rpc::Unary, ..load.clone() };
                etcd_row(case.name, &load, &cluster, &version, |_, _| {}).await?.into()
            }
        };
        row.extend(theirs.cells());
        row.extend(ours.cpu().zip(theirs.cpu()).map(|(ours, theirs)| rounded(ours / theirs)));
    }
    Ok(())
}

#[cfg(not(feature = "peers"))]
async fn add_etcd(
    _: &[Case],
    _: &[Figures],
    _: &mut Vec<String>,
    _: &mut [Vec<String>],
) -> Result<(), Error> {
    Ok(())
}

impl From<Row> for Figures {
    fn from(row: Row) -> Self {
        Figures::Loaded(Box::new(row))
    }
}

impl Figures {
    /// Percent of a core, or microseconds for an operation. `None` if the row is invalid.
    fn cpu(&self) -> Option<f64> {
        match self {
            Figures::Idle { cores } => Some(100.0 * cores),
            Figures::Loaded(row) => row.invalid.is_none().then(|| 1e6 / row.ops_per_core_s),
        }
    }

    fn cells(&self) -> [String; 3] {
        let cpu = self.cpu().map(rounded).unwrap_or_default();
        match self {
            Figures::Idle { .. } => [String::new(), String::new(), format!("{cpu} % of a core")],
            Figures::Loaded(row) => match &row.invalid {
                Some(reason) => [format!("invalid: {reason}"), String::new(), String::new()],
                None => [
                    thousands(row.ops_per_s.round() as u64),
                    rounded(row.latency.p99_us as f64 / 1e3),
                    format!("{cpu} µs"),
                ],
            },
        }
    }
}
