//! etcd: starts three nodes as child processes, and uses its client as a [`Target`].

use super::etcd_nodes::Nodes;
use crate::error::Error;
use crate::load::{Call, Ended, Target};
use crate::processes::Server;
use crate::workload::BATCH_OPS_MAX;
use etcd_client::{Client, KvClient, Txn, TxnOp};
use flotilla_harness::wait;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use std::path::Path;
use std::time::Duration;

/// Limit for the time until the first put succeeds.
const READY_MAX: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(200);

/// A running cluster with default settings; dropping it stops the nodes.
pub struct Cluster {
    nodes: Nodes,
}

impl Cluster {
    /// Starts the nodes and waits until a put succeeds.
    pub async fn start() -> Result<Self, Error> {
        let cluster = Cluster { nodes: Nodes::start(super::program("etcd")?)? };
        cluster.wait_ready().await?;
        Ok(cluster)
    }

    async fn wait_ready(&self) -> Result<(), Error> {
        let put = async || {
            let mut client = Client::connect(self.nodes.endpoints(), None).await?;
            client.put("ready", "", None).await
        };
        let ready = async || match tokio::time::timeout(READY_MAX, put()).await {
            Ok(answer) => answer.map(drop).map_err(|error| format!("etcd is not ready: {error}")),
            Err(_) => Err("etcd does not answer".to_owned()),
        };
        Ok(wait::poll_async(READY_MAX, POLL, ready).await?)
    }

    /// The endpoint of the node that leads.
    pub async fn leader(&self) -> Result<&str, Error> {
        for endpoint in self.nodes.endpoints() {
            let status = async { Client::connect([endpoint], None).await?.status().await }.await;
            if status.is_ok_and(|status| {
                status.header().is_some_and(|own| own.member_id() == status.leader())
            }) {
                return Ok(endpoint);
            }
        }
        Err(Error::Cluster("etcd has no leader".to_owned()))
    }

    /// The folder with its data.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.nodes.dir()
    }

    /// Its processes.
    #[must_use]
    pub fn servers(&self) -> Vec<Server> {
        self.nodes.servers()
    }

    /// A client with its own connections to every node. With `batching`, a transaction has 100
    /// puts.
    pub async fn connect(&self, batching: bool) -> Result<Etcd, Error> {
        let client = Client::connect(self.nodes.endpoints(), None)
            .await
            .map_err(|error| Error::Cluster(format!("cannot connect to etcd: {error}")))?;
        let puts_per_call = if batching { BATCH_OPS_MAX } else { 1 };
        Ok(Etcd { client: client.kv_client(), puts_per_call, calls: FuturesUnordered::new() })
    }
}

/// One client of etcd.
pub struct Etcd {
    client: KvClient,
    puts_per_call: usize,
    calls: FuturesUnordered<BoxFuture<'static, Ended>>,
}

impl Target for Etcd {
    fn puts_per_call(&self) -> usize {
        self.puts_per_call
    }

    fn submit(&mut self, slot: usize, call: Call) {
        let mut client = self.client.clone();
        self.calls.push(Box::pin(async move {
            let result = match call {
                Call::Put { key, value } => client.put(key, value, None).await.map(drop),
                // Linearizable, as is the default.
                Call::Get { key } => client.get(key, None).await.map(drop),
                Call::Puts(puts) => {
                    let puts = puts.into_iter().map(|(key, value)| TxnOp::put(key, value, None));
                    client.txn(Txn::new().and_then(puts.collect::<Vec<_>>())).await.map(drop)
                }
            };
            Ended { slot, error: result.err().map(|error| error.to_string()) }
        }));
    }

    async fn wait(&mut self, ended: &mut Vec<Ended>) {
        // Waits for one call, then takes all that have ended: polling again would return them one
        // at a time.
        ended.extend(self.calls.next().await);
        while let Some(Some(more)) = futures::FutureExt::now_or_never(self.calls.next()) {
            ended.push(more);
        }
    }
}
