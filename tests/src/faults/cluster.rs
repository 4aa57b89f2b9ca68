//! The servers of one deployment, machine by machine.
//!
//! Each *member* machine runs a store and a placement member. One more machine, the *extra* one,
//! runs only a store, so that a replica always has a store to move to.

use super::network::{self, Network, host};
use super::security::{Security, Stage};
use super::{PATIENCE, Result};
use flotilla_client::scheduling::KeyGroup;
use flotilla_client::{Client, pb};
use flotilla_harness::child::{ChildProcess, tie_to_parent, wait_stopped};
use flotilla_harness::{cores, programs, wait};
use rustix::process::Signal;
use std::fs::{self, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

const STORE_SETTINGS: &str = "store.toml";

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Deployment {
    /// The programs placement and kvserver
    Placement,
    /// Only kvserver, with --peers
    Peers,
    /// The programs placement and kvserver, with TLS and roles
    Secure,
}

pub(super) fn store_address(machine: usize) -> String {
    format!("{}:7110", host(machine))
}

fn placement_address(machine: usize) -> String {
    format!("{}:7111", host(machine))
}

pub(super) struct Cluster<'a> {
    pub network: &'a mut Network,
    /// The number of member machines, and the index of the extra machine.
    pub members: usize,
    pub deployment: Deployment,
    pub security: Security,
    /// The core count of all servers; `None` is that of this machine.
    cores: Option<usize>,
    /// Whether it has TLS and roles from its first start. Otherwise its servers need `--insecure`.
    is_closed: bool,
    /// Once it exists, no server may create another one.
    exists: bool,
    directory: PathBuf,
    /// The servers of each machine. A stopped machine has none.
    servers: Vec<Vec<ChildProcess>>,
}

