//! What applications notice while a minority of the machines is sick. Any error or lost lock fails
//! the run. The table prints the waits, and with `--check` it judges those of puts and gets.
//!
//! `sickness` injects the faults, and `callers` records the calls. `ours` and `etcd` are the systems.
//! `verdict` decides whether a row passes.

mod callers;
mod etcd;
mod ours;
mod sickness;
mod verdict;

pub(super) use sickness::Sickness;
pub(super) use verdict::WAIT_MAX;

use super::cluster::{Cluster, Deployment};
use super::languages::{Drivers, Installed};
use super::network::Network;
use super::{Result, name};
use callers::Report;
use flotilla_client::Consistency;
use flotilla_harness::wait::require;
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use verdict::{Verdict, judge};

/// The calls that both systems get.
const MAIN_CALLS: &str = "puts and gets";
const PYTHON_CALLS: &str = "Python";
const JAVA_CALLS: &str = "Java";
const HTTP_CALLS: &str = "HTTP";
const LARGE_CALLS: &str = "large values";
/// The kinds of calls that are one put or one get.
const PUTS_AND_GETS: [&str; 5] = [MAIN_CALLS, PYTHON_CALLS, JAVA_CALLS, HTTP_CALLS, LARGE_CALLS];
/// The default deadline of Flotilla's clients.
const TIMEOUT: Duration = Duration::from_secs(5);

/// One injection into a cluster that has other work too.
pub(super) async fn inject(
    cluster: &mut Cluster<'_>,
    drivers: &Drivers,
    sickness: Sickness,
) -> Result<()> {
    let report = ours::observe(cluster, drivers, sickness, Consistency::Linearizable).await?;
    match judge(&[report], None) {
        Verdict::Failed(why) => Err(format!("{}: {why}", name(&sickness)).into()),
        Verdict::Passed | Verdict::RunAgain => Ok(()),
    }
}

/// The benchmark: each fault meets a new cluster without other work.
pub(super) struct Table<'a> {
    pub network: &'a mut Network,
    pub members: usize,
    pub installed: &'a Installed,
    pub etcd: Option<&'a Path>,
    pub directory: &'a Path,
    pub reads: Consistency,
    /// The limit on the waits of Flotilla's puts and gets, if they are judged.
    pub wait_max: Option<Duration>,
}

impl Table<'_> {
    pub async fn print(&mut self, deployment: Deployment, sicknesses: &[Sickness]) -> Result<()> {
        println!(
            "| fault | system | errors | longest wait | p99 after 10 s | longest waits of other calls |"
        );
        println!("|---|---|--:|--:|--:|---|");
        let mut failures = Vec::new();
        for &sickness in sicknesses {
            let directory =
                self.directory.join(format!("{}-{}", name(&deployment), name(&sickness)));
            let mut runs = vec![self.run_row(deployment, sickness, &directory).await?];
            if judge(&runs, self.wait_max) == Verdict::RunAgain {
                runs.push(self.run_row(deployment, sickness, &directory.join("again")).await?);
            }
            if let Verdict::Failed(why) = judge(&runs, self.wait_max) {
                failures.push(format!("{}: {why}", name(&sickness)));
            }
            // The callers of etcd never dial its sick member, and send no large packets.
            let spares_etcd = matches!(
                sickness,
                Sickness::ClientCut | Sickness::LowMtu | Sickness::LowMtuIn | Sickness::LowMtuOut
            );
            if let Some(program) = self.etcd.filter(|_| !spares_etcd) {
                let directory = directory.join("etcd");
                let report = etcd::observe(self.network, program, &directory, sickness).await?;
                print_row(sickness, "etcd", &report);
            }
        }
        Ok(require(failures.is_empty(), failures.join("\n"))?)
    }

    /// Runs a row of Flotilla on a new cluster, and prints it.
    async fn run_row(
        &mut self,
        deployment: Deployment,
        sickness: Sickness,
        directory: &Path,
    ) -> Result<Report> {
        let secure = deployment == Deployment::Secure;
        let mut cluster =
            Cluster::create(self.network, deployment, secure, self.members, None, directory)
                .await?;
        cluster.wait_settled().await?;
        let drivers = self.installed.start(&cluster).await?;
        let report = ours::observe(&mut cluster, &drivers, sickness, self.reads).await?;
        print_row(sickness, &name(&deployment), &report);
        Ok(report)
    }
}

fn print_row(sickness: Sickness, system: &str, report: &Report) {
    let seconds = |time: Duration| format!("{:.2} s", time.as_secs_f64());
    let errors: usize = report.values().map(|noticed| noticed.errors.len()).sum();
    let mut main = report.get(MAIN_CALLS).cloned().unwrap_or_default();
    let others = report.iter().filter(|(kind, _)| **kind != MAIN_CALLS);
    let others = others.map(|(kind, noticed)| format!("{kind} {}", seconds(noticed.longest)));
    let (longest, others) = (seconds(main.longest), Vec::from_iter(others).join(", "));
    let (fault, p99) = (name(&sickness), main.late_p99().as_millis());
    println!("| {fault} | {system} | {errors} | {longest} | {p99} ms | {others} |");
}

/// The body of a successful answer. It takes no thread, because a flood has a thousand calls open.
async fn post(address: &str, path: &str, body: &str) -> Result<String> {
    let head = format!("POST {path} HTTP/1.0\r\nHost: {address}\r\nContent-Length: {}", body.len());
    let mut answer = String::new();
    let exchange = async {
        let mut stream = tokio::net::TcpStream::connect(address).await?;
        stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await?;
        stream.read_to_string(&mut answer).await
    };
    tokio::time::timeout(TIMEOUT, exchange).await??;
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or_default();
    require(head.split(' ').nth(1) == Some("200"), format!("{path}: {body}"))?;
    Ok(body.to_owned())
}
