//! Runs `bench throughput` as a user would, with real processes, which `make build` builds.

use flotilla_harness::process::{command, free_ports, program};
use serde_json::Value;
use std::path::Path;
use std::process::Output;

fn throughput(line: &str) -> Output {
    let mut bench = command("bench");
    bench.arg("throughput").args(line.split_whitespace()).output().expect("the program starts")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[test]
fn a_row_is_measured_and_written_as_json() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("rows.json");
    let line = "table --rows unbatched-one-append --seconds 0.5 --warmup 0.3 --json";
    let output = throughput(&format!("{line} {}", file.display()));
    assert!(output.status.success(), "{}", text(&output.stderr));
    let markdown = text(&output.stdout);
    assert!(markdown.contains("| 75 k |"), "{markdown}");

    let rows: Vec<Value> = std::fs::read_to_string(&file)
        .unwrap()
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    assert_eq!(rows.len(), 2, "one row for each key mode");
    for (row, keys) in rows.iter().zip(["startkey", "spread:1000000"]) {
        assert_eq!(row["keys"], keys);
        assert_eq!(row["name"], "unbatched-one-append");
        assert_eq!(row["storage"], "memory");
        assert_eq!(row["pipeline"], false);
        assert_eq!(row["sync"], true);
        assert_eq!(row["regions"], 24);
        assert!(row["ops"].as_u64().unwrap() > 0, "{row}");
        let names: Vec<_> =
            row["processes"].as_array().unwrap().iter().map(|p| &p["name"]).collect();
        assert_eq!(names, ["placement-1", "store-1", "store-2", "store-3", "load"]);
    }
}

#[test]
fn every_row_of_the_api_is_measured() {
    let line = "api --alone --seconds 1 --passes 1 --in-flight 8 --scale 1";
    let output = command("bench").args(line.split(' ')).output().unwrap();
    assert!(output.status.success(), "{}", text(&output.stderr));
    for part in ["compare-and-set", "100 watchers", "scan of 10000", ", 0 lost"] {
        assert!(text(&output.stdout).contains(part), "{}", text(&output.stdout));
    }
}

#[test]
fn metadata_and_ttls_are_measured() {
    let metadata = "api --alone --rows metadata --seconds 1 --passes 1 --in-flight 8 --scale 1";
    for (line, part) in
        [(metadata, "1000 metadata records: gets"), ("ttls --records 500", "| 500 |")]
    {
        let output = command("bench").args(line.split(' ')).output().unwrap();
        assert!(output.status.success(), "{}", text(&output.stderr));
        assert!(text(&output.stdout).contains(part), "{}", text(&output.stdout));
    }
}

#[test]
fn the_services_of_message_queues_are_measured_long() {
    for (line, part) in [
        ("mq auth --users 10 --seconds 1", "| gRPC | linearizable |"),
        ("mq log --seconds 1", "| 100 | 8 | 1 |"),
        ("mq offsets --groups 10 --rounds 1 --per-call 4", "| forward | 4 |"),
    ] {
        let output = command("bench").args(line.split(' ')).output().unwrap();
        assert!(output.status.success(), "{line}: {}", text(&output.stderr));
        assert!(text(&output.stdout).contains(part), "{}", text(&output.stdout));
    }
}

#[test]
fn an_overload_is_measured() {
    let line = "overload --in-flight 16,64 --repeats 1 --seconds 1 --warmup 0";
    let output = command("bench").args(line.split(' ')).output().unwrap();
    assert!(output.status.success(), "{}", text(&output.stderr));
    for part in ["| 16 |", "| 64 |", "the goal"] {
        assert!(text(&output.stdout).contains(part), "{}", text(&output.stdout));
    }
}

#[test]
fn the_cost_of_a_moderate_load_is_measured() {
    let words = ["cost", "--alone", "--seconds", "0.5", "--rows", "one put"];
    let output = command("bench").args(words).output().unwrap();
    assert!(output.status.success(), "{}", text(&output.stderr));
    let table = text(&output.stdout);
    let rows = Vec::from_iter(table.lines().filter(|line| line.ends_with(" µs |")));
    assert!(matches!(rows[..], [row] if row.starts_with("| one put at a time |")), "{table}");
}

