//! What the command finds out before it acts, and where the cluster continues.

use super::{WAIT_MAX, command_on, eventually, expect, lost, recover, wait_for_first_peer};
use crate::upgrade::old_programs;
use flotilla_harness::cluster::{Cluster, Options};
use flotilla_harness::wait;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        match path.is_dir() {
            true => all.extend(files(&path)),
            false => all.extend([(path.clone(), fs::read(path).unwrap())]),
        }
    }
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn dry_runs_and_refusals_change_no_file() {
    let mut cluster = Cluster::start(Options { regions: 2, ..Options::default() }).await;
    let [_, second, third] = [0, 1, 2].map(|index| cluster.store_address(index));
    eventually(&cluster, &format!("backup {}", cluster.dir().join("backup").display()));
    wait_for_first_peer(&cluster);
    let both = format!("--lost-stores={second},{third}");
    recover(&cluster, &["--dry-run", &both], 0, "nothing to recover");
    (1..3).for_each(|index| cluster.kill_store(index));
    let check_plan = |cluster: &Cluster| {
        let plan = expect(command_on(cluster, 0, &["--dry-run"]), 0, "newest copy of 2 of");
        for text in [
            "old: it has not heard",
            "The last backup that",
            "Placement continues",
            "recover with: --lost-stores ",
        ] {
            assert!(plan.contains(text) && !plan.contains("No replica"), "{plan}");
        }
    };
    check_plan(&cluster);
    fs::remove_dir_all(cluster.store_dir(1)).unwrap();
    expect(command_on(&cluster, 1, &["--yes"]), 1, &cluster.store_address(0));

    cluster.store(0).terminate();
    let before = files(&cluster.store_dir(0));
    check_plan(&cluster);
    // The third store may only be rebooting.
    recover(&cluster, &["--yes"], 1, "is not in --lost-stores");
    for flag in ["--yes", "--dry-run"] {
        recover(&cluster, &[flag, "--lost-stores", &second], 1, &third);
    }
    recover(&cluster, &["--yes", "--lost-stores=99"], 1, "no survivor knows store 99");
    recover(&cluster, &["--yes", "--lost-stores=two"], 2, "the ids or the addresses");
    recover(&cluster, &["--dry-run", "--only-named", &both], 0, "dry run");
    let mut after = files(&cluster.store_dir(0));
    assert_eq!(Vec::from_iter(after.keys()), Vec::from_iter(before.keys()));
    after.retain(|path, content| before[path] != *content);
    assert!(after.is_empty(), "{:?}", after.keys());

    // The lookup of an address without a port fails on this machine, and asks no resolver.
    let peers = cluster.store_dir(0).join("peers");
    fs::write(&peers, fs::read_to_string(&peers).unwrap().replace(&third, "127.0.0.1")).unwrap();
    recover(&cluster, &["--yes", "--lost-stores", &second], 1, "this machine cannot resolve");
    recover(&cluster, &["--dry-run", &both], 0, "counts as lost: this machine cannot resolve");
}

/// Of five peers, the stopped first one is stale. The running second one has a later key and key group.
async fn two_survivors(release: Option<&'static Path>) -> Cluster {
    let options = Options { stores: 5, peers_max: 5, regions: 2, release, ..Options::default() };
    let mut cluster = Cluster::start(options).await;
    wait_for_first_peer(&cluster);
    [0, 4].into_iter().for_each(|peer| cluster.kill_store(peer));
    eventually(&cluster, "put late 1");
    eventually(&cluster, "key-groups add late/");
    [2, 3].into_iter().for_each(|peer| cluster.kill_store(peer));
    cluster
}

fn assert_late_changes_survive(cluster: &mut Cluster) {
    assert_eq!(eventually(cluster, "get late"), "1\n");
    assert!(eventually(cluster, "key-groups").contains("late/"));
    eventually(cluster, "put later 2");
    cluster.assert_running();
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_runs_on_a_stale_peer_keep_the_newest_placement_long() {
    let mut cluster = two_survivors(None).await;
    // The list wrongly names the other survivor too.
    let named = lost(&cluster, 1..5);
    let flags = ["--yes", &named];
    let path = cluster.dir().join("recovery.log");
    for step in ["placement continues at", "continues on store"] {
        let (mut command, log) =
            (command_on(&cluster, 0, &flags), fs::File::create(&path).unwrap());
        let mut run = command.stderr(log.try_clone().unwrap()).stdout(log).spawn().unwrap();
        let reached = wait::until(WAIT_MAX, || {
            let printed = fs::read_to_string(&path).unwrap();
            wait::require(printed.contains(step), printed)
        });
        run.kill().unwrap();
        run.wait().unwrap();
        reached.expect(step);
    }
    // A late kill leaves nothing to recover.
    recover(&cluster, &flags, 0, "recover");
    cluster.start_store(0);
    assert_late_changes_survive(&mut cluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn survivors_of_0_5_are_recovered_and_still_start_with_0_5_long() {
    let Some(programs) = old_programs("0.5") else { return };
    let mut cluster = two_survivors(Some(&*programs.leak())).await;
    recover(&cluster, &["--yes", &lost(&cluster, 2..5)], 0, "recovered");
    cluster.start_store(0);
    assert_late_changes_survive(&mut cluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_without_a_replica_or_a_member_recovers_the_others_long() {
    let mut cluster = Cluster::start(Options { regions: 1, ..Options::default() }).await;
    for line in ["schedulers off replicas", "put late 1", "key-groups add late/"] {
        eventually(&cluster, line);
    }
    let further = cluster.add_store();
    wait_for_first_peer(&cluster);
    super::wait_caught_up(&cluster, further);
    (1..=further).for_each(|index| cluster.kill_store(index));
    let named = lost(&cluster, 1..further);
    let printed = expect(command_on(&cluster, further, &["--yes", &named]), 0, "recovered");
    assert!(printed.contains("0 of 0 regions of this store"), "{printed}");
    cluster.start_store(further);
    assert_late_changes_survive(&mut cluster);
}
