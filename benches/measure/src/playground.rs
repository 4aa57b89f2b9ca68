//! Starts, watches and stops a whole cluster as a child process: `kvserver playground`.
//!
//! 1. [`Playground::start`] picks free ports and a temporary folder, starts the child and waits for
//!    the line `ready placement=…`.
//! 2. [`Playground::stop`] asks the child to end and waits for it; dropping does the same, but
//!    ignores errors.

use crate::access::Registration;
use crate::error::Error;
use crate::files;
use crate::processes::{self, Server};
use flotilla_client::security::CA_FILE;
use flotilla_client::{Client, Credentials};
use flotilla_harness::child::{ChildProcess, clear_settings, tie_to_parent};
use flotilla_harness::ports::Block;
use flotilla_harness::{programs, secure};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// Limit for the start of a cluster with ten thousand groups.
const READY_MAX: Duration = Duration::from_secs(180);
/// Number of ports that a playground uses, from its base port on: placement at +0, stores from
/// [`STORE_PORT_OFFSET`] on. The playground guarantees this.
const PORTS: u16 = 20;
const STORE_PORT_OFFSET: u16 = 10;

/// Number of stores of most clusters: one for each of a region's three replicas.
pub const STORES: u16 = 3;
/// Number of regions of most clusters.
pub const REGIONS: usize = 24;

/// Options of a cluster.
#[derive(Clone, Debug)]
pub struct Options {
    /// `rocksdb` or `memory`.
    pub storage: String,
    /// Number of stores.
    pub stores: u16,
    /// Number of regions; ignored when `split_at` is not empty.
    pub regions: usize,
    /// Region boundaries, in the escaped form of the command line.
    pub split_at: Vec<String>,
    /// The storage of the log; `None`: the default.
    pub log_engine: Option<String>,
    /// The content of a settings file for all stores.
    pub config: Option<String>,
    /// The folder with `kvserver` and `placement`; `None`: that of this program.
    pub programs: Option<PathBuf>,
    /// With a gate for RocketMQ.
    pub rocketmq: bool,
    /// With a gate for Oxia's clients in every store.
    pub oxia: bool,
    /// With TLS and roles. Loads then send the token of a user who may read and write all keys.
    pub secure: bool,
    /// Placement's schedulers that are turned off. By default the regions stay as they were cut.
    pub schedulers_off: &'static [&'static str],
}

impl Default for Options {
    fn default() -> Self {
        Options {
            storage: "rocksdb".to_owned(),
            stores: STORES,
            regions: REGIONS,
            split_at: Vec::new(),
            log_engine: None,
            config: None,
            programs: None,
            rocketmq: false,
            oxia: false,
            secure: false,
            schedulers_off: &["split", "load-split"],
        }
    }
}

/// A running cluster; dropping it stops it.
pub struct Playground {
    child: ChildProcess,
    placement: String,
    rocketmq: Option<String>,
    oxia: Vec<String>,
    stores: Vec<(u64, String)>,
    root_dir: Option<PathBuf>,
    dir: tempfile::TempDir,
    _ports: Block,
    registration: Option<Registration>,
}

impl Playground {
    /// Starts a cluster and waits until it is ready.
    pub async fn start(options: &Options) -> Result<Self, Error> {
        Self::start_shown(options, |_| {}).await
    }

