//! What one client's work does to the other regions, with the defaults of 16 cores and a slow disk.
//!
//! 1. Each row starts a cluster of its own (`stage.rs`).
//! 2. It measures its control, and then its case. The rows with cold records are in `cold.rs`, and
//!    the others in `busy.rs`. `probe.rs` sends the calls whose latency counts.
//! 3. It fails if its scenario did not take place. A missed goal is only printed.

mod busy;
mod cold;
mod probe;
mod stage;

use clap::{Parser, ValueEnum};
use flotilla_benches::markdown::Table;
use flotilla_benches::{Error, machine};
use futures::FutureExt;
use stage::Setup;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Prints how much one client's work delays other regions, with a slow disk.
#[derive(Debug, Parser)]
#[command(name = "isolation", version = flotilla_base::version!())]
pub struct Cli {
    /// The rows to measure [default: all]
    #[arg(long, value_delimiter = ',')]
    rows: Vec<Row>,
    /// The length of a control and of a case. Most rows write more records for a longer time
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=20))]
    seconds: u64,
    /// Measure `kvserver` and `placement` from this directory, such as those of an earlier version
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// A settings file for the stores. Versions before 0.5 need it for the defaults of 16 cores
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Row {
    /// Two transactions a second, each with 400 conditions on cold records
    Conditions,
    /// The delete of a cold prefix
    Delete,
    /// A leader's start, a split and a merge of a region with many TTL records
    Steps,
    /// Gets beside 150 puts a second, with syncs of 5 ms
    Syncs,
    /// Plain puts of cold records in a region with one lock
    Lock,
    /// A get of 32 cold keys while other threads keep all cores busy
    Neighbours,
    /// Puts into 1,000 regions whose stores are 60 ms apart
    Distance,
    /// 1,024 cold gets in flight
    Gets,
}

impl Row {
    fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    async fn measure(self, setup: &Setup) -> Result<Vec<Line>, Error> {
        match self {
            Row::Conditions => cold::conditions(setup).await,
            Row::Delete => cold::delete(setup).await,
            Row::Steps => busy::steps(setup).await,
            Row::Syncs => busy::syncs(setup).await,
            Row::Lock => cold::lock(setup).await,
            Row::Neighbours => cold::neighbours(setup).await,
            Row::Distance => busy::distance(setup).await,
            Row::Gets => cold::gets(setup).await,
        }
    }
}

/// A line of the table.
struct Line {
    figure: String,
    control: String,
    case: String,
    result: String,
    goal: &'static str,
}

impl Line {
    /// Two times and their ratio.
    fn ratio(figure: &str, control: Duration, case: Duration, goal: &'static str) -> Line {
        Line {
            figure: figure.to_owned(),
            control: milliseconds(control),
            case: milliseconds(case),
            result: format!("{:.1} ×", case.div_duration_f64(control)),
            goal,
        }
    }
}

fn milliseconds(time: Duration) -> String {
    format!("{:.1} ms", time.as_secs_f64() * 1e3)
}

/// Fails unless a part of the scenario took place. `seen` describes what happened instead.
fn require(took_place: bool, seen: impl std::fmt::Display) -> Result<(), Error> {
    match took_place {
        true => Ok(()),
        false => Err(Error::Cluster(format!("the scenario did not take place: {seen}"))),
    }
}

/// Runs the program. After a row has failed, the others still run.
pub async fn run(cli: &Cli) -> Result<(), Error> {
    let setup = setup(cli)?;
    let rows = if cli.rows.is_empty() { Row::value_variants() } else { &cli.rows[..] };
    println!("{}\n", machine::describe_with_temp_dir());
    let mut table = Table::new(["row", "figure", ">control", ">case", ">result", "goal"]);
    let mut failed = Vec::new();
    for row in rows {
        let name = row.name();
        eprintln!("measuring {name}");
        // The harness panics if a cluster does not start, and prints the logs of its servers.
        let measured = AssertUnwindSafe(row.measure(&setup)).catch_unwind().await;
        match measured.unwrap_or_else(|_| Err(Error::Cluster("its cluster failed".to_owned()))) {
            Ok(lines) => {
                for Line { figure, control, case, result, goal } in lines {
                    table.row([name.clone(), figure, control, case, result, goal.to_owned()]);
                }
            }
            Err(error) => {
                eprintln!("{name}: {error}");
                failed.push(name);
            }
        }
    }
    print!("{table}");
    match failed.is_empty() {
        true => Ok(()),
        false => Err(Error::Cluster(format!("no result for {}", failed.join(", ")))),
    }
}

fn setup(cli: &Cli) -> Result<Setup, Error> {
    if let Some(dir) = &cli.programs
        && let Some(name) = ["kvserver", "placement"].iter().find(|it| !dir.join(it).is_file())
    {
        return Err(Error::Invalid(format!("--programs: {} has no {name}", dir.display())));
    }
    let settings = match &cli.config {
        Some(file) => std::fs::read_to_string(file)
            .map_err(|error| Error::Invalid(format!("--config: {}: {error}", file.display())))?,
        None => String::new(),
    };
    // The options of the harness's clusters are static.
    let programs = cli.programs.as_deref().map(|dir| &*Box::leak(Box::<Path>::from(dir)));
    Ok(Setup { programs, settings, seconds: cli.seconds })
}
