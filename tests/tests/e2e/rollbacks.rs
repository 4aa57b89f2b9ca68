//! Peers start on copies of their data directories. A peer's placement member is rolled back with its
//! store, so only the other peers can notice it.

use flotilla_harness::http;
use flotilla_harness::playground::kv;
use flotilla_harness::process::{Process, command, copy_folder, free_ports};
use flotilla_harness::wait::{require, until};
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::TempDir;

const WAIT_MAX: Duration = Duration::from_secs(60);

/// What the member in `dir` has stored; null if there is nothing.
fn progress(dir: &Path) -> Value {
    let text = fs::read_to_string(dir.join("progress")).unwrap_or_default();
    serde_json::from_str::<Value>(&text).unwrap_or_default()["record"]["progress"].clone()
}

fn mark(mark: &Value) -> Option<(u64, u64)> {
    mark["run"].as_u64().zip(mark["log_end"].as_u64())
}

/// The last run of the member in `dir`, and the end of its log.
pub fn own_mark(dir: &Path) -> Option<(u64, u64)> {
    mark(progress(dir)["runs"].as_array()?.last()?)
}

/// What the member in `dir` remembers of `member`.
pub fn seen_mark(dir: &Path, member: u64) -> Option<(u64, u64)> {
    mark(&progress(dir)["seen"][member.to_string()])
}

/// Puts `copy` in the place of `dir`.
pub fn restore(copy: &Path, dir: &Path) {
    fs::remove_dir_all(dir).unwrap();
    fs::rename(copy, dir).unwrap();
}

struct Peers {
    processes: Vec<Process>,
    ports: Vec<u16>,
    dir: TempDir,
}

impl Peers {
    /// Starts peers that have the record `k=old`.
    fn start(count: usize) -> Peers {
        let dir = tempfile::tempdir().unwrap();
        let mut peers = Peers { processes: Vec::new(), ports: vec![0; count], dir };
        peers.start_at_new_addresses();
        peers.put("old");
        for dir in (0..count).flat_map(|peer| [peers.dir(peer), peers.dir(peer).join("placement")])
        {
            until(WAIT_MAX, || own_mark(&dir).is_some()).unwrap();
        }
        // A majority serves before the last peer has its replicas.
        for peer in 0..count {
            let has_replicas = |line: &str| {
                line.strip_prefix("flotilla_raft_replicas ").is_some_and(|number| number != "0")
            };
            let metrics = || http::get(&peers.address(peer), "/metrics").unwrap_or_default().1;
            until(WAIT_MAX, || metrics().lines().any(has_replicas)).unwrap();
            let groups = || progress(&peers.dir(peer).join("placement"))["groups"].clone();
            until(WAIT_MAX, || groups()[0].as_array().map(Vec::len) == Some(count)).unwrap();
        }
        peers
    }

    fn start_at_new_addresses(&mut self) {
        self.ports.fill_with(|| free_ports(2));
        let addresses: Vec<String> = (0..self.ports.len()).map(|peer| self.address(peer)).collect();
        let process = |(peer, address)| {
            let words = vec![
                "run".to_owned(),
                format!("--dir={}", self.dir(peer).display()),
                format!("--addr={address}"),
                format!("--peers={}", addresses.join(",")),
            ];
            Process::new("peer", "kvserver", words, self.dir(peer).with_extension("log"))
        };
        self.processes = addresses.iter().enumerate().map(process).collect();
        self.processes.iter_mut().for_each(Process::start);
    }

    fn address(&self, peer: usize) -> String {
        format!("127.0.0.1:{}", self.ports[peer])
    }

    fn dir(&self, peer: usize) -> PathBuf {
        self.dir.path().join(format!("peer-{peer}"))
    }

    fn backup(&self, peer: usize) -> PathBuf {
        self.dir(peer).with_extension("backup")
    }

    fn stop_and_copy(&mut self, peer: usize) {
        assert!(self.processes[peer].terminate().success());
        copy_folder(&self.dir(peer), &self.backup(peer));
    }

