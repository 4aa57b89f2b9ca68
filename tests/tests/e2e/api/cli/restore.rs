//! All data directories are restored from one backup, twice.

use super::{User, until};
use flotilla_harness::process::{Process, copy_folder, free_ports};
use std::fs;
use std::path::{Path, PathBuf};

/// A process and its data directory.
fn server(root: &Path, name: &str, program: &'static str, flags: &str) -> (Process, PathBuf) {
    let dir = root.join(name);
    let words = format!("run --dir {} {flags}", dir.display());
    let words = words.split(' ').map(str::to_owned).collect();
    (Process::new(name, program, words, dir.with_extension("log")), dir)
}

const SPARE: &str = "spare";

fn is_spare(dir: &Path) -> bool {
    dir.ends_with(SPARE)
}

fn restore_twice(user: &User, mut servers: Vec<(Process, PathBuf)>) {
    // A member's copy is recognised once it has recorded a run.
    let has_run = |dir: &Path| {
        fs::read_to_string(dir.join("progress")).is_ok_and(|text| text.contains("log_end"))
    };
    let lock = || user.json("kv lock job --ttl 5m -- printenv FLOTILLA_LOCK_TOKEN").as_u64();
    servers.iter_mut().filter(|(_, dir)| !is_spare(dir)).for_each(|(process, _)| process.start());
    until(|| user.run("kv txn 'put route old'").code == 0);
    if let Some((spare, dir)) = servers.iter_mut().find(|(_, dir)| is_spare(dir)) {
        spare.start();
        until(|| has_run(dir) && crate::rollbacks::seen_mark(dir, 1).is_some());
    }
    for (_, dir) in &servers {
        let member = dir.join("placement");
        until(|| has_run(dir) && (!member.exists() || has_run(&member)));
    }
    user.ok("kv seq next orders --step 10");
    let written = user.json("kv get route --json")["mod_revision"].clone();
    servers.iter_mut().for_each(|(process, _)| assert!(process.terminate().success()));
    for (process, dir) in &mut servers {
        copy_folder(dir, &dir.with_extension("backup"));
        process.start();
    }
    until(|| user.run("kv txn 'delete none'").code == 0);
    assert!(lock() < Some(1_000), "a restart raises nothing");

    for round in 0..2 {
        let late = format!("kv seq next late-{round} --step 10");
        let taken_late = user.json(&late).as_u64().unwrap();
        user.ok("kv txn 'put route lost' && rm -f token");
        let taken = user.json("kv seq next orders").as_u64();
        let before = lock();
        let watcher = user.spawn("kv watch route --snapshot --token-file token > watched");
        user.wait_for("token", "w1.");
        drop(watcher);
        for (process, dir) in &mut servers {
            process.kill();
            fs::remove_dir_all(&dir).unwrap();
            copy_folder(&dir.with_extension("backup"), dir);
        }
        for (process, dir) in &mut servers {
            let waits = |process: &Process| process.log().matches("waits to hear from").count();
            let before = waits(process);
            process.start();
            // A store without replicas must not be admitted alone. It would hide the restore.
            until(|| !is_spare(dir) || waits(process) > before);
        }
        until(|| user.run("kv get route --if-value old").code == 0);
        let after = lock();
        assert!(before < after && after < Some(1 << 53), "{before:?}, {after:?}");
        user.fails("kv watch route --token-file token", 3, "restored from a backup");
        assert_eq!(user.json("kv get route --json")["mod_revision"], written);
        assert!(user.json("kv seq next orders").as_u64() > taken.max(Some(1_000_009)));
        assert!(user.json(&late).as_u64().unwrap() >= taken_late + 10);
        // A cluster without jobs has nothing to resume.
        until(|| user.run("kv get /mq-restore/jobs-paused").code == 1);
    }
}

#[test]
fn tokens_grow_after_each_restore_with_separate_placement() {
    let (root, port) = (tempfile::tempdir().unwrap(), free_ports(5));
    let (dir, placement) = (root.path().to_owned(), format!("127.0.0.1:{port}"));
    let mut servers = vec![server(&dir, "placement", "placement", &format!("--addr {placement}"))];
    servers.extend([SPARE, "store-1", "store-2", "store-3"].iter().zip(1..).map(
        |(name, store)| {
            let flags = format!("--addr 127.0.0.1:{} --placement {placement}", port + store);
            server(&dir, name, "kvserver", &flags)
        },
    ));
    restore_twice(&User { placement, dir }, servers);
}

#[test]
fn tokens_grow_after_each_restore_of_peers() {
    let root = tempfile::tempdir().unwrap();
    let addresses = [(); 3].map(|()| format!("127.0.0.1:{}", free_ports(2)));
    let (dir, peers) = (root.path().to_owned(), addresses.join(","));
    let peer = |(number, address)| {
        let flags = format!("--addr {address} --peers {peers}");
        server(&dir, &format!("peer-{number}"), "kvserver", &flags)
    };
    let servers = addresses.iter().enumerate().map(peer).collect();
    restore_twice(&User { placement: peers, dir }, servers);
}
