//! A Pulsar cluster on Flotilla or on ZooKeeper. Every server listens on 127.0.0.1.

use super::java::tail;
use super::{Part, loopback, wait_for_page};
use crate::rocketmq::{Server, eventually};
use crate::{Error, files};
use flotilla_harness::child::{ChildProcess, tie_to_parent};
use flotilla_harness::ports;
use std::path::Path;
use std::time::Duration;
use tokio::net::TcpStream;

const CLUSTER: &str = "demo";
const BOOKIE_SETTINGS: &str = "\
advertisedAddress=127.0.0.1
listeningInterface=lo
allowLoopback=true
journalDirectories=journal
ledgerDirectories=ledgers
journalPreAllocSizeMB=1
journalRemoveFromPageCache=false
diskUsageThreshold=0.999
diskUsageWarnThreshold=0.99";
/// Every 20 messages of a topic need a new ledger, so producers depend on the metadata store.
const BROKER_SETTINGS: &str = "\
bindAddress=127.0.0.1
advertisedAddress=127.0.0.1
managedLedgerDefaultEnsembleSize=1
managedLedgerDefaultWriteQuorum=1
managedLedgerDefaultAckQuorum=1
managedLedgerMaxEntriesPerLedger=20
managedLedgerMinLedgerRolloverTimeMinutes=0
managedLedgerDefaultMarkDeleteRateLimit=0
loadBalancerSheddingEnabled=false
loadBalancerOverrideBrokerNicSpeedGbps=1
transactionCoordinatorEnabled=true
transactionCoordinatorScalableTopicsParallelism=1";

/// Dropping it kills its servers.
pub struct Pulsar {
    /// The two brokers.
    pub brokers: [Broker; 2],
    /// The bookie, which stores the messages.
    pub bookie: Server,
}

/// One of Pulsar's brokers.
pub struct Broker {
    /// Its address is that for producers and consumers.
    pub server: Server,
    /// The address of its administration API.
    pub web: String,
}

impl Pulsar {
    /// Initialises the metadata at `metadata_url`, starts the servers, and waits for the brokers.
    pub async fn start(part: &Part, metadata_url: &str, dir: &Path) -> Result<Pulsar, Error> {
        let base = ports::reserve(5)?;
        initialise(part, metadata_url, base, dir).await?;
        let bookie = start_bookie(part, metadata_url, base + 4, "", dir)?;
        let broker = |port| Broker::start(part, metadata_url, port, dir);
        let brokers = [broker(base)?, broker(base + 2)?];
        let with_log = |server: &Server, error: Error| {
            let log = dir.join(format!("{}.log", server.address));
            Error::Cluster(format!("{error}:\n{}", tail(&log)))
        };
        let listens = async || TcpStream::connect(&bookie.address).await.ok();
        eventually("the bookie listens", listens).await.map_err(|it| with_log(&bookie, it))?;
        for broker in &brokers {
            let ready = wait_for_page(&broker.web, "/admin/v2/brokers/ready").await;
            ready.map_err(|error| with_log(&broker.server, error))?;
        }
        Ok(Pulsar { brokers, bookie })
    }

    /// Initialises the metadata, and starts only a bookie. It looks for deleted ledgers every second.
    pub async fn start_bookie(
        part: &Part,
        metadata_url: &str,
        dir: &Path,
    ) -> Result<Server, Error> {
        let base = ports::reserve(3)?;
        initialise(part, metadata_url, base, dir).await?;
        start_bookie(part, metadata_url, base + 2, "gcWaitTime=1000\nflushInterval=200\n", dir)
    }

    /// The URL for clients, with both brokers.
    #[must_use]
    pub fn service_url(&self) -> String {
        format!("pulsar://{},{}", self.brokers[0].server.address, self.brokers[1].server.address)
    }
}

/// Starts one ZooKeeper server, and waits until it listens.
pub async fn start_zookeeper(part: &Part, dir: &Path) -> Result<Server, Error> {
    let port = ports::reserve(1)?;
    let settings = format!(
        "dataDir=./zookeeper\nclientPortAddress=127.0.0.1\nclientPort={port}\nadmin.enableServer=false\n"
    );
    files::write(&dir.join("zookeeper.conf"), &settings)?;
    let mut command = part.java(dir);
    command.args(["Tied", "org.apache.zookeeper.server.ZooKeeperServerMain", "./zookeeper.conf"]);
    let server = Server::spawn(command, &loopback(port), dir)?;
    eventually("ZooKeeper listens", async || TcpStream::connect(&server.address).await.ok())
        .await?;
    Ok(server)
}

/// What `pulsar initialize-cluster-metadata` does.
async fn initialise(part: &Part, metadata_url: &str, port: u16, dir: &Path) -> Result<(), Error> {
    let mut command = part.java(dir);
    command.args(["Tied", "org.apache.pulsar.PulsarClusterMetadataSetup", "--cluster", CLUSTER]);
    command.args([
        "--metadata-store",
        metadata_url,
        "--configuration-metadata-store",
        metadata_url,
    ]);
    command.arg(format!("--broker-service-url=pulsar://{}", loopback(port)));
    command.arg(format!("--web-service-url=http://{}", loopback(port + 1)));
    command.args(["--default-namespace-bundle-number=4", "--system-namespace-bundle-number=4"]);
    command.arg("--initial-num-transaction-coordinators=1");
    command.stdout(files::log(dir, "setup")?).stderr(files::log(dir, "setup")?);
    tie_to_parent(&mut command);
    let mut setup = ChildProcess::spawn("Pulsar's setup", &mut command)?;
    let _ = tokio::time::timeout(Duration::from_secs(180), setup.ended()).await;
    match setup.wait(Duration::ZERO) {
        Ok(status) if status.success() => Ok(()),
        _ => {
            Err(Error::Cluster(format!("Pulsar's setup failed:\n{}", tail(&dir.join("setup.log")))))
        }
    }
}

fn start_bookie(
    part: &Part,
    metadata_url: &str,
    port: u16,
    further: &str,
    dir: &Path,
) -> Result<Server, Error> {
    let settings = format!(
        "{BOOKIE_SETTINGS}\n{further}bookiePort={port}\nmetadataServiceUri=metadata-store:{metadata_url}\n"
    );
    files::write(&dir.join("bookie.conf"), &settings)?;
    let mut command = part.java(dir);
    let drivers = "org.apache.pulsar.metadata.bookkeeper";
    command
        .arg(format!("-Dbookkeeper.metadata.bookie.drivers={drivers}.PulsarMetadataBookieDriver"));
    command
        .arg(format!("-Dbookkeeper.metadata.client.drivers={drivers}.PulsarMetadataClientDriver"));
    command.args(["Tied", "org.apache.bookkeeper.server.Main", "--conf", "bookie.conf"]);
    Server::spawn(command, &loopback(port), dir)
}

impl Broker {
    /// The broker listens on `port` and on the next port.
    fn start(part: &Part, metadata_url: &str, port: u16, dir: &Path) -> Result<Broker, Error> {
        let (file, web_port) = (format!("broker-{port}.conf"), port + 1);
        let settings = format!(
            "{BROKER_SETTINGS}\nclusterName={CLUSTER}\nmetadataStoreUrl={metadata_url}\n\
             brokerServicePort={port}\nwebServicePort={web_port}\n"
        );
        files::write(&dir.join(&file), &settings)?;
        let mut command = part.java(dir);
        command.args(["Tied", "org.apache.pulsar.PulsarBrokerStarter", "--broker-conf", &file]);
        let server = Server::spawn(command, &loopback(port), dir)?;
        Ok(Broker { server, web: loopback(web_port) })
    }
}
