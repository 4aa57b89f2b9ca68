//! Backups and other sites: URLs, `--copy-command`, and what `kv doctor` says about copies.

use super::WAIT_MAX;
use super::whole::{names, start};
use flotilla_harness::child::ChildProcess;
use flotilla_harness::cluster::Cluster;
use flotilla_harness::playground::{Kv, kv};
use flotilla_harness::process::{command, free_address, run_within};
use flotilla_harness::wait;
use serde_json::json;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A shell would split and expand this name.
const ROOT: &str = "it's \"$HOME\"; *";
const COPY: &str = r#"echo copying; mkdir -p away; cp -R "$BACKUP_PATH" "away/$BACKUP_NAME""#;
const HANG: &str = "sleep 300 & echo $! >pid.new; mv pid.new pid; wait";

/// The unit and the chart also pass the command in this variable.
fn backup(cluster: &Cluster, copy: &str, words: &[&str]) -> Command {
    let mut kv = command("kv");
    kv.current_dir(cluster.dir()).env("FLOTILLA_BACKUP_COPY_COMMAND", copy);
    kv.args(["--placement", &cluster.placement_address(), "--json", "backup"]).args(words);
    kv
}

#[track_caller]
fn expect(command: Command, code: i32, message: &str) -> Kv {
    let said = Kv::from(run_within(command, 2 * WAIT_MAX));
    assert!(said.code == code && said.err.contains(message), "{said:?}");
    said
}

fn directory(said: &Kv) -> PathBuf {
    said.json()[0]["directory"].as_str().unwrap().into()
}

#[track_caller]
fn doctor_says(cluster: &Cluster, severity: &str, problem: &str) {
    let line = format!("{severity:<9} backup-copy: {problem}");
    let check = || {
        let said = kv(&cluster.placement_address(), &["doctor"]);
        wait::require(said.out.contains(&line), format!("{said:?}"))
    };
    wait::until(WAIT_MAX, check).expect(&line);
}

#[test]
fn a_url_is_refused_before_anything_is_written() {
    let (dir, nobody) = (tempfile::tempdir().unwrap(), free_address());
    let writers = ["backup", "backup --keep 2", "dump --file", "export rocketmq"];
    let readers = ["backup list", "backup read", "backup verify", "restore", "load"];
    for words in writers.into_iter().chain(readers) {
        let mut kv = command("kv");
        kv.current_dir(dir.path()).args(["--placement", &nobody]).args(words.split(' '));
        kv.arg("s3://backups.invalid/flotilla");
        expect(kv, 2, "this is a URL");
    }
    assert!(names(dir.path()).is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_copies_are_reported_and_made_up_for() {
    let (mut cluster, _) = start(1).await;
    expect(backup(&cluster, "", &["remote:bucket"]), 0, "is a local directory");
    expect(backup(&cluster, "", &["./s3://bucket"]), 0, "");
    doctor_says(&cluster, "note", "no store knows");

    let run = |copy: &str, code: i32, message: &str| {
        expect(backup(&cluster, copy, &["--keep=3", ROOT]), code, message)
    };
    let oldest = directory(&run("exit 9", 6, "the copy command exited with 9"));
    let missed = directory(&run("false\ntrue", 6, "complete, but not copied"));
    let damaged = directory(&run("no-such-program", 6, "exited with 127"));
    doctor_says(&cluster, "warning", "the last copy has failed, and no store knows");
    fs::write(cluster.dir().join(damaged).join("records-000001.gz"), "").unwrap();
    let said = run(COPY, 0, "is still not copied");
    assert_eq!(said.json()[0]["copied"], json!([directory(&said), missed, oldest]));
    let said = run(COPY, 0, "copying");
    assert_eq!(said.json()[0]["copied"], json!([directory(&said)]));
    let away = cluster.dir().join("away");
    assert_eq!(names(&away).len(), 4);
    for name in names(&away) {
        cluster.kv(&["backup", "verify", away.join(name).to_str().unwrap()]);
    }
    doctor_says(&cluster, "note", "the last backup that was copied is");

    // Retention continues during an outage of the other site.
    let said = expect(backup(&cluster, "false", &["--keep=1", ROOT]), 6, "deleted without a copy");
    let kept = directory(&said);
    let name = kept.file_name().unwrap().to_str().unwrap();
    assert_eq!(names(&cluster.dir().join(ROOT)), [".copied", name]);
    cluster.kill_store(0);
    cluster.start_store(0);
    doctor_says(&cluster, "warning", "the last copy has failed, and the last backup");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_ends_with_kv_and_at_its_deadline() {
    let (cluster, _) = start(1).await;
    let mut killed = backup(&cluster, HANG, &["--keep=3", ROOT]);
    let mut killed = ChildProcess::spawn("kv", &mut killed).unwrap();
    let pid = wait::until(WAIT_MAX, || fs::read_to_string(cluster.dir().join("pid")).ok()).unwrap();
    killed.kill();
    wait::until(WAIT_MAX, || !Path::new("/proc").join(pid.trim()).exists()).expect("the copy ends");
    let said = expect(backup(&cluster, COPY, &["--keep=3", ROOT]), 0, "");
    assert_eq!(names(&cluster.dir().join("away")).len(), 2, "{said:?}");

    // `expect` reads standard error to its end, so it also waits for `sleep`.
    let slow = backup(&cluster, HANG, &["--copy-timeout=500ms", "single"]);
    expect(slow, 6, "within --copy-timeout (500ms); copy it by hand");
    cluster.kv(&["backup", "verify", cluster.dir().join("single").to_str().unwrap()]);
}
