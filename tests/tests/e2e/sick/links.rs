//! Some connections to a store carry nothing, while the store runs.

use super::WAIT_MAX;
use crate::unnoticed::{connect, puts_go_on, start};
use flotilla_client::Rpc;
use flotilla_client::watch::{Keys, WatchError};
use flotilla_harness::cluster::{Cluster, Deployment, Options};
use flotilla_harness::playground::{http_get, kv};
use flotilla_harness::wait::until_async;
use tokio::task::block_in_place;
use tokio::time::timeout;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn administrative_calls_and_backups_go_around_a_cut() {
    let cluster = start(Deployment::Peers).await;
    let client = connect(&cluster, Rpc::Stream).await;
    client.put("k", "v").await.unwrap();
    let group = client.routes().await.unwrap().regions[0].group;
    cluster.cut_this_process(cluster.leader_of("k").await);

    let all_answer = async || {
        let stores = client.admin().describe(group).await.unwrap();
        stores.iter().filter(|it| it.replicas.as_ref().is_ok_and(|it| it.len() == 1)).count() == 3
    };
    until_async(WAIT_MAX, all_answer).await.unwrap();
    let snapshot = async || client.admin().snapshot(group, None).await.is_ok();
    until_async(WAIT_MAX, snapshot).await.unwrap();
    let backup = async || client.capture_moment().await.ok()?.page("k").await.ok();
    assert_eq!(until_async(WAIT_MAX, backup).await.unwrap().records.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn puts_are_applied_once_when_a_firewall_forgets_their_connections() {
    puts_go_on(Deployment::Peers, |it, at| it.cut_open_connections(at), |it, _| it.heal()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_and_metrics_name_a_broken_link() {
    let cluster = start(Deployment::Separate).await;
    let stores = cluster.client().await.routes().await.unwrap().stores;
    let id = |at| stores.iter().find(|it| it.address == cluster.store_address(at)).unwrap().store;
    cluster.cut(0, 1);
    let words = format!("store {} has no connection to store {}", id(0), id(1));
    cluster.wait_status(|status| status.contains(&words)).await;
    let series = format!("store_broken_links{{store=\"{}\",to=\"{}\"}} 1", id(0), id(1));
    let is_listed = async || http_get(&cluster.placement_address(), "/metrics").1.contains(&series);
    until_async(WAIT_MAX, is_listed).await.unwrap();
    cluster.heal();
    cluster.wait_status(|status| !status.contains(&words)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_at_a_peer_goes_around_its_broken_link_to_placements_leader() {
    let cluster = start(Deployment::Peers).await;
    let members = cluster.client().await.admin().placement_members().await.unwrap();
    let leads =
        |at: &u16| members.iter().any(|it| it.leader && it.address == cluster.member_address(*at));
    let leader = cluster.store_indexes().find(leads).unwrap();
    let door = (leader + 1) % 3;
    cluster.cut(door, leader);
    cluster.cut(leader, door);
    // Only placement knows of broken links. A store's cached view has no such warning.
    let is_named = async || {
        let run = block_in_place(|| kv(&cluster.store_address(door), &["status"]));
        run.out.contains("has no connection to store")
    };
    until_async(WAIT_MAX, is_named).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watcher_stops_waiting_for_a_dead_replica_long() {
    let mut cluster = Cluster::start(Options { regions: 1, ..Options::default() }).await;
    let client = cluster.client().await;
    let follower = (cluster.leader_of("k").await + 1) % 3;
    cluster.kill_store(follower);
    // No replica has this revision, but one of them cannot say so.
    let ahead = async || client.watch_after(Keys::key("k"), 1 << 60).await.ok();
    let mut watcher = until_async(WAIT_MAX, ahead).await.unwrap();
    let end = async { while let WatchError::Failed(_) = watcher.next().await.unwrap_err() {} };
    timeout(WAIT_MAX, end).await.expect("the changes count as compacted");
}
