//! The playground as a fixture of users' tests: free ports, another address, and its end.

use flotilla_harness::child::{self, ChildProcess};
use flotilla_harness::playground::{Kv, kv};
use flotilla_harness::process::{command, run_within};
use flotilla_harness::wait;
use rustix::process::Signal;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::read_to_string;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::NamedTempFile;

const PATIENCE: Duration = Duration::from_secs(120);
const FLAGS: [&str; 3] = ["playground", "--base-port=0", "--regions=1"];

/// A playground that chooses its ports, as a fixture starts it.
struct Started {
    process: ChildProcess,
    output: NamedTempFile,
}

impl Started {
    fn new(flags: &[&str]) -> Started {
        let output = NamedTempFile::new().unwrap();
        let mut playground = command("kvserver");
        playground.args(FLAGS).args(flags).stdout(output.as_file().try_clone().unwrap());
        child::tie_to_parent(&mut playground);
        Started { process: ChildProcess::spawn("playground", &mut playground).unwrap(), output }
    }

    /// Waits for the ready line, and returns its words after `ready placement=`.
    fn ready(&mut self) -> Vec<String> {
        let words = || {
            let text = fs::read_to_string(self.output.path()).unwrap();
            assert!(self.process.is_running(), "the playground exited: {text}");
            let (line, _) = text.split_once("ready placement=")?.1.split_once('\n')?;
            Some(line.split(' ').map(str::to_owned).collect())
        };
        wait::until(PATIENCE, words).unwrap()
    }

    fn placement(&mut self) -> String {
        self.ready().remove(0)
    }

    /// The pid and the data directory of a child, from the printed table.
    fn child(&self, name: &str) -> (i32, PathBuf) {
        let text = fs::read_to_string(self.output.path()).unwrap();
        let mut rows =
            text.lines().map(|line| Vec::from_iter(line.split(['│', '┆']).map(str::trim)));
        let cells = rows.find(|cells| cells.get(1) == Some(&name)).expect(name);
        (cells[2].parse().unwrap(), cells[4].into())
    }

    /// Kills the second store and pauses the third. Returns the log of the third.
    fn break_stores(&self) -> File {
        let (paused, directory) = self.child("store-3");
        child::signal(self.child("store-2").0, Signal::KILL);
        child::signal(paused, Signal::STOP);
        child::wait_stopped(paused).unwrap();
        File::open(directory.with_extension("log")).unwrap()
    }
}

fn add(placement: &str) -> String {
    let Kv { code, out, err } = kv(placement, &["--timeout=50s", "add", "count"]);
    assert_eq!(code, 0, "{err}");
    out.trim().to_owned()
}

fn dir_flag(dir: &Path) -> String {
    format!("--dir={}", dir.display())
}

#[test]
fn playgrounds_that_start_together_get_their_own_ports() {
    let mut all = Vec::from_iter((0..4).map(|_| Started::new(&["--stores=1"])));
    let addresses = BTreeSet::from_iter(all.iter_mut().map(Started::placement));
    assert_eq!(Vec::from_iter(addresses.iter().map(|address| add(address))), ["1"; 4]);
}

#[test]
fn a_restart_continues_on_other_ports_if_its_own_are_taken() {
    let dir = tempfile::tempdir().unwrap();
    let dir_flag = dir_flag(dir.path());
    let flags = [dir_flag.as_str(), "--stores=1", "--placements=3"];
    let mut playground = Started::new(&flags);
    let first = playground.placement();
    assert_eq!(add(&first), "1");
    playground.process.stop().unwrap();

    // If this fails, another test has taken the port.
    let _server = TcpListener::bind(first.split(',').next().unwrap());
    let mut playground = Started::new(&flags);
    let second = playground.placement();
    assert_ne!(second, first);
    assert_eq!(add(&second), "2");
    let port = second.split([':', ',']).nth(1).unwrap();
    let manifest = fs::read_to_string(dir.path().join("playground")).unwrap();
    assert!(manifest.contains(&format!("chosen_port = {port}\n")), "{manifest}");
}

