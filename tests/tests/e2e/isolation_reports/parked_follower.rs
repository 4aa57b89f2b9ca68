//! A region is parked on one of three stores. The other two continue to commit and apply.

use super::stage::{BRIEF, PARKING, RECORDS, SLOW, Stage, WAIT_MAX, key, until};
use crate::api::ensure_merged;
use flotilla_client::pb::request::Consistency;
use flotilla_client::watch::{Keys, Watcher};
use std::collections::BTreeMap;
use tokio::time::timeout;

async fn start_parked() -> Stage {
    let stage = Stage::start(3).await;
    stage.park().await.await.unwrap();
    stage
}

/// <https://github.com/etcd-io/etcd/issues/13766>: a member stores its applied index before the
/// data of that entry. After a kill, it skips the entry and differs from the other members.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_is_killed_while_parked_applies_each_entry_once() {
    let mut stage = start_parked().await;
    stage.append(0..RECORDS).await;
    stage.assert_warm_region_serves().await;
    stage.cluster.kill_store(SLOW);
    stage.disk.release_table_reads();

    // The second kill comes during the replay, or soon after it.
    stage.cluster.start_store(SLOW);
    stage.append(0..RECORDS).await;
    stage.cluster.wait_ready(SLOW).await;
    stage.cluster.kill_store(SLOW);
    stage.restart().await;
    stage.assert_appends(|_| Some(2)).await;
    stage.finish(3).await;
}

/// <https://github.com/tikv/tikv/pull/9239>: after a transfer to a replica that lags, a read
/// returns a value that an acknowledged write has replaced.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_read_overtakes_a_parked_apply_around_a_leader_transfer() {
    let stage = Stage::start(3).await;
    let (region, slow) = (stage.region_of("a").await.region, stage.store_id(SLOW).await);
    let read = async |consistency| {
        let record = stage.read_at_slow_store("a", consistency).await?;
        assert_eq!(record.value, "new", "{consistency:?}");
        Some(())
    };
    // The old value stays in the cache, so a wrong read would not wait for the disk.
    stage.client.put("a", "old").await.unwrap();
    stage.park().await.await.unwrap();
    stage.client.put("a", "new").await.unwrap();

    let hasty = stage.client.with_timeout(BRIEF);
    let transfer = async { timeout(BRIEF, hasty.scheduling().transfer_leader(region, slow)).await };
    let (_, early) = tokio::join!(transfer, read(Consistency::Follower));
    let late = tokio::join!(read(Consistency::default()), read(Consistency::Follower));
    assert_eq!((early, late), (None, (None, None)));
    assert_eq!(stage.client.get("a").await.unwrap().value.unwrap(), "new");

    stage.disk.release_table_reads();
    until("a follower read", async || read(Consistency::Follower).await).await;
    let leads = async || {
        stage.client.scheduling().transfer_leader(region, slow).await.ok()?;
        read(Consistency::default()).await
    };
    until("a read at the new leader", leads).await;
    stage.finish(3).await;
}

/// <https://github.com/tikv/tikv/issues/13160>: a busy store drops the result of one split, and
/// applies the next split. It then lacks one region, and creates others that overlap.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_creates_every_region_of_the_splits_behind_a_parked_apply() {
    let stage = start_parked().await;
    // The second split divides a region that the slow store has not created yet.
    for number in [32, 48, 16] {
        stage.split(&key(number)).await;
        stage.append(0..RECORDS).await;
    }
    stage.disk.release_table_reads();
    until("five replicas", async || stage.metric("flotilla_raft_replicas") == Some(5)).await;
    stage.assert_appends(|_| Some(3)).await;
    stage.finish(3).await;
}

