//! Three stores and one placement member. The puts go through the Rust client, with its retries.

use super::{System, Victim, WAIT_MAX};
use bytes::Bytes;
use flotilla_benches::leaders::Leaders;
use flotilla_benches::playground::{Options, Playground};
use flotilla_benches::processes::Server;
use flotilla_benches::regions::key_in;
use flotilla_benches::stores::Stores;
use flotilla_benches::{Error, status};
use flotilla_client::Client;
use flotilla_harness::wait;
use futures::future::BoxFuture;
use rustix::process::Signal;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::PathBuf;

pub(super) struct Flotilla {
    stores: Stores,
    client: Client,
    /// One key of each region.
    keys: BTreeMap<u64, Bytes>,
    killed: Vec<Server>,
}

impl Flotilla {
    pub(super) async fn start(regions: usize, programs: Option<PathBuf>) -> Result<Self, Error> {
        // No leadership may move between the choice of a store and its failure.
        let schedulers_off = &["split", "load-split", "leaders", "hot-regions"];
        let options = Options { regions, programs, schedulers_off, ..Options::default() };
        let stores = Stores::new(Playground::start(&options).await?);
        let client = Client::connect(&[stores.playground.placement()]).await?;
        let routes = client.routes().await?;
        let keys = routes.regions.iter().map(|region| (region.region, key_in(region, 0))).collect();
        Ok(Flotilla { stores, client, keys, killed: Vec::new() })
    }

    pub(super) async fn stop(self) -> Result<(), Error> {
        self.stores.stop().await
    }

    /// The leaders, if every replica knows its leader, and with `idle` also hibernates.
    async fn settled_leaders(&self, idle: bool) -> Option<Leaders> {
        let is_settled =
            |replica: &Value| !replica["leader"].is_null() && (!idle || replica["asleep"] == true);
        let stores = self.stores.playground.stores();
        for (_, address) in stores {
            let page = status::read(address).await?;
            let replicas = status::replicas(&page);
            if replicas.len() < self.keys.len() || !replicas.iter().all(is_settled) {
                return None;
            }
        }
        Leaders::read(stores).await
    }
}

impl System for Flotilla {
    fn groups(&self) -> Vec<u64> {
        self.keys.keys().copied().collect()
    }

    fn put(&self, group: u64) -> BoxFuture<'static, bool> {
        let (client, key) = (self.client.clone(), self.keys[&group].clone());
        Box::pin(async move { client.put(key, "value").await.is_ok() })
    }

    async fn choose_victim(&mut self, idle: bool) -> Result<Victim, Error> {
        let settled = async || self.settled_leaders(idle).await.ok_or("the stores do not settle");
        let leaders = wait::until_async(WAIT_MAX, settled).await?;
        let missing = || Error::Cluster("no running store leads a region".to_owned());
        let (store, groups) = leaders.busiest().ok_or_else(missing)?;
        let (servers, name) = (self.stores.playground.servers()?, format!("store-{store}"));
        let server = servers.iter().find(|server| server.name == name).ok_or_else(missing)?;
        Ok(Victim { node: store as usize, pid: server.pid, groups: groups.clone() })
    }

    fn prepare_restart(&mut self, victim: &Victim) -> Result<(), Error> {
        // This notes the command line. The signal has no effect on a running process.
        self.killed = self.stores.signal(&[victim.node as u64], Signal::CONT)?;
        Ok(())
    }

    async fn restart(&mut self, _: &Victim) -> Result<(), Error> {
        self.stores.wait_ended(&self.killed).await?;
        self.stores.restart().map(drop)
    }
}
