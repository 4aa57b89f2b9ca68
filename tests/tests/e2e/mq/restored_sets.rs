//! After a restore or a forced recovery, a broker set continues with its true master, which may have changed.

use super::harness::{Gate, PATIENCE, eventually};
use super::mock_broker::{ask, ok};
use super::mock_replica::{APPLY_ID, GET_REPLICA_INFO, Replica, recorded};
use crate::recover_cluster::{lost, recover, wait_for_first_peer};
use flotilla_client::mq::election::{Broker, Member, MemberOptions, Role};
use flotilla_harness::cluster::{Cluster, Options};
use flotilla_harness::playground::kv;
use flotilla_harness::process::{command, run_within};
use flotilla_harness::{http, wait};
use std::sync::Arc;
use std::time::Duration;

/// A broker that uses the Rust client. It has the offset of its log's end.
struct OwnBroker(u64);

impl Broker for OwnBroker {
    fn log_end(&self) -> (u64, u64) {
        (1, self.0)
    }

    async fn take_role(&self, _: Role) {}
}

async fn join(gate: &Gate, check_code: &str, offset: u64) -> Member {
    let mut options = MemberOptions::new("own", "own", check_code, check_code);
    (options.timeout, options.lease) = (Duration::from_secs(1), Duration::from_millis(1_500));
    Member::join(vec![gate.mq.clone()], options, Arc::new(OwnBroker(offset))).await.unwrap()
}

/// Repeats a `kv` command until it succeeds and its output has `part`.
fn insist(cluster: &Cluster, line: &str, part: &str) {
    let words: Vec<&str> = ["--timeout=30s"].into_iter().chain(line.split(' ')).collect();
    let attempt = || {
        let said = kv(&cluster.placement_address(), &words);
        wait::require(said.code == 0 && said.out.contains(part), format!("{said:?}"))
    };
    tokio::task::block_in_place(|| wait::until(PATIENCE, attempt)).expect(line);
}

/// A set in epoch 1. Member 1 is its master, and member 2 is in sync.
async fn create(gate: &Gate, name: &str) -> [Replica; 2] {
    let mut replicas = [1, 2].map(|id| Replica::new(name, id, (0, 0)));
    for (replica, route_id) in replicas.iter_mut().zip([0, 2]) {
        let apply = replica.request(APPLY_ID).with("appliedBrokerId", replica.id);
        ok(gate, apply.with("registerCheckCode", &replica.broker.address)).await;
        assert_eq!(eventually("a master", async || replica.start(gate).await).await, 1);
        replica.log = (1, 100);
        replica.enter_routes(gate, route_id).await;
    }
    replicas[0].add_to_in_sync(gate, &replicas[1]).await;
    replicas
}