    /// The same; `listener` gets every line that the cluster prints until it ends, in a thread of
    /// its own.
    pub async fn start_shown(
        options: &Options,
        listener: impl Fn(&str) + Send + 'static,
    ) -> Result<Self, Error> {
        let dir = files::temp_dir("flotilla-")?;
        let mut ports = Block::reserve().map_err(Error::system("cannot reserve ports"))?;
        let base_port = ports.take(PORTS).map_err(Error::system("cannot reserve ports"))?;
        let mut command = Command::new(match &options.programs {
            Some(folder) => folder.join("kvserver"),
            None => programs::find("kvserver")?,
        });
        clear_settings(&mut command, "FLOTILLA_");
        command.arg("playground").arg("--storage").arg(&options.storage);
        command.arg("--stores").arg(options.stores.to_string());
        command.arg("--dir").arg(dir.path().join("cluster"));
        command.arg("--base-port").arg(base_port.to_string());
        if options.split_at.is_empty() {
            command.arg("--regions").arg(options.regions.to_string());
        } else {
            command.arg("--split-at").arg(options.split_at.join(","));
        }
        command.args(options.rocketmq.then_some("--rocketmq"));
        command.args(options.oxia.then_some("--oxia"));
        command.args(options.secure.then_some("--secure"));
        if let Some(engine) = &options.log_engine {
            command.env("FLOTILLA_LOG_ENGINE", engine);
        }
        if let Some(config) = &options.config {
            let path = dir.path().join("store.toml");
            std::fs::write(&path, config).map_err(Error::system("cannot write a settings file"))?;
            command.arg("--config").arg(path);
        }
        tie_to_parent(&mut command);
        command.stdout(Stdio::piped()).stderr(files::log(dir.path(), "playground")?);
        let mut child = ChildProcess::spawn("playground", &mut command)?;
        let mut lines = child.lines(listener);
        let ready = async {
            while let Some(line) = lines.recv().await {
                if let Some(address) = line.strip_prefix("ready placement=") {
                    return Some(address.trim().to_owned());
                }
            }
            None
        };
        let failed = |text: String| Error::Cluster(text + &last_line(dir.path()));
        let ready = tokio::time::timeout(READY_MAX, ready)
            .await
            .map_err(|_| {
                failed(format!("the playground is not ready after {} s", READY_MAX.as_secs()))
            })?
            .ok_or_else(|| failed("the playground ended early".to_owned()))?;
        let (ready, root_dir) = match ready.split_once(" tls-dir=") {
            Some((ready, dir)) => (ready.to_owned(), Some(PathBuf::from(dir))),
            None => (ready, None),
        };
        let ready = ready.split(" oxia=").next().unwrap_or_default().to_owned();
        let (placement, rocketmq) = match ready.split_once(" rocketmq=") {
            Some((placement, gate)) => (placement.to_owned(), Some(gate.to_owned())),
            None => (ready, None),
        };
        let store = |number| format!("127.0.0.1:{}", base_port + STORE_PORT_OFFSET + number - 1);
        let stores = (1..=options.stores).map(|number| (number.into(), store(number))).collect();
        // The ports of Oxia's gates follow those of the stores.
        let gates = (1..=options.stores).filter(|_| options.oxia);
        let oxia = gates.map(|number| store(options.stores + number)).collect();
        let mut playground = Playground {
            child,
            placement,
            rocketmq,
            oxia,
            stores,
            root_dir: root_dir.clone(),
            dir,
            _ports: ports,
            registration: None,
        };
        let root = root_dir.as_ref().map_or(Ok(Credentials::plaintext()), Credentials::from_dir)?;
        let administrator = || Client::builder().credentials(root.clone());
        if let Some(root_dir) = &root_dir {
            let client = administrator().connect(&[playground.placement()]).await?;
            let token =
                secure::add_user(&client, "load", &["read:*", "write:*", "monitor"]).await?;
            let user = Credentials::from_ca(root_dir.join(CA_FILE))?.with_token(&token)?;
            let stores = playground.stores.iter().map(|(_, address)| address.clone());
            let addresses = stores.chain([playground.placement.clone()]).collect();
            playground.registration = Some(Registration::new(addresses, &user));
        }
        for scheduler in options.schedulers_off {
            let client = administrator().connect(&[playground.placement()]).await?;
            let switched = client.scheduling().switch(scheduler, false).await;
            // Other programs may be too old to have schedulers.
            if options.programs.is_none() {
                switched?;
            }
        }
        Ok(playground)
    }

    /// The address of placement.
    #[must_use]
    pub fn placement(&self) -> &str {
        &self.placement
    }

    /// The address of the gate, if the options asked for one.
    #[must_use]
    pub fn rocketmq(&self) -> Option<&str> {
        self.rocketmq.as_deref()
    }

    /// The addresses for Oxia's clients, if the options asked for them.
    #[must_use]
    pub fn oxia(&self) -> &[String] {
        &self.oxia
    }

    /// The ids and addresses of the stores.
    #[must_use]
    pub fn stores(&self) -> &[(u64, String)] {
        &self.stores
    }

    /// The TLS directory of the user `root`, if the cluster is secure.
    #[must_use]
    pub fn root_dir(&self) -> Option<&Path> {
        self.root_dir.as_deref()
    }

    /// The running processes of placement and stores.
    pub fn servers(&self) -> Result<Vec<Server>, Error> {
        processes::find(&self.stores, std::slice::from_ref(&self.placement))
    }

    /// The folder with the cluster's data.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Stops the cluster and removes its data; an error if it does not end cleanly.
    pub async fn stop(self) -> Result<(), Error> {
        let stopping = tokio::task::spawn_blocking(move || {
            // With its folder, which must not be removed earlier.
            let mut playground = self;
            playground.child.stop()
        });
        Ok(stopping.await.expect("stopping a child does not panic")?)
    }
}

/// `: ` and the last line of the playground's log that is not empty.
fn last_line(dir: &Path) -> String {
    let text = std::fs::read_to_string(dir.join("playground.log")).unwrap_or_default();
    text.lines()
        .rfind(|line| !line.trim().is_empty())
        .map_or_else(String::new, |l| format!(": {l}"))
}

/// The commit of the `kvserver` that a playground runs, from `kvserver --version`.
#[must_use]
pub fn commit() -> Option<String> {
    let output = Command::new(programs::find("kvserver").ok()?).arg("--version").output().ok()?;
    commit_in(&String::from_utf8_lossy(&output.stdout)).map(str::to_owned)
}

fn commit_in(version: &str) -> Option<&str> {
    version.trim().split_once(" (")?.1.strip_suffix(')').filter(|commit| *commit != "unknown")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_commit_is_read_from_the_version() {
        assert_eq!(commit_in("kvserver 0.3.0 (0123456789ab)\n"), Some("0123456789ab"));
        assert_eq!(commit_in("kvserver 0.3.0 (unknown)\n"), None);
        assert_eq!(commit_in("kvserver 0.2.0\n"), None);
    }
}
