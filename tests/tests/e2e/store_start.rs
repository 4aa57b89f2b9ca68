//! Starts that must fail: each ends by itself with one clear line, and touches nothing.

use flotilla_harness::child::{ChildProcess, clear_settings, tie_to_parent};
use flotilla_harness::process::{command, free_address, free_ports, program};
use flotilla_harness::wait;
use std::fs::File;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(30);

fn kvserver() -> Command {
    command("kvserver")
}

fn run(dir: &Path, port: u16) -> Command {
    let mut command = kvserver();
    command.args(["run", "--placement", &free_address(), "--dir"]).arg(dir);
    command.arg("--addr").arg(format!("127.0.0.1:{port}"));
    command
}

fn text(output: &Output) -> String {
    let bytes = [output.stdout.as_slice(), output.stderr.as_slice()].concat();
    String::from_utf8(bytes).unwrap()
}

/// Runs to the end, which must be a refusal with `code` that names every one of `words`.
fn refused(mut command: Command, code: i32, words: &[&str]) {
    let output = command.output().unwrap();
    let text = text(&output);
    assert_eq!(output.status.code(), Some(code), "{text}");
    for word in words {
        assert!(text.contains(word), "'{word}' is not in: {text}");
    }
    assert!(!text.contains("panicked") && !text.contains("a bug in"), "{text}");
}

/// Starts a store without placement, and waits until the store says so.
fn start_waiting(mut command: Command, log: &Path) -> ChildProcess {
    command.stderr(File::create(log).unwrap());
    let mut store = ChildProcess::spawn("the store", &mut command).unwrap();
    let waiting = || {
        assert!(store.is_running(), "it exited");
        std::fs::read_to_string(log).unwrap().contains("waiting for placement")
    };
    wait::until(Duration::from_secs(20), waiting).unwrap();
    store
}

fn ends_cleanly(mut store: ChildProcess) {
    assert_eq!(store.wait(Duration::from_secs(6)).unwrap().code(), Some(0));
}

#[test]
fn a_port_in_use_is_named_and_the_folder_is_not_touched() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path().join("store");
    refused(run(&folder, port), 1, &[&port.to_string(), "in use", "--addr"]);
    assert!(!folder.exists());
}

#[test]
fn wrong_flags_and_settings_are_named() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path().join("store");
    let mut command = kvserver();
    command.args(["run", "--addr", "nonsense"]);
    refused(command, 2, &["--addr", "nonsense", "HOST:PORT"]);
    let mut command = run(&folder, free_ports(1));
    command.args(["--storage", "floppy"]);
    refused(command, 2, &["--storage", "rocksdb, memory"]);
    let mut command = run(&folder, free_ports(1));
    command.args(["--log-level", "info,=x=y"]);
    refused(command, 2, &["--log-level", "info,=x=y"]);
    let mut command = run(&folder, free_ports(1));
    command.args(["--kv-table-mib", "2049"]);
    refused(command, 2, &["--kv-table-mib", "2049", "2048"]);
    let mut command = kvserver();
    command.args(["run", "--addr", "127.0.0.1:7000", "--placement", &free_address()]);
    refused(command, 2, &["--dir is missing", "FLOTILLA_DIR"]);
    let file = dir.path().join("c.toml");
    std::fs::write(&file, "no_such_field = 1\n").unwrap();
    let mut command = run(&folder, free_ports(1));
    command.env("FLOTILLA_CONFIG", &file);
    refused(command, 2, &["c.toml", "no_such_field"]);
    assert!(!folder.exists());
}

#[test]
fn unusable_folders_are_named() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    std::fs::write(&file, "x").unwrap();
    refused(run(&file, free_ports(1)), 1, &["file", "not a directory"]);
    refused(run(dir.path(), free_ports(1)), 1, &["not empty", "another --dir"]);
    let mut command = kvserver();
    command.args(["playground", "--dir"]).arg(dir.path());
    refused(command, 1, &["not empty", "no playground"]);
}

fn peer(dir: &Path, address: &str, peers: &str, open_files: u32) -> Command {
    let mut command = Command::new("prlimit");
    clear_settings(&mut command, "FLOTILLA_");
    command.arg(format!("--nofile={open_files}")).arg(program("kvserver"));
    command.args(["run", "--addr", address, "--peers", peers, "--dir"]).arg(dir);
    command
}

fn peer_address() -> String {
    format!("127.0.0.1:{}", free_ports(2))
}