/// What running brokers do. Returns the master that the gate names.
async fn poll(gate: &Gate, replicas: &[Replica]) -> Option<u64> {
    for replica in replicas {
        replica.beat(gate).await;
    }
    ask(gate, replicas[0].request(GET_REPLICA_INFO)).await.optional("masterBrokerId").unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_broker_set_continues_with_its_true_master() {
    continues_with_its_true_master("backup", "restore").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_loaded_broker_set_continues_with_its_true_master() {
    continues_with_its_true_master("dump --file", "load").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_set_in_a_restored_directory_continues_with_its_true_master_long() {
    let mut cluster = Cluster::start(Options { stores: 1, regions: 1, ..Options::default() }).await;
    let gate = Gate::start(&cluster, &[]).await;
    let (changed, same) = (create(&gate, "changed").await, create(&gate, "same").await);
    insist(&cluster, "mq set policy changed --acknowledge any-slave", "");
    let has_level = async || {
        let (_, page) = http::get(&cluster.store_address(0), "/status").ok()?;
        let status: serde_json::Value = serde_json::from_str(&page).ok()?;
        (status["feature_level"].as_u64()? >= 5).then_some(())
    };
    eventually("feature level 5", has_level).await;
    drop(gate);

    cluster.kill_store(0);
    let mut trust = command("kvserver");
    trust.args(["trust", "--restored", "--dir"]).arg(cluster.store_dir(0));
    assert!(run_within(trust, PATIENCE).status.success());
    cluster.start_store(0);
    cluster.wait_serving().await;
    let gate = Gate::start(&cluster, &[]).await;
    a_newer_master_keeps_its_role(&gate, changed).await;
    restarted_brokers_need_no_administrator(&gate, same).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_set_continues_with_its_true_master_after_a_forced_recovery_long() {
    let mut cluster = Cluster::start(Options { regions: 1, ..Options::default() }).await;
    let gate = Gate::start(&cluster, &[]).await;
    let (changed, same) = (create(&gate, "changed").await, create(&gate, "same").await);
    insist(&cluster, "mq set policy changed --acknowledge any-slave", "");
    drop(gate);
    wait_for_first_peer(&cluster);

    cluster.kill_stores();
    recover(
        &cluster,
        &["--yes", &lost(&cluster, 1..3)],
        0,
        "Each sequence in a recovered region skips",
    );
    cluster.start_store(0);
    insist(&cluster, "put serves 1", "");
    let gate = Gate::start(&cluster, &[]).await;
    a_newer_master_keeps_its_role(&gate, changed).await;
    restarted_brokers_need_no_administrator(&gate, same).await;
}

async fn continues_with_its_true_master(save: &str, restore: &str) {
    let (dir, options) =
        (tempfile::tempdir().unwrap(), Options { stores: 1, regions: 1, ..Options::default() });
    let backup = dir.path().join("backup").display().to_string();
    let old = Cluster::start(options).await;
    let gate = Gate::start(&old, &[]).await;
    let changed = create(&gate, "changed").await;
    let (same, lost) = (create(&gate, "same").await, create(&gate, "lost").await);
    let first = join(&gate, "a", 5).await;
    eventually("a master", async || first.master_epoch()).await;
    let second = join(&gate, "b", 5).await;
    insist(&old, "mq set policy changed --acknowledge any-slave", "");
    insist(&old, &format!("{save} {backup}"), "");
    drop((first, second, gate, old));

    let new = Cluster::start(options).await;
    // The harness has written a record.
    let client = new.client().await.with_timeout(PATIENCE);
    let records = client.scan("", "", 100).await.unwrap();
    client.delete_list(records.into_iter().map(|record| record.key)).await.unwrap();
    insist(&new, &format!("{restore} {backup}"), "");
    let gate = Gate::start(&new, &[]).await;
    a_newer_master_keeps_its_role(&gate, changed).await;
    restarted_brokers_need_no_administrator(&gate, same).await;
    an_administrator_decides_if_a_member_is_lost(&new, &gate, lost).await;
    own_brokers_wait_for_the_longest_log(&new, &gate).await;
}

async fn a_newer_master_keeps_its_role(gate: &Gate, mut replicas: [Replica; 2]) {
    assert_eq!(replicas[0].start(gate).await, None, "the backup's master lacks messages");
    // Member 2 is the master of epoch 2. Its slave has sent the newer report.
    (replicas[0].log, replicas[1].log) = ((2, 510), (2, 500));
    let waits_for_the_routes = async || {
        assert_eq!(poll(gate, &replicas).await, None, "the restored routes are no evidence");
        let why = recorded(gate, "changed").await.takeover.unwrap_or_default().waiting_for;
        wait::require(why.contains("the master of epoch 2"), why)
    };
    wait::until_async(PATIENCE, waits_for_the_routes).await.unwrap();

    replicas[1].enter_routes(gate, 0).await;
    assert_eq!(eventually("a master", async || poll(gate, &replicas).await).await, 2);
    let set = recorded(gate, "changed").await;
    assert!(set.epoch == 3 && set.in_sync == [2] && set.in_sync_epoch > 1_000_000, "{set:?}");
    assert_eq!(set.policy.unwrap().acknowledge(), "any-slave");
    let joined_later = Replica::new("changed", 3, (2, 400));
    assert_eq!(joined_later.start(gate).await, Some(2));
}

async fn restarted_brokers_need_no_administrator(gate: &Gate, [master, slave]: [Replica; 2]) {
    assert_eq!(slave.start(gate).await, None, "the master may have more messages");
    assert_eq!(eventually("a master", async || master.start(gate).await).await, 1);
}

async fn an_administrator_decides_if_a_member_is_lost(
    cluster: &Cluster,
    gate: &Gate,
    [_, mut survivor]: [Replica; 2],
) {
    survivor.log = (2, 500);
    survivor.enter_routes(gate, 0).await;
    assert_eq!(survivor.bid(gate).await, None, "the other member may have a newer epoch");
    insist(cluster, "status", "name the last master: `kv mq set elect lost ID`");
    insist(cluster, "mq set elect lost 2", "");
    let set = recorded(gate, "lost").await;
    assert!(set.master == 2 && set.epoch == 3 && set.in_sync_epoch > 1_000_000, "{set:?}");
}

async fn own_brokers_wait_for_the_longest_log(cluster: &Cluster, gate: &Gate) {
    let behind = join(gate, "a", 5).await;
    let is_suspected = async || {
        let set = recorded(gate, "own").await;
        set.observers.iter().any(|observer| observer.misses.contains(&2)).then_some(())
    };
    eventually("the gate suspects the absent member", is_suspected).await;
    insist(cluster, "status", "remove the lost members: `kv mq set remove own ID`");
    assert_eq!(recorded(gate, "own").await.master, 0);

    let ahead = join(gate, "b", 9).await;
    let epoch = eventually("the longest log wins", async || ahead.master_epoch()).await;
    assert!(epoch > 1_000_000, "the old cluster may have used epoch {epoch}");
    assert_eq!(behind.master_epoch(), None);
}
