//! Upgrades a cluster of version 0.2 or later, one process after another and under load.
//!
//! The load comes from both versions: this version's client library and the `kv` of the old one.
//! `kv store can-stop` alone decides when the next store or placement member stops, and no request
//! may fail. To upgrade to packaged programs, set `FLOTILLA_BIN` to their directory, and
//! `FLOTILLA_RELEASED` to the directory `released` that `make released` has filled.
//!
//! If the upgrade raises the feature level, it is final: the old programs must be refused. Otherwise
//! the whole cluster must be able to go back, under the same load.

use super::{FORMAT, old_programs};
use flotilla_client::mq::MqClient;
use flotilla_client::watch::{Keys, Watcher};
use flotilla_client::{Client, Session};
use flotilla_harness::cluster::replica_contents;
use flotilla_harness::http;
use flotilla_harness::playground::{Kv, kv};
use flotilla_harness::process::{Process, command, free_address, free_ports, run_within};
use flotilla_harness::wait::{require, until, until_async};
use flotilla_raftstore::FEATURE_LEVEL;
use flotilla_tests::load::RegisterWorkload;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tempfile::TempDir;
use tokio::task::JoinHandle;

/// Only a failing test waits so long.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(60);
/// A put or get that takes longer has failed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Several placement members can begin one feature level lower, which already allows a split.
const SESSIONS_LEVEL: u32 = 3;
const COUNTER: &str = "counter";
const COUNTER_PAUSE: Duration = Duration::from_millis(10);
const SESSION_TTL: Duration = Duration::from_secs(30);

/// The version that an upgrade starts from.
#[derive(Clone, Copy)]
pub(super) struct Release {
    pub version: &'static str,
    pub feature_level: u32,
}

pub(super) fn separate_servers(release: Release) -> Option<MixedCluster> {
    let members = [(); 3].map(|()| free_address());
    let stores = [(); 3].map(|()| free_address());
    let mut cluster = MixedCluster::new(release, &members, &stores)?;
    let list = members.join(",");
    for address in &members {
        cluster.add("placement", address, &["--members", &list, "--regions", "1"]);
    }
    for address in &stores {
        cluster.add("kvserver", address, &["--placement", &list]);
    }
    cluster.mq_server = free_address();
    cluster.add("mqgate", &cluster.mq_server.clone(), &["--placement", &list]);
    Some(cluster)
}

pub(super) fn peers(release: Release) -> Option<MixedCluster> {
    let ports = [(); 3].map(|()| free_ports(2));
    let stores = ports.map(|port| format!("127.0.0.1:{port}"));
    let members = ports.map(|port| format!("127.0.0.1:{}", port + 1));
    let mut cluster = MixedCluster::new(release, &members, &stores)?;
    for address in &stores {
        cluster.add("kvserver", address, &["--peers", &stores.join(",")]);
    }
    Some(cluster)
}

pub(super) async fn upgrade_separate_servers(release: Release) {
    if let Some(cluster) = separate_servers(release) {
        upgrade_under_load(cluster).await;
    }
}

pub(super) async fn upgrade_peers(release: Release) {
    if let Some(cluster) = peers(release) {
        upgrade_under_load(cluster).await;
    }
}

async fn upgrade_under_load(mut cluster: MixedCluster) {
    let (client, mut load) = Load::on(&cluster).await;

    // The first server returns to the old version once, which is allowed until all run this version.
    let old_programs = cluster.old_programs.clone();
    let rollback = [(0, None), (0, Some(&*old_programs))];
    let upgrades = (0..cluster.servers.len()).map(|index| (index, None));
    for (index, programs) in rollback.into_iter().chain(upgrades) {
        cluster.restart(index, programs, &mut load).await;
    }

    cluster.wait_for_feature_level(FEATURE_LEVEL);
    cluster.wait_until_doctor_finds_only(env!("CARGO_PKG_VERSION"));
    load.check_progress(&cluster).await;
    let is_final = cluster.release.feature_level < FEATURE_LEVEL;
    if is_final {
        cluster.an_old_store_cannot_join();
    } else {
        for index in (0..cluster.servers.len()).rev() {
            cluster.restart(index, Some(&old_programs), &mut load).await;
        }
        cluster.wait_until_doctor_finds_only(cluster.release.version);
    }
    load.stop_and_check(&cluster, &client).await;
    cluster.wait_until_replicas_are_equal().await;
    if is_final {
        cluster.old_programs_refuse_the_directories();
    }
}