#[test]
fn a_row_of_isolation_is_measured() {
    let line = "isolation --rows neighbours --seconds 1";
    let output = command("bench").args(line.split(' ')).output().unwrap();
    assert!(output.status.success(), "{}", text(&output.stderr));
    let table = text(&output.stdout);
    assert!(table.contains("| neighbours | median get of 32 cold keys |"), "{table}");
    assert!(!table.contains("| conditions |"), "{table}");
}

#[test]
fn every_row_of_isolation_is_measured_long() {
    let output = command("bench").args(["isolation", "--seconds", "1"]).output().unwrap();
    assert!(output.status.success(), "{}", text(&output.stderr));
    let table = text(&output.stdout);
    for row in ["conditions", "delete", "steps", "syncs", "lock", "neighbours", "distance", "gets"]
    {
        assert!(table.contains(&format!("\n| {row} |")), "{table}");
    }
}

#[test]
fn isolation_names_a_wrong_argument() {
    for (line, words) in [
        ("--rows lock,other", "possible values: conditions, delete"),
        ("--seconds 0", "--seconds"),
        ("--programs /no/such/directory", "--programs: /no/such/directory has no kvserver"),
        ("--config /no/such/file", "--config: /no/such/file"),
    ] {
        let output = command("bench").arg("isolation").args(line.split(' ')).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{line}");
        assert!(text(&output.stderr).contains(words), "{}", text(&output.stderr));
    }
}

#[test]
fn two_builds_are_compared_in_pairs() {
    let bench = &program("bench");
    let compare = |old: &Path| {
        let line = "compare --rows one-put --pairs 2 --seconds 0.3 --old";
        command("bench").args(line.split(' ')).arg(old).output().unwrap()
    };
    let output = compare(bench.parent().unwrap());
    assert!(output.status.success(), "{}", text(&output.stderr));
    assert!(text(&output.stdout).contains("| one-put | spread:1000000 |"));

    let output = compare(bench);
    assert_eq!(output.status.code(), Some(2));
    assert!(text(&output.stderr).contains("has no kvserver"), "{}", text(&output.stderr));
}

#[test]
fn wrong_usage_names_the_flag_and_ends_with_two() {
    for (line, flag) in [
        ("run --clients 8 --in-flight 4", "--in-flight"),
        ("run --write-percent 101", "--write-percent"),
        ("run --keys spread:none", "--keys"),
        ("run --key-bytes 8", "--key-bytes"),
        ("run --rate 0", "--rate 0"),
        ("run --rate -5", "--rate -5"),
        ("run --warmup -1", "'-1' for '--warmup"),
        ("table --warmup -1", "'-1' for '--warmup"),
        ("run --seconds 0.01", "'0.01' for '--seconds"),
        ("run --value-bytes -1", "'-1' for '--value-bytes"),
        ("table --rows gets-512 --storage memory", "--rows"),
    ] {
        let output = throughput(line);
        assert_eq!(output.status.code(), Some(2), "{line}");
        assert!(text(&output.stderr).contains(flag), "{line}: {}", text(&output.stderr));
    }
}

#[cfg(not(feature = "peers"))]
#[test]
fn a_build_without_peers_says_how_to_get_them() {
    let output = throughput("peers --seconds 1");
    assert_eq!(output.status.code(), Some(2));
    assert!(text(&output.stderr).contains("make bench-peers"), "{}", text(&output.stderr));
}

#[test]
fn a_cluster_that_does_not_answer_is_named() {
    let port = free_ports(1);
    let output = throughput(&format!("run --placement 127.0.0.1:{port} --seconds 1"));
    assert_eq!(output.status.code(), Some(1));
    let error = text(&output.stderr);
    assert!(error.contains("cannot connect") && error.contains(&port.to_string()), "{error}");
}
