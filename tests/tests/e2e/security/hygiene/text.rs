//! Other people's text cannot control a terminal or forge a line, in `kv` and in a server's log.

use super::{Site, WAIT_MAX};
use flotilla_harness::playground::Kv;
use flotilla_harness::process::{free_address, program};
use flotilla_harness::wait;
use flotilla_mq::remoting::{self, code::BROKER_HEARTBEAT};
use std::fs;
use std::process::Command;

/// Two kinds of escape sequence, a change of the text's direction, and a new line.
const TEXT: &str = "a\x1b[31m\u{9b}2J\u{202e}\nFORGED line";

#[track_caller]
fn assert_escaped(text: &str) {
    let is_raw = text.contains(['\x1b', '\u{9b}', '\u{202e}']) || text.contains("\nFORGED");
    assert!(!is_raw && text.contains("FORGED"), "{text:?}");
}

/// Runs `kv` with a terminal as its output.
fn on_terminal(site: &Site, line: &str) -> String {
    let mut python = Command::new("python3");
    python.args(["-c", "import pty, sys; pty.spawn(sys.argv[1:])"]).arg(program("kv"));
    python.args(line.split(' ')).env("NO_COLOR", "1");
    site.run(python).out
}

/// Starts a peer, sends it a request that it refuses and quotes in its log, and returns the log.
fn start_and_log(log_format: &str) -> (Site, String) {
    let rocketmq = free_address();
    let flags = [format!("--rocketmq-addr={rocketmq}"), format!("--log-format={log_format}")];
    let site = Site::start(|_| flags.to_vec());
    let request = remoting::Command::new(BROKER_HEARTBEAT).with("brokerId", TEXT);
    let request = request.with("clusterName", "c").with("brokerName", "b");
    let request = request.with("brokerAddr", "127.0.0.1:1");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let has_text = || {
        let answer = runtime.block_on(remoting::call(&rocketmq, request.clone(), WAIT_MAX));
        Some(site.peer.log()).filter(|log| log.contains("FORGED")).ok_or(format!("{answer:?}"))
    };
    let log = wait::until(WAIT_MAX, has_text).unwrap();
    (site, log)
}

#[test]
fn users_text_is_escaped_except_in_a_value_for_a_pipe() {
    let (site, log) = start_and_log("text");
    assert_escaped(&log);
    let shown = |words: &[&str]| {
        let Kv { out, err, .. } = site.kv(words);
        out + &err
    };
    site.kv(&["--raw", "put", "k", TEXT]);
    assert_eq!(site.ok("get k").out, format!("{TEXT}\n"));
    // A value keeps its lines on a terminal.
    assert_escaped(&on_terminal(&site, "get k").replacen("\r\nFORGED", " FORGED", 1));
    for line in ["--json get k", "dump", "scan k"] {
        assert_escaped(&on_terminal(&site, line));
    }

    fs::create_dir_all(site.path(&format!("config/{TEXT}"))).unwrap();
    fs::write(site.path("config/topics.json"), r#"{"topicConfigTable":{"t":{}}}"#).unwrap();
    // A note, a result and errors.
    assert_escaped(&shown(&["import", "rocketmq", "config", "--cluster=c", "--broker", TEXT]));
    assert_escaped(&shown(&["export", "rocketmq", "out", "--cluster=c"]));
    assert_escaped(&shown(&["export", "rocketmq", "out", "--cluster", TEXT]));
    assert_escaped(&shown(&["load", TEXT]));
    assert_escaped(&shown(&["--json", "load", TEXT]));
    site.kv(&["--raw", "key-groups", "add", TEXT]);
    assert_escaped(&shown(&["key-groups"]));
}

#[test]
fn a_log_in_json_is_escaped_and_stays_json() {
    let (_, log) = start_and_log("json");
    assert_escaped(&log);
    for line in log.split_inclusive('\n').filter(|line| line.ends_with('\n')) {
        serde_json::from_str::<serde_json::Value>(line).expect(line);
    }
}