/// The processes of a cluster, each of the old version or of this one.
pub(super) struct MixedCluster {
    /// With their addresses, in the order of the upgrade.
    pub servers: Vec<(String, Process)>,
    pub placement: String,
    stores: Vec<String>,
    /// The server that receives the MQ calls.
    mq_server: String,
    release: Release,
    pub old_programs: PathBuf,
    pub dir: TempDir,
}

impl MixedCluster {
    pub(super) fn new(
        release: Release,
        members: &[String],
        stores: &[String],
    ) -> Option<MixedCluster> {
        let old_programs = old_programs(release.version)?;
        Some(MixedCluster {
            servers: Vec::new(),
            placement: members.join(","),
            stores: stores.to_vec(),
            mq_server: stores[0].clone(),
            release,
            old_programs,
            dir: tempfile::tempdir().unwrap(),
        })
    }

    fn add(&mut self, program: &'static str, address: &str, flags: &[&str]) {
        self.define(program, address, flags);
        let (_, server) = self.servers.last_mut().unwrap();
        server.set_release(Some(&self.old_programs));
        server.start();
    }

    /// Adds a server of this version, and does not start it.
    pub(super) fn define(&mut self, program: &'static str, address: &str, flags: &[&str]) {
        let name = format!("{program}-{}", self.servers.len());
        let dir = self.dir.path().join(&name);
        let run = ["run", "--dir", dir.to_str().unwrap()];
        let run = if program == "mqgate" { &[][..] } else { &run };
        let server = self.process(&name, program, &[run, &["--addr", address], flags].concat());
        self.servers.push((address.to_owned(), server));
    }

    fn process(&self, name: &str, program: &'static str, words: &[&str]) -> Process {
        let words = words.iter().map(ToString::to_string).collect();
        Process::new(name, program, words, self.dir.path().join(format!("{name}.log")))
    }

    fn start_old(&self, name: &str, program: &'static str, words: &[&str]) -> Process {
        let mut process = self.process(name, program, words);
        process.set_release(Some(&self.old_programs));
        process.start();
        process
    }

    /// Restarts a server with `programs`, or else with this version.
    pub(super) async fn restart(&mut self, index: usize, programs: Option<&Path>, load: &mut Load) {
        self.wait_until_stoppable(index);
        let (address, server) = &mut self.servers[index];
        load.registers.rotate_keys();
        assert!(server.terminate().success(), "{}", server.log_tail());
        server.set_release(programs);
        server.start();
        until(WAIT_MAX, || matches!(http::get(address, "/readyz"), Ok((200, _)))).unwrap();
        load.check_progress(self).await;
    }

    /// A gate is in no Raft group, so it can always stop.
    fn wait_until_stoppable(&self, index: usize) {
        let address = &self.servers[index].0;
        let is_member = self.placement.split(',').any(|member| member == address);
        let has_peers = self.servers.len() == self.stores.len();
        if is_member || self.stores.contains(address) {
            // From one peer's address, `kv` must find all peers and their placement members.
            let first = if has_peers { address } else { &self.placement };
            let mut kv = command("kv");
            kv.args([
                "--placement",
                first,
                "--json",
                "store",
                "can-stop",
                address,
                "--wait",
                "60s",
            ]);
            let said = Kv::from(run_within(kv, 2 * WAIT_MAX));
            assert_eq!(said.code, 0, "{said:?}");
            assert_eq!(said.json()[0]["placement"], is_member || has_peers, "{said:?}");
        }
    }

    pub(super) fn wait_for_feature_level(&self, level: u32) {
        for store in &self.stores {
            let has_risen = until(WAIT_MAX, || {
                let (_, page) = http::get(store, "/status").map_err(|error| error.to_string())?;
                let status: Value = serde_json::from_str(&page).unwrap_or_default();
                require(status["feature_level"].as_u64() >= Some(u64::from(level)), page)
            });
            has_risen.unwrap();
        }
    }

