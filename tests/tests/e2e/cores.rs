//! The core count of a server, and the threads that follow from it.

use flotilla_harness::cluster::{Cluster, Options};
use flotilla_harness::cores::{FEW, MANY, SERVER_VARIABLE};
use flotilla_harness::playground::Playground;
use flotilla_harness::process::{command, free_address, run_within};
use flotilla_harness::wait;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(30);

fn threads_named(pid: i32, name: &str) -> usize {
    let tasks = procfs::process::Process::new(pid).unwrap().tasks().unwrap();
    tasks.filter_map(|task| task.ok()?.stat().ok()).filter(|stat| stat.comm == name).count()
}

#[tokio::test]
async fn the_threads_of_a_store_follow_its_core_count() {
    // Tokio's threads for blocking calls are also named `net`, so that number is a minimum.
    for (cores, net_min, shard_apply_compaction) in [(FEW, 0, [0, 2, 1]), (MANY, 8, [1, 4, 1])] {
        let options = Options { stores: 1, regions: 1, cores: Some(cores), ..Options::separate() };
        let mut cluster = Cluster::start(options).await;
        cluster.client().await.put("key", "value").await.unwrap();
        let pid = cluster.store(0).pid().unwrap().cast_signed();
        // A new thread sets its name when it first runs.
        let as_expected = || {
            let found = ["shard", "apply", "rocksdb:low"].map(|name| threads_named(pid, name));
            let net = threads_named(pid, "net");
            let fits = found == shard_apply_compaction && net >= net_min;
            wait::require(fits, format!("{cores} cores give {found:?} and {net} network threads"))
        };
        wait::until(LIMIT, as_expected).unwrap();
    }
}

#[test]
fn a_playground_passes_its_core_count_to_its_servers() {
    let dir = tempfile::tempdir().unwrap();
    let mut playground = Playground::start(&dir.path().join("cluster"), &["--regions", "1"]);
    let parent = playground.process().pid().unwrap().cast_signed();
    let count_of = |process: procfs::process::Process| {
        process.environ().unwrap().remove(std::ffi::OsStr::new(SERVER_VARIABLE))
    };
    let expected = count_of(procfs::process::Process::new(parent).unwrap());
    let all = procfs::process::all_processes().unwrap().flatten();
    let children = all.filter(|process| process.stat().is_ok_and(|stat| stat.ppid == parent));
    let counts = Vec::from_iter(children.map(count_of));
    assert!(expected.is_some() && counts.len() >= 3, "{counts:?}");
    assert!(counts.iter().all(|count| *count == expected), "{counts:?}");
}

#[test]
fn no_server_starts_with_an_invalid_core_count() {
    let gate = format!("--placement {} --addr {}", free_address(), free_address());
    for (program, args) in [("kvserver", "run"), ("placement", "run"), ("mqgate", gate.as_str())] {
        let mut server = command(program);
        server.args(args.split_whitespace()).env(SERVER_VARIABLE, "500m");
        let output = run_within(server, LIMIT);
        let text = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{program}: {text}");
        assert!(text.contains("FLOTILLA_CORES=500m: must be a whole number"), "{program}: {text}");
    }
}