impl<'a> Cluster<'a> {
    /// Starts all machines, and waits until the cluster is healthy. With `secure`, it has TLS and
    /// roles from the start.
    pub async fn create(
        network: &'a mut Network,
        deployment: Deployment,
        secure: bool,
        members: usize,
        cores: Option<usize>,
        directory: &Path,
    ) -> Result<Cluster<'a>> {
        fs::create_dir(directory)?;
        // With a small reserve, the free space of this machine fires no alert.
        fs::write(directory.join(STORE_SETTINGS), "[server]\ndisk_reserve_mib = 256\n")?;
        let servers = (0..=members).map(|_| Vec::new()).collect();
        let directory = directory.to_owned();
        let mut security = Security::create(&directory, &Vec::from_iter(0..=members))?;
        if secure {
            security.stage = Stage::Clients;
        }
        let mut cluster = Cluster {
            network,
            members,
            deployment,
            security,
            cores,
            is_closed: secure,
            exists: false,
            directory,
            servers,
        };
        cluster.start_all()?;
        cluster.exists = true;
        cluster.wait_healthy().await?;
        if secure {
            cluster.require_tls_and_roles().await?;
            cluster.add_user().await?;
        }
        let client = cluster.client(&[]).await?;
        let borders = ["counter/", "lock/", "register/", "set/", "ttl/", "watch/"];
        wait::until_async(PATIENCE, async || client.scheduling().split_at(borders).await).await?;
        // These workloads have transactions over several keys.
        for prefix in ["bank/", "lock/"] {
            let declare =
                async || client.scheduling().add_key_group(KeyGroup::prefix(prefix)).await;
            wait::until_async(PATIENCE, declare).await?;
        }
        Ok(cluster)
    }

    pub fn machines(&self) -> Vec<usize> {
        (0..=self.members).collect()
    }

    /// The addresses of all servers, as an application would list them.
    pub fn addresses(&self) -> Vec<String> {
        let stores = (0..=self.members).map(store_address);
        (0..self.members).map(placement_address).chain(stores).collect()
    }

    /// A new client that asks only the placement members on other machines than `avoided`.
    pub async fn client(&self, avoided: &[usize]) -> Result<Client> {
        let members = (0..self.members).filter(|machine| !avoided.contains(machine));
        let addresses: Vec<_> = members.map(placement_address).collect();
        let credentials = self.security.administrator()?;
        let connect =
            async || Client::builder().credentials(credentials.clone()).connect(&addresses).await;
        Ok(wait::until_async(PATIENCE, connect).await?)
    }

    fn data(&self, machine: usize) -> PathBuf {
        self.directory.join(format!("machine-{machine}"))
    }

    /// Starts the servers of a machine, unless they are running.
    pub fn start(&mut self, machine: usize) -> Result<()> {
        if !self.servers[machine].is_empty() {
            return Ok(());
        }
        let list =
            |address: fn(usize) -> String| (0..self.members).map(address).collect::<Vec<_>>();
        let (stores, members) = (list(store_address).join(","), list(placement_address).join(","));
        let is_member = machine < self.members;
        if is_member && self.deployment != Deployment::Peers {
            let flags = ["--members", &members, "--regions", "1"];
            self.spawn(machine, "placement", &placement_address(machine), &flags)?;
        }
        let is_peer = is_member && self.deployment == Deployment::Peers;
        let flags = if is_peer { ["--peers", &stores] } else { ["--placement", &members] };
        self.spawn(machine, "kvserver", &store_address(machine), &flags)
    }

    pub fn start_all(&mut self) -> Result<()> {
        (0..=self.members).try_for_each(|machine| self.start(machine))
    }

    fn spawn(&mut self, machine: usize, name: &str, address: &str, flags: &[&str]) -> Result<()> {
        let log = self.directory.join(format!("{name}-{machine}.log"));
        let log = OpenOptions::new().create(true).append(true).open(log)?;
        let mut command = self.network.command(machine, programs::find(name)?.as_os_str());
        command.args(["run", "--addr", address, "--dir"]).arg(self.data(machine).join(name));
        if name == "kvserver" {
            command.arg("--config").arg(self.directory.join(STORE_SETTINGS));
        }
        if let Some(dir) = self.security.tls_dir(machine) {
            command.arg("--tls-dir").arg(dir);
        }
        command.args((!self.is_closed).then_some("--insecure"));
        command.args((!self.exists).then_some("--bootstrap=auto"));
        command.envs(self.cores.map(|count| (cores::SERVER_VARIABLE, count.to_string())));
        command.args(flags).stdout(log.try_clone()?).stderr(log);
        tie_to_parent(&mut command);
        self.servers[machine].push(ChildProcess::spawn(name, &mut command)?);
        Ok(())
    }

    /// Fails if a server has exited by itself.
    pub fn check_running(&mut self) -> Result<()> {
        for (machine, servers) in self.servers.iter_mut().enumerate() {
            if !servers.iter_mut().all(ChildProcess::is_running) {
                return Err(format!("a server of machine {machine} has exited by itself").into());
            }
        }
        Ok(())
    }

    /// Sends SIGKILL to all servers of these machines.
    pub fn kill(&mut self, machines: &[usize]) -> Result<()> {
        self.check_running()?;
        self.signal(machines, Signal::KILL);
        self.reap(machines);
        Ok(())
    }

    /// Forgets the servers of machines that were killed.
    pub fn reap(&mut self, machines: &[usize]) {
        for &machine in machines {
            self.servers[machine].drain(..).for_each(|mut server| server.kill());
        }
    }

    pub fn pids(&self, machine: usize) -> Vec<i32> {
        self.servers[machine].iter().map(ChildProcess::pid).collect()
    }

    /// Sends SIGTERM to all servers of these machines. Each must exit with 0.
    pub fn stop(&mut self, machines: &[usize]) -> Result<()> {
        self.check_running()?;
        for &machine in machines {
            while let Some(mut server) = self.servers[machine].pop() {
                server.stop().map_err(|error| format!("machine {machine}: {error}"))?;
            }
        }
        Ok(())
    }

    pub fn signal(&mut self, machines: &[usize], signal: Signal) {
        for &machine in machines {
            self.servers[machine].iter_mut().for_each(|server| server.signal(signal));
        }
    }

    /// Sends SIGSTOP, and waits until all threads have stopped.
    pub fn pause(&mut self, machines: &[usize]) -> Result<()> {
        self.check_running()?;
        self.signal(machines, Signal::STOP);
        for server in machines.iter().flat_map(|&machine| &self.servers[machine]) {
            wait_stopped(server.pid())?;
        }
        Ok(())
    }

    /// Copies the data directories of a running machine at one moment, as a disk snapshot does.
    pub fn take_snapshot(&mut self, machine: usize) -> Result<()> {
        self.pause(&[machine])?;
        let copy = self.directory.join("snapshot");
        network::output(Command::new("cp").arg("-a").arg(self.data(machine)).arg(copy))?;
        self.signal(&[machine], Signal::CONT);
        Ok(())
    }

    /// Replaces the data directories of a stopped machine with the snapshot.
    pub fn restore_snapshot(&self, machine: usize) -> Result<()> {
        self.wipe(machine)?;
        Ok(fs::rename(self.directory.join("snapshot"), self.data(machine))?)
    }

    pub fn wipe(&self, machine: usize) -> Result<()> {
        Ok(fs::remove_dir_all(self.data(machine))?)
    }

    /// Waits until all servers are up, and every region has a leader and all its replicas.
    pub async fn wait_healthy(&mut self) -> Result<pb::RoutesResponse> {
        let (client, started) = (self.client(&[]).await?, Instant::now());
        loop {
            self.check_running()?;
            match self.health(&client).await {
                Err(_) if started.elapsed() < PATIENCE => {}
                health => {
                    return health.map_err(|e| format!("the cluster is unhealthy: {e}").into());
                }
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    /// Waits until no leader or replica has moved for 3 s.
    pub async fn wait_settled(&mut self) -> Result<()> {
        let mut before = Vec::new();
        for _ in 0..PATIENCE.as_secs() / 3 {
            let regions = self.wait_healthy().await?.regions;
            let now: Vec<_> = regions.iter().map(|it| (it.epoch, it.leader_store)).collect();
            if std::mem::replace(&mut before, now) == before {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_secs(3)).await;
        }
        Err("the regions keep moving".into())
    }

    async fn health(&self, client: &Client) -> Result<pb::RoutesResponse> {
        let members = client.admin().placement_members().await?;
        let up = members.iter().filter(|m| m.state == "up" && m.role == "voter").count();
        wait::require(up == self.members, format!("{members:?}"))?;
        let routes = client.routes().await?;
        let stores = (0..=self.members).map(|machine| store_on(&routes, machine));
        let stores = stores.collect::<Result<Vec<_>>>()?;
        for store in &stores {
            let complete = store.missing.is_empty() && store.quarantined.is_empty();
            wait::require(complete, format!("{store:?}"))?;
            let (status, text) = flotilla_harness::http::get(&store.address, "/readyz")?;
            wait::require(status == 200, format!("{}: {text}", store.address))?;
        }
        // Placement learns of a quarantine only with the next heartbeat.
        for described in client.admin().describe(0).await? {
            let mut replicas = described.replicas.iter().flatten();
            if let Some(replica) = replicas.find(|replica| replica.role == "quarantined") {
                return Err(format!("store {}: {replica:?}", described.store).into());
            }
        }
        wait::require(!routes.regions.is_empty(), "there is no region")?;
        for region in &routes.regions {
            let is_up = |id: u64| stores.iter().any(|store| store.store == id);
            let complete = region.replicas.iter().all(|replica| is_up(replica.store));
            wait::require(complete && is_up(region.leader_store), format!("{region:?}"))?;
        }
        Ok(routes)
    }
}

impl Drop for Cluster<'_> {
    fn drop(&mut self) {
        self.servers.iter_mut().flatten().for_each(ChildProcess::kill);
    }
}

/// The store that is up on a machine.
pub(super) fn store_on(routes: &pb::RoutesResponse, machine: usize) -> Result<&pb::Store> {
    let address = store_address(machine);
    let store = routes.stores.iter().find(|store| store.address == address && store.state == "up");
    Ok(store.ok_or_else(|| format!("no store is up at {address}: {:?}", routes.stores))?)
}