    /// The last step of the upgrade guide: all servers run `version`, at its feature level.
    pub(super) fn wait_until_doctor_finds_only(&self, version: &str) {
        let has_version =
            |server: &Value| server["version"].as_str().is_some_and(|it| it.starts_with(version));
        let found = until(WAIT_MAX, || {
            let said = kv(&self.placement, &["doctor", "--json"]);
            let report: Value = serde_json::from_str(&said.out).map_err(|_| format!("{said:?}"))?;
            let [servers, findings] =
                ["servers", "findings"].map(|name| report[name].as_array().unwrap());
            let is_complete = servers.len() >= self.stores.len()
                && servers.iter().all(has_version)
                && findings.iter().all(|finding| finding["check"].as_str().unwrap() != "versions");
            require(is_complete, said.out)
        });
        found.unwrap();
    }

    pub(super) async fn wait_until_replicas_are_equal(&self) {
        let replicas_are_equal = async || {
            let mut contents = Vec::new();
            for store in &self.stores {
                contents.push(replica_contents(store).await);
            }
            contents[0].len() >= 3 && contents.iter().all(|content| *content == contents[0])
        };
        // The MQ services write in the background, so one comparison can see different moments.
        until_async(WAIT_MAX, replicas_are_equal).await.unwrap();
    }

    fn an_old_store_cannot_join(&self) {
        let (dir, address) = (self.dir.path().join("late"), free_address());
        let dir = dir.to_str().unwrap();
        let words = ["run", "--dir", dir, "--addr", &address, "--placement", &self.placement];
        let mut store = self.start_old("late", "kvserver", &words);
        assert!(!store.wait_end(WAIT_MAX).success());
        let refusal = format!("this cluster has level {FEATURE_LEVEL}");
        assert!(store.log().contains(&refusal), "{}", store.log_tail());
    }

    /// Ends all stores and placement members.
    pub(super) fn old_programs_refuse_the_directories(mut self) {
        for (address, server) in &mut self.servers {
            let is_member = self.placement.split(',').any(|member| member == address);
            if is_member || self.stores.contains(address) {
                server.kill();
                server.set_release(Some(&self.old_programs));
                server.start();
                assert!(!server.wait_end(WAIT_MAX).success());
                let log = server.log_tail();
                assert!(log.contains(&format!("format {FORMAT}")), "{log}");
            }
        }
    }

    fn try_old_kv(&self, words: &[&str]) -> Result<String, String> {
        let mut kv = Command::new(self.old_programs.join("kv"));
        kv.env_clear().args(["--placement", &self.placement, "--timeout", "30s"]).args(words);
        let said = Kv::from(run_within(kv, WAIT_MAX));
        require(said.code == 0, format!("{words:?}: {said:?}"))?;
        Ok(said.out.trim_end().to_owned())
    }

    pub(super) fn old_kv(&self, words: &[&str]) -> String {
        self.try_old_kv(words).unwrap()
    }
}

/// Everything that must continue through the upgrade.
pub(super) struct Load {
    /// Plain puts and gets, whose history must be linearizable.
    registers: RegisterWorkload,
    /// Transactions that add 1 to [`COUNTER`]. The task returns how many were acknowledged.
    counter: JoinHandle<i64>,
    stop_counter: Arc<AtomicBool>,
    /// Both watchers must receive each value of the counter once and in order.
    watcher: Watcher,
    old_watcher: Process,
    watched: i64,
    /// Each session owns ephemeral records in two regions.
    session: Session,
    old_session: String,
    checks: u64,
}

impl Load {
    /// Splits the regions of a new cluster, and starts the load.
    pub(super) async fn on(cluster: &MixedCluster) -> (Client, Load) {
        // Placement refuses a split until all stores have joined and the feature level has risen.
        let split = ["region", "split", "--at", r"g,\xb0"];
        until(WAIT_MAX, || cluster.try_old_kv(&split)).unwrap();
        cluster.wait_for_feature_level(SESSIONS_LEVEL);
        let client = Client::connect(&cluster.stores).await.unwrap().with_timeout(WAIT_MAX);
        let mut load = Load::start(cluster, &client).await;
        load.check_progress(cluster).await;
        (client, load)
    }