/// <https://github.com/tikv/tikv/pull/7444>: an apply resumes and yields again, and nothing wakes it
/// a second time. A chain of merges then waits forever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_chain_of_merges_completes_after_a_parked_apply() {
    let stage = Stage::start(3).await;
    // The parked region is the target of the first merge, and the source of the second.
    let middle = stage.split(&key(PARKING - 10)).await;
    let right = stage.split(&key(PARKING + 10)).await;
    until("four replicas", async || stage.metric("flotilla_raft_replicas") == Some(4)).await;
    stage.park().await.await.unwrap();

    let merges = async {
        for region in [right, middle] {
            until("a merge", async || ensure_merged(&stage.client, region).await).await;
        }
    };
    tokio::join!(merges, stage.append(0..RECORDS), async {
        stage.assert_warm_region_serves().await;
        tokio::time::sleep(BRIEF).await;
        stage.disk.release_table_reads();
    });
    until("two replicas", async || stage.metric("flotilla_raft_replicas") == Some(2)).await;
    stage.assert_appends(|_| Some(1)).await;
    stage.finish(3).await;
}

/// <https://github.com/tikv/tikv/pull/6692>: a replica applies its own removal after a yield, and
/// is not destroyed. Here the region also returns to that store, with fewer records.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_is_removed_while_parked_is_destroyed() {
    let mut stage = Stage::start(3).await;
    // Otherwise placement would move replicas to the new store by itself.
    stage.client.scheduling().switch("replicas", false).await.unwrap();
    let spare = stage.cluster.add_store();
    let (slow, spare) = (stage.store_id(SLOW).await, stage.store_id(spare).await);
    let move_replica = async |from, to| {
        let moved = async || {
            let region = stage.region_of("a").await;
            let has = |store| region.replicas.iter().any(|replica| replica.store == store);
            if has(to) && !has(from) {
                return Ok(());
            }
            stage.client.scheduling().move_replica(region.region, from, to).await
        };
        until("a move", moved).await;
    };
    stage.park().await.await.unwrap();
    stage.append(0..RECORDS).await;
    move_replica(slow, spare).await;
    stage.client.delete_range(key(32), key(RECORDS)).await.unwrap();

    stage.disk.release_table_reads();
    until("one replica", async || stage.metric("flotilla_raft_replicas") == Some(1)).await;
    move_replica(spare, slow).await;
    stage.assert_appends(|number| (number < 32).then_some(1)).await;
    stage.finish(3).await;
}

/// Checks that the watcher receives the versions from 2 to `last` of each record, in order.
async fn expect_versions(watcher: &mut Watcher, last: u64) {
    let wanted = BTreeMap::from_iter((0..RECORDS).map(|it| (key(it).into_bytes(), last)));
    let mut seen = BTreeMap::from_iter(wanted.keys().map(|key| (key.clone(), 1)));
    while seen != wanted {
        let changes = timeout(WAIT_MAX, watcher.next()).await.expect("more changes").unwrap();
        for event in changes.events {
            let version = seen.get_mut(&event.key[..]).expect("a key that was written");
            *version += 1;
            assert_eq!(event.version, *version, "{:?}", event.key);
        }
    }
}

/// <https://github.com/pingcap/tiflow/issues/303>: a change feed reconnects after a split, and
/// subscribes to only one part of its range.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watchers_receive_each_change_once_across_splits_behind_a_parked_apply() {
    let mut stage = start_parked().await;
    let mut live = stage.client.watch(Keys::prefix("cold/")).await.unwrap();
    let token = live.token().to_string();
    for number in [32, 48] {
        stage.append(0..RECORDS).await;
        stage.split(&key(number)).await;
    }
    stage.append(0..RECORDS).await;
    expect_versions(&mut live, 4).await;

    stage.disk.release_table_reads();
    until("four replicas", async || stage.metric("flotilla_raft_replicas") == Some(4)).await;
    let other = stage.cluster.leader_of(&key(0)).await.max(SLOW + 1);
    stage.cluster.kill_store(other);
    let mut resumed = stage.client.watch_from(token.parse().unwrap()).await.unwrap();
    expect_versions(&mut resumed, 4).await;
}
