//! The write gap after the failure of a leader's process, on Flotilla (`ours.rs`) and on etcd
//! (`etcd.rs`).
//!
//! 1. The process that leads the most Raft groups gets SIGKILL or SIGSTOP.
//! 2. Every 10 ms, a new put starts for each Raft group that it has led. The gap ends when each of
//!    these groups has acknowledged one such put.
//! 3. The process restarts or continues, and the cluster settles before the next failure.

mod etcd;
mod ours;

use clap::{Parser, ValueEnum};
use flotilla_benches::files::JsonLines;
use flotilla_benches::playground::REGIONS;
use flotilla_benches::{Error, machine};
use flotilla_harness::child::signal;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use rustix::process::Signal;
use serde_json::json;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep, timeout};

const PUT_INTERVAL: Duration = Duration::from_millis(10);
/// The first put waits until the signal has taken effect.
const SIGNAL_TIME: Duration = Duration::from_millis(2);
/// The limit for a gap, and for a cluster's recovery.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// The pause before a failure. It is longer than the time for which a restarted store does not vote.
const SETTLE: Duration = Duration::from_millis(1_500);

/// Prints how long writes pause after the process of a leader is killed or falls silent.
#[derive(Debug, Parser)]
#[command(name = "failover", version = flotilla_base::version!())]
pub struct Cli {
    /// The number of failures in each case
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..))]
    kills: u16,
    /// The cases to measure
    #[arg(long, value_delimiter = ',', default_value = "killed,killed-idle,silent,silent-idle")]
    cases: Vec<Case>,
    /// The number of regions
    #[arg(long, default_value_t = REGIONS)]
    regions: usize,
    /// Measure `kvserver` and `placement` from this directory, such as those of an earlier version
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Also measure this etcd program, in the cases `killed` and `silent`
    #[arg(long, value_name = "FILE")]
    etcd: Option<PathBuf>,
    /// Append each gap to this file, one JSON object a line
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Case {
    /// SIGKILL, while every Raft group takes about 100 puts a second
    Killed,
    /// SIGKILL, while all Raft groups hibernate
    KilledIdle,
    /// SIGSTOP, while every Raft group takes about 100 puts a second
    Silent,
    /// SIGSTOP, while all Raft groups hibernate
    SilentIdle,
}

impl Case {
    fn is_idle(self) -> bool {
        matches!(self, Case::KilledIdle | Case::SilentIdle)
    }

    fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }
}

/// The process that is to fail.
struct Victim {
    /// Its number in its system.
    node: usize,
    pid: i32,
    /// The Raft groups that it leads.
    groups: BTreeSet<u64>,
}

/// A running cluster.
trait System {
    /// All its Raft groups.
    fn groups(&self) -> Vec<u64>;

    /// One put into `group`; whether it was acknowledged.
    fn put(&self, group: u64) -> BoxFuture<'static, bool>;

    /// Waits until all processes take part, and with `idle` until all Raft groups hibernate.
    async fn choose_victim(&mut self, idle: bool) -> Result<Victim, Error>;

    /// Notes what [`Self::restart`] needs, while the process still runs.
    fn prepare_restart(&mut self, _victim: &Victim) -> Result<(), Error> {
        Ok(())
    }

    async fn restart(&mut self, victim: &Victim) -> Result<(), Error>;
}

/// A stopped process. It continues when this is dropped, also after an error.
struct Stopped(i32);

impl Drop for Stopped {
    fn drop(&mut self) {
        signal(self.0, Signal::CONT);
    }
}

/// Runs the program.
pub async fn run(cli: &Cli) -> Result<(), Error> {
    let json = JsonLines::append(cli.json.as_deref())?;
    println!("{}\n", machine::describe_with_temp_dir());
    println!("| system | case | failures | p50 | p90 | p99 | longest |");
    println!("|---|---|--:|--:|--:|--:|--:|");
    let name = cli.programs.as_ref().map_or("Flotilla".to_owned(), |dir| dir.display().to_string());
    let mut flotilla = ours::Flotilla::start(cli.regions, cli.programs.clone()).await?;
    for case in &cli.cases {
        measure(&mut flotilla, &name, *case, cli.kills, &json).await?;
    }
    flotilla.stop().await?;
    if let Some(program) = &cli.etcd {
        let mut etcd = etcd::Etcd::start(program.clone())?;
        for case in cli.cases.iter().filter(|case| !case.is_idle()) {
            measure(&mut etcd, "etcd", *case, cli.kills, &json).await?;
        }
    }
    Ok(())
}

