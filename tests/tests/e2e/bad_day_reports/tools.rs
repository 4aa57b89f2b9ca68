//! `kv restore`, the copy command of `kv backup`, and `kv init`.

use crate::recover_cluster::{WAIT_MAX, expect};
use flotilla_harness::child::ChildProcess;
use flotilla_harness::playground::Playground;
use flotilla_harness::process::{command, free_ports, run_within};
use flotilla_harness::wait;
use std::fs;
use std::path::Path;
use std::process::Command;

fn command_in(dir: &Path, program: &str, line: &str) -> Command {
    let mut command = command(program);
    command.current_dir(dir).args(line.split(' '));
    command
}

struct Site {
    cluster: Playground,
    dir: tempfile::TempDir,
}

impl Site {
    fn kv(&self, line: &str) -> Command {
        let line = format!("--placement {} --timeout 30s {line}", self.cluster.placement());
        command_in(self.dir.path(), "kv", &line)
    }

    #[track_caller]
    fn expect(&self, line: &str, code: i32, text: &str) {
        expect(self.kv(line), code, text);
    }
}

#[test]
fn restores_and_copies_report_what_has_happened() {
    let dir = tempfile::tempdir().unwrap();
    let flags = ["--oxia", "--oxia-shards=1", "--regions=1", "--stores=1"];
    let site = Site { cluster: Playground::start(&dir.path().join("cluster"), &flags), dir };
    for line in [
        "mq topic put orders --queues 4",
        "mq offset commit bill orders 0=120",
        "mq offset commit billing orders 0=7",
        "oxia put /ledger kept",
        "backup b",
    ] {
        wait::until(WAIT_MAX, || run_within(site.kv(line), WAIT_MAX).status.success()).expect(line);
    }
    a_wrong_queue_cluster_is_named(&site);
    one_backup_undoes_two_deletes(&site);
    a_recreated_topic_keeps_its_configuration(&site);
    a_truncated_backup_replaces_no_namespace(&site);
    a_failure_inside_a_pipeline_is_no_copy(&site);
}

fn a_wrong_queue_cluster_is_named(site: &Site) {
    let error = "group bill has no such offsets in the queue cluster prod: check the names";
    for command in ["list bill", "lag bill", "reset bill --to 0", "clone bill copy"] {
        site.expect(&format!("mq offset {command} --cluster prod"), 1, error);
    }
}

/// <https://github.com/itadventurer/kafka-backup/issues/23>
fn one_backup_undoes_two_deletes(site: &Site) {
    for _ in 0..2 {
        site.expect("mq offset delete --prefix bill", 0, "");
        site.expect("restore b --group bill", 0, "none → 120");
        site.expect("mq offset list bill", 0, "120");
        site.expect("mq offset list billing", 1, "no such offsets in the queue cluster default");
    }
}

/// <https://github.com/streamnative/kop/issues/530>
fn a_recreated_topic_keeps_its_configuration(site: &Site) {
    site.expect("mq topic delete orders", 0, "");
    site.expect("mq topic put orders --queues 2", 0, "");
    site.expect("mq offset report orders 0=5", 0, "");
    site.expect("restore b --topic orders", 0, "may skip messages");
    site.expect("mq topic get orders --json", 0, r#""read_queues":2"#);
}

/// <https://github.com/YahooArchive/bookkeeper/pull/17>: bookies delete what a listing lacks.
fn a_truncated_backup_replaces_no_namespace(site: &Site) {
    site.expect("delete --prefix /oxia/", 0, "");
    site.expect("restore b --namespace default", 0, "restored 1 ");
    let file = site.dir.path().join("b/records-000001.gz");
    let bytes = fs::read(&file).unwrap();
    fs::write(&file, &bytes[..bytes.len() - 5]).unwrap();
    site.expect("restore b --namespace default --replace", 2, "truncated");
    site.expect("oxia get /ledger", 0, "kept");
}

/// <https://github.com/Netflix/Priam/pull/679>
fn a_failure_inside_a_pipeline_is_no_copy(site: &Site) {
    let mut backup = site.kv("backup piped --copy-command");
    backup.arg("false | cat");
    expect(backup, 6, "not copied");
}

/// <https://github.com/sassoftware/viya4-iac-k8s/issues/194>
#[test]
fn a_killed_creation_with_capitals_in_the_host_ends_with_roles_on() {
    let dir = tempfile::tempdir().unwrap();
    let kv = |line: &str| command_in(dir.path(), "kv", line);
    expect(kv("init c --hosts a.test,b.test,A.test."), 2, "twice");
    expect(kv(&format!("init c --in-place --hosts LocalHost --port {}", free_ports(2))), 0, "");
    let mut run = command_in(dir.path(), "kvserver", "run --config c/nodes/LocalHost/store.toml");
    let mut store = ChildProcess::spawn("the store", &mut run).unwrap();
    let mut creation = ChildProcess::spawn("kv", &mut kv("init c --create")).unwrap();
    wait::until(WAIT_MAX, || dir.path().join("c/cluster-id").exists()).expect("the cluster's id");
    creation.kill();
    store.kill();
    let _store = ChildProcess::spawn("the store", &mut run).unwrap();
    let printed = expect(kv("init c --create"), 0, "exists already");
    assert!(!printed.contains("roles are not on"), "{printed}");
}

/// <https://github.com/tikv/tikv/issues/15290>
#[test]
fn a_recovery_creates_nothing_in_a_wrong_directory() {
    let (dir, own) = (tempfile::tempdir().unwrap(), format!("127.0.0.1:{}", free_ports(2)));
    for wrong in [".", "typo"] {
        let line = format!("recover-cluster --yes --dir {wrong} --addr {own} --peers {own}");
        expect(command_in(dir.path(), "kvserver", &line), 1, "check --dir");
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}