    /// Repeats a command until it succeeds, and returns its output.
    fn kv(&self, words: &[&str]) -> String {
        let placement: Vec<_> =
            self.ports.iter().map(|at| format!("127.0.0.1:{}", at + 1)).collect();
        let attempt = || {
            let done = kv(&placement.join(","), words);
            if done.code == 0 { Ok(done.out.trim().to_owned()) } else { Err(done.err) }
        };
        until(WAIT_MAX, attempt).unwrap()
    }

    fn put(&self, value: &str) {
        self.kv(&["put", "k", value]);
    }

    fn wait_health(&self, peer: usize, words: &str) {
        let attempt = || {
            let (_, text) = http::get(&self.address(peer), "/readyz").unwrap_or_default();
            require(text.contains(words), text)
        };
        until(WAIT_MAX, attempt).unwrap();
    }

    /// Waits until the store and the placement member of `peer` are admitted and complete.
    fn wait_admitted(&self, peer: usize) {
        for dir in [self.dir(peer), self.dir(peer).join("placement")] {
            let attempt = || {
                let found = progress(&dir);
                let runs = found["copy"].is_null() && found["stopped"] == false;
                require(runs && found["rebuilding"] == false, found)
            };
            until(WAIT_MAX, attempt).unwrap();
        }
    }

    /// Waits until a new replica has replaced one of the first three. During that change the region
    /// needs both other peers.
    fn wait_rebuilt(&self) {
        let attempt = || {
            let region: Value = serde_json::from_str(&self.kv(&["--json", "regions"])).unwrap();
            let replicas = region["replicas"].as_array().unwrap();
            let is_rebuilt = replicas.len() == 3
                && replicas.iter().all(|replica| replica["role"] == "voter")
                && replicas.iter().any(|replica| replica["replica"].as_u64() > Some(3));
            require(is_rebuilt, &region)
        };
        until(WAIT_MAX, attempt).unwrap();
        // The followers learn from a later entry that the change is committed.
        self.kv(&["put", "rebuilt", "yes"]);
    }

    fn restored_ms(&self, peer: usize) -> Option<u64> {
        progress(&self.dir(peer))["restore"]["at_ms"].as_u64()
    }
}

#[test]
fn one_restored_peer_waits_for_the_peer_that_has_the_write() {
    let mut peers = Peers::start(3);
    peers.stop_and_copy(2);
    // Peer 1 must not see the next run of peer 2. Otherwise it alone proves that the copy is old.
    peers.processes[1].kill();
    peers.processes[2].start();
    peers.wait_admitted(2);
    peers.put("new");
    [0, 2].into_iter().for_each(|peer| peers.processes[peer].kill());
    restore(&peers.backup(2), &peers.dir(2));
    [1, 2].into_iter().for_each(|peer| peers.processes[peer].start());
    peers.wait_health(2, &format!("at {}: start the other members", peers.address(0)));
    assert!(peers.processes[2].log().contains("kvserver trust --dir"));
    let answer = kv(&peers.address(1), &["--timeout", "3s", "get", "k"]);
    assert_ne!(answer.code, 0, "{answer:?}");

    peers.processes[0].start();
    assert_eq!(peers.kv(&["get", "k"]), "new");
    peers.wait_admitted(2);
    peers.wait_rebuilt();
    peers.processes[0].kill();
    assert_eq!(peers.kv(&["get", "k"]), "new");
    assert_eq!(peers.restored_ms(2), None);
}