/// Measures one case, and prints its row.
async fn measure(
    system: &mut impl System,
    name: &str,
    case: Case,
    kills: u16,
    json: &JsonLines,
) -> Result<(), Error> {
    let mut gaps = Vec::new();
    for _ in 0..kills {
        let seconds = fail_once(system, case).await?.as_secs_f64();
        json.write(&json!({"system": name, "case": case.name(), "gap_s": seconds}))?;
        gaps.push(seconds);
    }
    gaps.sort_by(f64::total_cmp);
    let cells = [50, 90, 99, 100].map(|percent| format!("{:.3} s", percentile(&gaps, percent)));
    println!("| {name} | {} | {kills} | {} |", case.name(), cells.join(" | "));
    Ok(())
}

/// The nearest-rank percentile of sorted values.
fn percentile(sorted: &[f64], percent: usize) -> f64 {
    sorted[(sorted.len() * percent).div_ceil(100) - 1]
}

async fn fail_once(system: &mut impl System, case: Case) -> Result<Duration, Error> {
    system.choose_victim(false).await?;
    sleep(SETTLE).await;
    let victim = system.choose_victim(case.is_idle()).await?;
    let is_silent = matches!(case, Case::Silent | Case::SilentIdle);
    if !is_silent {
        system.prepare_restart(&victim)?;
    }
    // The random part moves the failure against the ticks and heartbeats.
    let warm_up = Instant::now() + Duration::from_millis(rand::random_range(200..400));
    let mut load = JoinSet::new();
    while Instant::now() < warm_up {
        sleep(PUT_INTERVAL).await;
        for group in system.groups().into_iter().filter(|_| !case.is_idle()) {
            load.spawn(system.put(group));
        }
    }
    // The last puts of the load are still in flight when the process fails.
    sleep(Duration::from_millis(1)).await;
    let failed_at = Instant::now();
    if is_silent {
        let _stopped = Stopped(victim.pid);
        signal(victim.pid, Signal::STOP);
        return write_gap(system, victim.groups, failed_at).await;
    }
    signal(victim.pid, Signal::KILL);
    let gap = write_gap(system, victim.groups.clone(), failed_at).await?;
    system.restart(&victim).await?;
    Ok(gap)
}

/// The time from `failed_at` until each of the `waiting` groups has acknowledged a later put.
async fn write_gap(
    system: &impl System,
    mut waiting: BTreeSet<u64>,
    failed_at: Instant,
) -> Result<Duration, Error> {
    let mut ticks = interval_at(failed_at + SIGNAL_TIME, PUT_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut puts: FuturesUnordered<BoxFuture<'static, Option<u64>>> = FuturesUnordered::new();
    let all_written = async {
        while !waiting.is_empty() {
            tokio::select! {
                _ = ticks.tick() => {
                    for &group in &waiting {
                        let put = system.put(group);
                        puts.push(Box::pin(async move { put.await.then_some(group) }));
                    }
                }
                Some(written) = puts.next() => waiting.retain(|group| Some(*group) != written),
            }
        }
    };
    let late = |_| Error::Cluster(format!("writes paused for more than {WAIT_MAX:?}"));
    timeout(WAIT_MAX, all_written).await.map_err(late)?;
    Ok(failed_at.elapsed())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_percentile_is_one_of_the_values() {
        let hundred: Vec<f64> = (1..=100).map(f64::from).collect();
        assert_eq!([50, 99, 100].map(|percent| percentile(&hundred, percent)), [50.0, 99.0, 100.0]);
        assert_eq!([50, 99].map(|percent| percentile(&[1.0, 2.0, 3.0], percent)), [2.0, 3.0]);
    }
}
