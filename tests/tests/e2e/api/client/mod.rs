//! The Rust client against real processes, and the faults that all of its tests use.

mod exactly_once;
mod model;
mod recipes;
mod sessions;

#[cfg(feature = "system")]
mod forwarding;
#[cfg(feature = "system")]
mod lifetimes;
#[cfg(feature = "system")]
mod lock_order;
#[cfg(feature = "system")]
mod one_address;
#[cfg(feature = "system")]
mod outages;
#[cfg(feature = "system")]
mod ranges;
#[cfg(feature = "system")]
mod relays;

use flotilla_client::pb::error::Kind;
use flotilla_client::pb::kv_client::KvClient;
use flotilla_client::pb::{Region, Request};
use flotilla_client::{Client, Keep, KeyRange, Op, Txn};
use flotilla_harness::cluster::{Cluster, Options};
use flotilla_harness::wait;
use std::fmt::Debug;
use std::time::Duration;

/// Longer than anything takes on a loaded machine.
const PATIENCE: Duration = Duration::from_secs(60);
const SECOND: Duration = Duration::from_secs(1);

/// A cluster that takes transactions, and whose regions change only when a test says so.
struct Stage {
    cluster: Cluster,
    client: Client,
}

impl Stage {
    async fn start(options: Options) -> Stage {
        let cluster = Cluster::start(options).await;
        let client = Client::builder().timeout(PATIENCE);
        let client = client.connect(&[cluster.placement_address()]).await.unwrap();
        for scheduler in
            ["leaders", "replicas", "hot-regions", "load-split", "merge", "slow-stores"]
        {
            client.scheduling().switch(scheduler, false).await.unwrap();
        }
        wait_for_transactions(&client).await;
        client.delete_all(Keep::nothing()).await.unwrap();
        Stage { cluster, client }
    }

    async fn with_one_region() -> Stage {
        Stage::start(Options { regions: 1, ..Options::default() }).await
    }

    /// The region of `key`, and the index of the store that leads it.
    async fn locate(&self, key: &'static str) -> (Region, u16) {
        let KeyRange { start, end } = KeyRange::key(key);
        let find = async || {
            let routes = self.client.routes_in(start.clone(), end.clone()).await.ok()?;
            let region = routes.regions.first()?.clone();
            let leader = routes.stores.iter().find(|store| store.store == region.leader_store)?;
            let is_leader = |index: &u16| self.cluster.store_address(*index) == leader.address;
            Some((region, self.cluster.store_indexes().find(is_leader)?))
        };
        insist(async || find().await.ok_or("no leader")).await
    }

    async fn split(&self, key: &'static str) {
        insist(async || self.client.scheduling().split_at([key]).await).await;
    }

    /// Merges the region of `key` into its left neighbour.
    async fn merge(&self, key: &'static str) {
        let region = self.locate(key).await.0.region;
        insist(async || self.client.scheduling().merge(region).await).await;
    }

    async fn transfer_leader(&self, key: &'static str) {
        insist(async || {
            let region = self.locate(key).await.0;
            let to = region.replicas.iter().find(|replica| replica.store != region.leader_store);
            self.client.scheduling().transfer_leader(region.region, to.unwrap().store).await
        })
        .await;
    }

    /// kill -9, and a new start.
    async fn restart_leader(&mut self, key: &'static str) {
        let leader = self.locate(key).await.1;
        self.cluster.kill_store(leader);
        self.cluster.start_store(leader);
        self.cluster.wait_ready(leader).await;
    }
}

/// Each store hears of the feature level by itself, and any may lead later.
async fn wait_for_transactions(client: &Client) {
    let routes = client.routes().await.unwrap();
    for store in &routes.stores {
        let is_here = |region: &&Region| region.replicas.iter().any(|r| r.store == store.store);
        let Region { region, epoch, .. } = *routes.regions.iter().find(is_here).unwrap();
        let txns = vec![Txn::from(Op::delete("a")).into()];
        let request = Request { region, epoch, txns, ..Request::default() };
        until("the feature level rises", async || {
            let mut kv = KvClient::connect(format!("http://{}", store.address)).await.unwrap();
            let error = kv.call(request.clone()).await.map(|response| response.into_inner().error);
            error.is_ok_and(|error| error.is_none_or(|error| error.kind() == Kind::NotLeader))
        })
        .await;
    }
}

/// Tries until it succeeds.
async fn insist<T, E: Debug>(attempt: impl AsyncFn() -> Result<T, E>) -> T {
    let attempt = async || attempt().await.map_err(|error| format!("{error:?}"));
    wait::until_async(PATIENCE, attempt).await.unwrap()
}

async fn until(what: &str, holds: impl AsyncFn() -> bool) {
    insist(async || holds().await.then_some(()).ok_or(what)).await;
}

async fn soon<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(PATIENCE, future).await.expect("it ends in time")
}