#[test]
fn a_moved_peer_continues_and_copies_of_different_ages_are_a_restore() {
    let mut peers = Peers::start(3);
    peers.stop_and_copy(0);
    restore(&peers.backup(0), &peers.dir(0));
    peers.processes[0].start();
    peers.wait_admitted(0);
    assert!(!peers.processes[0].log().contains("newest state"), "{}", peers.processes[0].log());
    assert_eq!(peers.restored_ms(0), None);

    for peer in 0..3 {
        peers.put(&format!("before copy {peer}"));
        peers.stop_and_copy(peer);
        peers.processes[peer].start();
        peers.wait_admitted(peer);
    }
    peers.put("lost");
    peers.processes.iter_mut().for_each(Process::kill);
    (0..3).for_each(|peer| restore(&peers.backup(peer), &peers.dir(peer)));
    peers.start_at_new_addresses();
    assert_eq!(peers.kv(&["get", "k"]), "before copy 2");
    (0..3).for_each(|peer| peers.wait_admitted(peer));
    let times = [0, 1, 2].map(|peer| peers.restored_ms(peer));
    assert!(times[0].is_some() && times == [times[0]; 3], "{times:?}");
}

#[test]
fn a_peer_that_was_off_during_a_restore_is_rebuilt() {
    let mut peers = Peers::start(3);
    for peer in 0..2 {
        peers.stop_and_copy(peer);
        peers.processes[peer].start();
        peers.wait_admitted(peer);
    }
    peers.put("abandoned");
    peers.processes.iter_mut().for_each(|process| assert!(process.terminate().success()));
    for peer in 0..2 {
        restore(&peers.backup(peer), &peers.dir(peer));
        let mut trust = command("kvserver");
        let trusted = trust.args(["trust", "--restored", "--dir"]).arg(peers.dir(peer)).output();
        assert!(trusted.unwrap().status.success());
        peers.processes[peer].start();
    }
    let revision: Value = serde_json::from_str(&peers.kv(&["--json", "put", "k", "new"])).unwrap();
    assert!(revision["revision"].as_u64() > Some(1 << 50), "{revision}");

    peers.processes[2].start();
    peers.wait_admitted(2);
    assert!(peers.processes[2].log().contains("restored without it"));
    assert_eq!(peers.kv(&["get", "k"]), "new");
    peers.wait_rebuilt();
    assert!(peers.processes.iter_mut().all(Process::is_running));
    peers.processes[0].kill();
    peers.put("newer");
}

#[test]
fn each_restore_of_a_sole_peer_is_detected() {
    let mut peers = Peers::start(1);
    peers.stop_and_copy(0);
    let mut last = None;
    for _ in 0..2 {
        fs::remove_dir_all(peers.dir(0)).unwrap();
        copy_folder(&peers.backup(0), &peers.dir(0));
        peers.processes[0].start();
        assert_eq!(peers.kv(&["get", "k"]), "old");
        assert!(peers.restored_ms(0) > last);
        last = peers.restored_ms(0);
        peers.put("lost");
        peers.processes[0].kill();
    }
}

/// A snapshot of the disk keeps the inode of `progress`. A hard link does the same.
#[test]
fn a_peer_that_was_rolled_back_in_place_exits_when_a_witness_returns() {
    let mut peers = Peers::start(3);
    peers.stop_and_copy(2);
    for file in ["progress", "place", "placement/progress"] {
        fs::remove_file(peers.backup(2).join(file)).unwrap();
        fs::hard_link(peers.dir(2).join(file), peers.backup(2).join(file)).unwrap();
    }
    peers.processes[2].start();
    peers.wait_admitted(2);
    peers.put("new");
    peers.processes.iter_mut().for_each(Process::kill);
    restore(&peers.backup(2), &peers.dir(2));
    peers.processes[2].start();
    peers.wait_admitted(2);

    peers.processes[0].start();
    assert_eq!(peers.processes[2].wait_end(WAIT_MAX).code(), Some(1));
    // The witness is the other store, or placement if that answers first.
    let log = peers.processes[2].log_tail();
    assert!(log.contains("was rolled back") || log.contains("not the newest state"), "{log}");
    [1, 2].into_iter().for_each(|peer| peers.processes[peer].start());
    assert_eq!(peers.kv(&["get", "k"]), "new");
    peers.wait_admitted(2);
}
