//! What applications notice while a minority of the machines is sick. Any error or lost lock fails
//! the run. The waits are printed, and not judged.
//!
//! `sickness` injects the faults, and `callers` records the calls. `ours` and `etcd` are the systems.

mod callers;
mod etcd;
mod ours;
mod sickness;

pub(super) use sickness::Sickness;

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

/// The calls that both systems get.
const MAIN_CALLS: &str = "puts and gets";
/// The default deadline of Flotilla's clients.
const TIMEOUT: Duration = Duration::from_secs(5);

/// One injection into a cluster that has other work too.
pub(super) async fn inject(
    cluster: &mut Cluster<'_>,
    drivers: &Drivers,
    sickness: Sickness,
) -> Result<()> {
    judge(sickness, &ours::observe(cluster, drivers, sickness, Consistency::Linearizable).await?)
}

fn judge(sickness: Sickness, report: &Report) -> Result<()> {
    let describe = |(kind, noticed): (_, &callers::Noticed)| {
        Some(format!("{kind}: {} errors, first {}", noticed.errors.len(), noticed.errors.first()?))
    };
    let errors: Vec<_> = report.iter().filter_map(describe).collect();
    Ok(require(errors.is_empty(), format!("{}: {}", name(&sickness), errors.join("; ")))?)
}

/// The benchmark: each fault meets a new cluster without other work.
pub(super) struct Table<'a> {
    pub network: &'a mut Network,
    pub members: usize,
    pub installed: &'a Installed,
    pub etcd: Option<&'a Path>,
    pub directory: &'a Path,
    pub reads: Consistency,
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
            let secure = deployment == Deployment::Secure;
            let mut cluster =
                Cluster::create(self.network, deployment, secure, self.members, &directory).await?;
            cluster.wait_settled().await?;
            let drivers = self.installed.start(&cluster).await?;
            let report = ours::observe(&mut cluster, &drivers, sickness, self.reads).await?;
            drop((drivers, cluster));
            failures.extend(judge(sickness, &report).err().map(|error| error.to_string()));
            print_row(sickness, &name(&deployment), report);
            // The callers of etcd never dial its sick member, and send no large packets.
            let spares_etcd = matches!(
                sickness,
                Sickness::ClientCut | Sickness::LowMtu | Sickness::LowMtuIn | Sickness::LowMtuOut
            );
            if let Some(program) = self.etcd.filter(|_| !spares_etcd) {
                let directory = directory.join("etcd");
                let report = etcd::observe(self.network, program, &directory, sickness).await?;
                print_row(sickness, "etcd", report);
            }
        }
        Ok(require(failures.is_empty(), failures.join("\n"))?)
    }
}

fn print_row(sickness: Sickness, system: &str, mut report: Report) {
    let seconds = |time: Duration| format!("{:.2} s", time.as_secs_f64());
    let errors: usize = report.values().map(|noticed| noticed.errors.len()).sum();
    let mut main = report.remove(MAIN_CALLS).unwrap_or_default();
    let others =
        report.iter().map(|(kind, noticed)| format!("{kind} {}", seconds(noticed.longest)));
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