    async fn start(cluster: &MixedCluster, client: &Client) -> Load {
        let session = client.session(SESSION_TTL).unwrap();
        let old_session = cluster.old_kv(&["session", "open", "--ttl", "10m"]);
        for region in ["a", "z"] {
            session.put(format!("{region}/new"), "up").await.unwrap();
            cluster.old_kv(&["put", &format!("{region}/old"), "up", "--session", &old_session]);
        }
        cluster.old_kv(&["mq", "log", "create", "steps"]);

        let watcher = client.watch(Keys::key(COUNTER)).await.unwrap();
        let token = watcher.token().to_string();
        let words = ["--placement", &cluster.placement, "--json", "watch", "--resume", &token];
        let old_watcher = cluster.start_old("watch", "kv", &words);
        let stop_counter = Arc::new(AtomicBool::new(false));
        Load {
            registers: RegisterWorkload::start_with_timeout(client, REQUEST_TIMEOUT),
            counter: tokio::spawn(count(client.clone(), Arc::clone(&stop_counter))),
            stop_counter,
            watcher,
            old_watcher,
            watched: 0,
            session,
            old_session,
            checks: 0,
        }
    }

    /// Returns after every part of the load has made progress.
    async fn check_progress(&mut self, cluster: &MixedCluster) {
        self.registers.wait_written(100, WAIT_MAX).await;
        self.session.renew().await.unwrap();
        cluster.old_kv(&["session", "renew", &self.old_session]);

        let index = cluster.old_kv(&["mq", "log", "append", "steps", "done"]);
        assert_eq!(index, self.checks.to_string());
        let mq = MqClient::at(&[&cluster.mq_server]).unwrap();
        let mut reader = mq.with_timeout(WAIT_MAX).log_reader("steps", Some(self.checks));
        assert_eq!(reader.page().await.unwrap().unwrap()[0].body, b"done");
        self.checks += 1;
        assert_eq!(cluster.old_kv(&["add", "old-counter"]), self.checks.to_string());

        // A restart loses most of a store's watch history, so the watchers catch up before the next.
        let counted = until(WAIT_MAX, || cluster.try_old_kv(&["get", COUNTER])).unwrap();
        self.watch_until(counted.parse::<i64>().unwrap() + 10).await;
    }

    async fn watch_until(&mut self, last: i64) {
        while self.watched < last {
            let changes = tokio::time::timeout(WAIT_MAX, self.watcher.next()).await;
            for event in changes.expect("the counter grows").unwrap().events {
                self.watched += 1;
                assert_eq!(event.value.unwrap(), self.watched.to_string());
            }
        }
        let old_values = || -> Vec<String> {
            let log = self.old_watcher.log();
            let lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
            lines.filter_map(|line| Some(line["value"].as_str()?.to_owned())).collect()
        };
        let expected: Vec<String> = (1..=last).map(|value| value.to_string()).collect();
        let complete = || Some(old_values()).filter(|values| values.len() >= expected.len());
        assert_eq!(until(WAIT_MAX, complete).unwrap()[..expected.len()], expected);
    }

    pub(super) async fn stop_and_check(mut self, cluster: &MixedCluster, client: &Client) {
        self.stop_counter.store(true, Ordering::Relaxed);
        let counted = (&mut self.counter).await.unwrap();
        assert_eq!(cluster.old_kv(&["get", COUNTER]), counted.to_string());
        self.watch_until(counted).await;

        let ephemeral = ["a/new", "z/new", "a/old", "z/old"];
        assert_eq!(client.multi_get(ephemeral).await.unwrap().iter().flatten().count(), 4);
        assert_eq!(self.session.end().await.unwrap(), 2);
        cluster.old_kv(&["session", "end", &self.old_session]);
        assert_eq!(client.multi_get(ephemeral).await.unwrap().iter().flatten().count(), 0);
        let summary = self.registers.stop_and_check(client).await;
        println!("{counted} transactions, {summary:?}");
        assert_eq!((summary.unknown, summary.not_applied), (0, 0), "failed requests: {summary:?}");
    }
}

/// Each transaction must be applied exactly once, even if a restart makes the client repeat it.
async fn count(client: Client, stop: Arc<AtomicBool>) -> i64 {
    let mut counted = 0;
    while !stop.load(Ordering::Relaxed) {
        counted += 1;
        assert_eq!(client.add(COUNTER, 1).await.unwrap(), counted);
        tokio::time::sleep(COUNTER_PAUSE).await;
    }
    counted
}