#[test]
fn a_healthy_peer_without_file_descriptors_is_not_told_to_start_empty() {
    let (dir, address) = (tempfile::tempdir().unwrap(), peer_address());
    let (data, log) = (dir.path().join("data"), dir.path().join("log"));
    let start = |open_files| {
        let mut command = peer(&data, &address, &address, open_files);
        ChildProcess::spawn("the peer", command.stderr(File::create(&log).unwrap())).unwrap()
    };
    let kv = |words: &[&str]| {
        let output = || command("kv").args(["--placement", &address]).args(words).output().unwrap();
        wait::until(PATIENCE, || output().status.success()).unwrap();
        text(&output())
    };
    let mut healthy = start(1_024);
    kv(&["put", "kept", "1"]);
    healthy.stop().unwrap();

    // Each limit fails at another file.
    let mut said = String::new();
    for open_files in 16..=28 {
        assert_eq!(start(open_files).wait(PATIENCE).unwrap().code(), Some(1));
        said += &std::fs::read_to_string(&log).unwrap();
    }
    assert!(!said.contains("--dir") && said.contains("raise its limit"), "{said}");
    let _healthy = start(1_024);
    assert_eq!(kv(&["get", "kept"]), "1\n");
}

#[test]
fn a_new_peer_names_the_others_as_its_list_does() {
    let (dir, own, other) = (tempfile::tempdir().unwrap(), peer_address(), peer_address());
    let log = dir.path().join("log");
    let mut first = peer(&dir.path().join("a"), &own, &format!("{own},{other}"), 1_024);
    let _first = ChildProcess::spawn("a", first.stderr(File::create(&log).unwrap())).unwrap();
    let says = |wanted: String| {
        let has_said = || {
            let said = std::fs::read_to_string(&log).unwrap();
            wait::require(said.contains(&wanted), said)
        };
        wait::until(PATIENCE, has_said).unwrap();
    };
    says(format!("the second port of the peer {other}"));
    says("once all of --peers run".to_owned());

    let mut list = [own.clone(), other.clone(), peer_address()];
    list.sort();
    let list = list.join(",");
    let mut second = peer(&dir.path().join("b"), &other, &list, 1_024);
    let _second = ChildProcess::spawn("b", second.stderr(Stdio::null())).unwrap();
    says(format!("{other} is new and has --peers '{list}'"));
}

#[test]
fn a_new_store_waits_for_placement_holds_its_folder_and_stops_on_sigterm() {
    let dir = tempfile::tempdir().unwrap();
    let (folder, log) = (dir.path().join("store"), dir.path().join("log"));
    let mut store = start_waiting(run(&folder, free_ports(1)), &log);
    refused(run(&folder, free_ports(1)), 1, &["in use by another process"]);
    store.signal(rustix::process::Signal::TERM);
    ends_cleanly(store);
    let mut other = run(&folder, free_ports(1));
    other.args(["--storage", "memory"]);
    refused(other, 1, &["storage rocksdb, not memory"]);
    let mut other = run(&folder, free_ports(1));
    other.args(["--log-engine", "rocksdb"]);
    refused(other, 1, &["engine raft-engine, not rocksdb", "--log-engine"]);
}

#[test]
fn a_store_ends_with_the_parent_that_holds_its_input() {
    let dir = tempfile::tempdir().unwrap();
    let (folder, log) = (dir.path().join("store"), dir.path().join("log"));
    let mut command = run(&folder, free_ports(1));
    tie_to_parent(&mut command);
    let mut store = start_waiting(command, &log);
    drop(store.input());
    ends_cleanly(store);
}

#[test]
fn help_names_every_flag() {
    let help = |command: &str| text(&kvserver().args([command, "--help"]).output().unwrap());
    let run = help("run");
    for flag in ["dir", "addr", "advertise-addr", "placement", "storage", "log-engine", "config"] {
        assert!(run.contains(&format!("--{flag} ")), "{flag} in {run}");
    }
    for setting in ["[raft]", "pipeline = true", "[log]", "sync = true", "[limits]", "[server]"] {
        assert!(run.contains(setting), "{setting} in {run}");
    }
    let playground = help("playground");
    for flag in
        ["stores", "regions", "split-at", "storage", "log-engine", "dir", "base-port", "config"]
    {
        assert!(playground.contains(&format!("--{flag} ")), "{flag} in {playground}");
    }
}
