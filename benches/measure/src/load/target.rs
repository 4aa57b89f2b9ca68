//! The system under load: Flotilla through its public client, or a peer through its own.

use crate::access;
use crate::error::Error;
use crate::workload::{BATCH_OPS_MAX, Rpc, Workload};
use bytes::Bytes;
use flotilla_client::{Client, Credentials, Pipeline};

/// One operation or transaction of a workload.
#[derive(Clone, Debug)]
pub enum Call {
    /// A put.
    Put {
        /// The key.
        key: Bytes,
        /// The value.
        value: Bytes,
    },
    /// A get.
    Get {
        /// The key.
        key: Bytes,
    },
    /// Puts in one transaction: for targets whose [`Target::puts_per_call`] is above 1.
    #[cfg(feature = "peers")]
    Puts(Vec<(Bytes, Bytes)>),
}

/// A call that has ended.
#[derive(Debug)]
pub struct Ended {
    /// The slot that it was submitted with.
    pub slot: usize,
    /// The error, if it failed.
    pub error: Option<String>,
}

/// One client of the system under load.
pub trait Target: Send + 'static {
    /// Puts per call; each counts as an operation.
    fn puts_per_call(&self) -> usize {
        1
    }

    /// Adds a call for the next [`wait`](Self::wait). `slot` can be reused once the call has ended.
    fn submit(&mut self, slot: usize, call: Call);

    /// Sends the submitted calls, waits until at least one call has ended, and appends all that
    /// have. It is cancel-safe. Must not be called without a call in flight.
    fn wait(&mut self, ended: &mut Vec<Ended>) -> impl Future<Output = ()> + Send;
}

/// A client of Flotilla.
pub struct Flotilla {
    pipeline: Pipeline,
    ended: Vec<flotilla_client::Ended>,
}

impl Flotilla {
    /// Connects the clients of `workload`, each with connections of its own.
    pub async fn connect(addresses: &[String], workload: &Workload) -> Result<Vec<Client>, Error> {
        workload.validate()?;
        let mut clients = Vec::new();
        let credentials = addresses.first().and_then(|address| access::credentials(address));
        for _ in 0..workload.clients {
            let client = Client::builder()
                .credentials(credentials.clone().unwrap_or_else(Credentials::plaintext))
                .batching(workload.batching)
                .batch_ops_max(BATCH_OPS_MAX)
                .in_flight_max(workload.in_flight)
                .rpc(match workload.rpc {
                    Rpc::Stream => flotilla_client::Rpc::Stream,
                    Rpc::Unary => flotilla_client::Rpc::Unary,
                })
                .connect(addresses)
                .await
                .map_err(|error| {
                    Error::Cluster(format!("cannot connect to the cluster: {error}"))
                })?;
            clients.push(client.with_consistency(workload.consistency));
        }
        Ok(clients)
    }

    /// Wraps `client` as a target.
    #[must_use]
    pub fn new(client: &Client) -> Self {
        Flotilla { pipeline: client.pipeline(), ended: Vec::new() }
    }
}

impl Target for Flotilla {
    fn submit(&mut self, slot: usize, call: Call) {
        let tag = slot as u64;
        match call {
            Call::Put { key, value } => self.pipeline.put(tag, key, value),
            Call::Get { key } => self.pipeline.get(tag, key),
            #[cfg(feature = "peers")]
            Call::Puts(_) => unreachable!("this target has one put a call"),
        }
    }

    async fn wait(&mut self, ended: &mut Vec<Ended>) {
        self.pipeline.wait(&mut self.ended).await;
        ended.extend(self.ended.drain(..).map(|over| Ended {
            slot: usize::try_from(over.tag).expect("the tag was a slot"),
            error: over.result.err().map(|error| error.to_string()),
        }));
    }
}
