//! Waits for the states of a cluster. Each wait panics after a minute.

use super::{Cluster, SERVING_MAX};
use crate::{http, wait};
use flotilla_client::pb::Region;
use flotilla_client::{Client, Op};
use std::net::TcpStream;
use std::time::Duration;

/// The feature level of this build's programs. The latest release has the one before it.
const FEATURE_LEVEL: u64 = 7;

impl Cluster {
    /// Waits until a write into every region succeeds, and every store that was started listens.
    ///
    /// # Panics
    /// When that takes longer than a minute, or a process ended by itself.
    pub async fn wait_serving(&mut self) {
        let client = self.client().await.with_timeout(Duration::from_secs(2));
        let serving =
            async || self.unserved_region(&client).await.inspect_err(|_| self.assert_running());
        wait::until_async(SERVING_MAX, serving).await.expect("every region serves");
    }

    /// Waits until the store with this index says that it is ready.
    ///
    /// # Panics
    /// When that takes longer than a minute.
    pub async fn wait_ready(&self, index: u16) {
        let ready =
            async || matches!(http::get(&self.listen_address(index), "/readyz"), Ok((200, _)));
        wait::until_async(SERVING_MAX, ready).await.expect("the store is ready");
    }

    async fn unserved_region(&self, client: &Client) -> Result<(), String> {
        // The others may serve everything before it has opened its port.
        for index in self.store_indexes().filter(|index| self.process(*index).was_started()) {
            let address = self.listen_address(index);
            TcpStream::connect(&address).map_err(|e| format!("{address}: {e}"))?;
        }
        let routes = client.routes().await.map_err(|e| e.to_string())?;
        if routes.regions.len() < self.options.regions as usize {
            return Err(format!("{} of {} regions", routes.regions.len(), self.options.regions));
        }
        for region in &routes.regions {
            let key = probe_key(region);
            client.put(key, "").await.map_err(|e| format!("region {}: {e}", region.region))?;
        }
        Ok(())
    }

    /// Waits until the output of `kv status` is as `wanted`, and returns it.
    ///
    /// # Panics
    /// When that takes longer than a minute.
    pub async fn wait_status(&self, wanted: impl Fn(&str) -> bool) -> String {
        let status = async || {
            let status = self.status();
            if !status.is_empty() && wanted(&status) { Ok(status) } else { Err(status) }
        };
        wait::until_async(SERVING_MAX, status).await.expect("the wanted status")
    }

    /// Waits until a transaction succeeds, and every peer is ready, has the newest feature level, and
    /// votes in placement and in every region.
    ///
    /// # Panics
    /// When that takes longer than a minute, or the cluster refuses transactions.
    pub async fn wait_whole(&self) {
        let client = self.client().await;
        let write = async || {
            let written = client.txn(Op::put("probe", "")).await;
            written.inspect_err(|error| assert_ne!(error.kind(), "refused", "{error}"))
        };
        wait::until_async(SERVING_MAX, write).await.expect("a transaction");
        self.wait_voters().await;
        self.wait_feature_level().await;
    }

    pub(super) async fn wait_voters(&self) {
        let (client, count) = (self.client().await, self.peers.len());
        let is_whole = |region: &Region| {
            region.replicas.len() == count && region.replicas.iter().all(|it| it.role == "voter")
        };
        let all_vote = async || {
            let members = client.admin().placement_members().await.map_err(|e| e.to_string())?;
            let voters = members.iter().filter(|it| it.role == "voter" && it.state == "up");
            wait::require(voters.count() == count, format!("{members:?}"))?;
            let regions = client.routes().await.map_err(|e| e.to_string())?.regions;
            wait::require(
                !regions.is_empty() && regions.iter().all(is_whole),
                format!("{regions:?}"),
            )
        };
        wait::until_async(SERVING_MAX, all_vote).await.expect("every peer votes");
        for peer in &self.peers {
            self.wait_ready(*peer).await;
        }
    }

    /// A majority serves before the last store has created its replicas, or has applied a split.
    pub(super) async fn wait_first_replicas(&self, per_region: usize) {
        let replicas = |index: u16| self.status_page(index)["regions"].as_array().map(Vec::len);
        let wanted = per_region * self.options.regions as usize;
        let all_exist = async || {
            let found: usize = self.store_indexes().filter_map(replicas).sum();
            wait::require(found >= wanted, format!("{found} of {wanted} replicas"))
        };
        wait::until_async(SERVING_MAX, all_exist).await.expect("every store has its replicas");
    }

    /// Peers found a cluster at a lower feature level. It rises only while all of them run, and each
    /// learns of that from its next heartbeat. A separate placement begins at the level of its stores.
    pub(super) async fn wait_feature_level(&self) {
        let newest = FEATURE_LEVEL - u64::from(self.options.release.is_some());
        let level = |peer: u16| self.status_page(peer)["feature_level"].as_u64();
        let has_risen = async || self.peers.iter().all(|peer| level(*peer) >= Some(newest));
        wait::until_async(SERVING_MAX, has_risen).await.expect("every peer has the feature level");
    }

    /// The page `/status` of a store; null while there is none.
    fn status_page(&self, index: u16) -> serde_json::Value {
        let (_, page) = http::get(&self.listen_address(index), "/status").unwrap_or_default();
        serde_json::from_str(&page).unwrap_or_default()
    }

    /// The index of the running store that leads the region of `key`, as placement has last heard.
    ///
    /// # Panics
    /// When there is none for a minute.
    pub async fn leader_of(&self, key: &str) -> u16 {
        let client = self.client().await;
        let find = async || {
            let routes = client.routes_in(key.to_owned(), format!("{key}\0")).await.ok()?;
            let leader = routes.regions.first()?.leader_store;
            let store = routes.stores.iter().find(|store| store.store == leader)?;
            let index = self.store_indexes().find(|it| self.store_address(*it) == store.address);
            index.filter(|index| self.process(*index).was_started())
        };
        wait::until_async(SERVING_MAX, find).await.expect("a leader")
    }
}

/// Waits until the placement leader at `address` has received `count` more heartbeats, of all
/// stores together.
///
/// # Panics
/// When that takes longer than a minute.
pub async fn wait_heartbeats(address: &str, count: u64) {
    let received = || http::metric(address, "flotilla_placement_heartbeats_total");
    let before = wait::until_async(SERVING_MAX, async || received()).await.expect("the metric");
    let reached = async || received() >= Some(before + count as f64);
    wait::until_async(SERVING_MAX, reached).await.expect("heartbeats");
}

/// A key inside `region` that no workload uses.
fn probe_key(region: &Region) -> Vec<u8> {
    let mut key = region.start.to_vec();
    key.extend_from_slice(b"\0probe");
    key
}
