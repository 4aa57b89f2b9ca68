//! The rate and the spread of latencies while the operations in flight grow beyond the peak.

use clap::Parser;
use flotilla_benches::playground::{Options, Playground};
use flotilla_benches::report::Row;
use flotilla_benches::workload::{Workload, seconds, window};
use flotilla_benches::{Error, machine, table};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

/// The goal for the highest load.
const SHARE_OF_PEAK_MIN: f64 = 0.9;
const P99_PER_MEDIAN_MAX: f64 = 5.0;

/// Overloads three stores with 8 batched clients, and prints rate/peak and p99/median.
#[derive(Debug, Parser)]
#[command(name = "overload", version = flotilla_base::version!())]
pub struct Cli {
    /// The operations in flight of each row, over all clients
    #[arg(long, value_delimiter = ',', default_value = "4096,16384,32768,65536")]
    in_flight: Vec<usize>,
    /// The passes over all rows. A row shows the median of each figure
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    repeats: u8,
    /// The length of each counted window, in seconds
    #[arg(long, default_value = "10", value_parser = window)]
    seconds: Duration,
    /// The load before each window, in seconds
    #[arg(long, default_value = "3", value_parser = seconds)]
    warmup: Duration,
    /// The directory with the servers of another build
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
}

/// Runs the program.
pub async fn run(cli: &Cli) -> Result<(), Error> {
    println!("{}\n", machine::describe_with_temp_dir());
    let options = Options { programs: cli.programs.clone(), ..Options::default() };
    let playground = Playground::start(&options).await?;
    let placement = [playground.placement().to_owned()];
    let mut rows = BTreeMap::<usize, Vec<Row>>::new();
    for &in_flight in (0..cli.repeats).flat_map(|_| &cli.in_flight) {
        let workload =
            Workload { in_flight, seconds: cli.seconds, warmup: cli.warmup, ..Workload::default() };
        let row = table::run_row("overload", &workload, &placement, |_, _| {}).await?;
        if let Some(why) = &row.invalid {
            println!("A pass with {in_flight} in flight is disturbed: {why}");
        }
        rows.entry(in_flight).or_default().push(row);
    }
    let rate = |passes: &Vec<Row>| median(passes, |row| row.ops_per_s);
    let (peak, mut is_met) = (rows.values().map(rate).fold(0.0, f64::max), false);
    println!("| in flight | ops/s | rate/peak | median, ms | p99, ms | p99/median | errors |");
    println!("|--:|--:|--:|--:|--:|--:|--:|");
    for (in_flight, passes) in &rows {
        let (p50, p99) = (
            median(passes, |row| row.latency.p50_us as f64 / 1e3),
            median(passes, |row| row.latency.p99_us as f64 / 1e3),
        );
        let (rate, errors) = (rate(passes), passes.iter().map(|row| row.errors).sum::<u64>());
        let (share, spread) = (rate / peak, p99 / p50);
        println!(
            "| {in_flight} | {rate:.0} | {share:.2} | {p50:.0} | {p99:.0} | {spread:.1} | {errors} |"
        );
        is_met = share >= SHARE_OF_PEAK_MIN && spread <= P99_PER_MEDIAN_MAX && errors == 0;
    }
    let verdict = if is_met { "meets" } else { "misses" };
    println!(
        "\nThe last row {verdict} the goal: rate/peak at least {SHARE_OF_PEAK_MIN}, p99/median at most \
         {P99_PER_MEDIAN_MAX}, and no error."
    );
    playground.stop().await
}

fn median(passes: &[Row], figure: impl Fn(&Row) -> f64) -> f64 {
    let mut figures: Vec<f64> = passes.iter().map(figure).collect();
    figures.sort_by(f64::total_cmp);
    figures[figures.len() / 2]
}