#[test]
fn all_processes_listen_on_the_given_host() {
    let flags =
        ["--stores=1", "--listen-host=127.0.0.2", "--rocketmq", "--oxia", "--oxia-shards=1"];
    let mut playground = Started::new(&flags);
    let words = playground.ready();
    assert_eq!(words.len(), 3);
    for word in &words {
        let (host, port) = word.rsplit('=').next().unwrap().split_once(':').unwrap();
        assert_eq!(host, "127.0.0.2");
        TcpListener::bind(format!("127.0.0.1:{port}")).expect("only the given host is in use");
    }
    assert_eq!(add(&words[0]), "1");
}

#[test]
fn a_secure_playground_on_another_host_is_never_open() {
    let flags = ["--stores=1", "--listen-host=127.0.0.2", "--secure", "--rocketmq"];
    let mut playground = Started::new(&flags);
    let words = playground.ready();
    let text = fs::read_to_string(playground.output.path()).unwrap();
    assert_eq!(text.matches(" --roles-from-start true").count(), 3, "{text}");
    let root = words[2].strip_prefix("tls-dir=").unwrap();
    let put = |tls: String| kv(&words[0], &[&tls, "--timeout=50s", "put", "key", "value"]);
    assert_eq!(put(format!("--tls-dir={root}")).code, 0);
    let denied = put(format!("--tls-ca={root}/ca.pem"));
    assert!(denied.err.contains("denied"), "{denied:?}");
}

#[test]
fn clients_get_the_advertised_host() {
    let mut playground = Started::new(&["--stores=1", "--advertise-host=localhost", "--rocketmq"]);
    let words = playground.ready();
    assert!(words[0].starts_with("localhost:") && words[1].starts_with("rocketmq=localhost:"));
    let stores = kv(&words[0], &["--json", "stores"]).json();
    assert!(stores[0]["address"].as_str().unwrap().starts_with("localhost:"), "{stores:?}");
    assert_eq!(add(&words[0]), "1");
}

#[test]
fn an_advertised_host_that_does_not_lead_to_the_playground_is_rejected() {
    let mut playground = command("kvserver");
    playground.args(FLAGS).args(["--listen-host=127.0.0.2", "--advertise-host=127.0.0.1"]);
    let refused = Kv::from(run_within(playground, PATIENCE));
    assert!(refused.code == 2 && refused.err.contains("another --advertise-host"), "{refused:?}");
}

/// The store would otherwise be killed after a timeout, without a line in its log.
#[test]
fn a_stop_does_not_wait_for_a_dead_or_paused_store() {
    let dir = tempfile::tempdir().unwrap();
    let mut playground = Started::new(&[&dir_flag(dir.path())]);
    playground.ready();
    let log = playground.break_stores();
    playground.process.stop().unwrap();
    let log = read_to_string(log).unwrap();
    assert!(log.contains("stopping reason=\"SIGTERM\""), "{log}");
}

/// The kernel closes the pipe of a parent that gets SIGKILL.
#[test]
fn a_temporary_playground_ends_at_once_with_its_parent_and_leaves_nothing() {
    let mut playground = Started::new(&[]);
    playground.ready();
    let children = ["placement", "store-1", "store-2", "store-3"].map(|it| playground.child(it));
    let log = File::open(children[1].1.with_extension("log")).unwrap();
    playground.break_stores();
    drop(playground.process.input());
    assert!(playground.process.wait(PATIENCE).unwrap().success());
    assert!(!read_to_string(log).unwrap().contains("stopping"), "it waited for a clean stop");
    for (pid, directory) in children {
        assert!(!Path::new(&format!("/proc/{pid}")).exists());
        assert!(!directory.parent().unwrap().exists());
    }
}
