//! How the transport opens its connections. The default is plain TCP.

use futures::future::{BoxFuture, pending};
use tonic::transport::{Channel, Endpoint, Error};

/// Opens the connections for Raft messages and snapshots, for example with TLS.
pub trait Connector: Send + Sync {
    /// Connects to `endpoint`, which has the transport's HTTP/2 settings and time limit.
    fn connect(&self, endpoint: Endpoint) -> BoxFuture<'static, Result<Channel, Error>>;

    /// Resolves when a connection that is opened after this call should be replaced, for example
    /// because a certificate was renewed. The transport loses no message when it replaces one.
    fn outdated(&self) -> BoxFuture<'static, ()> {
        Box::pin(pending())
    }
}

pub(super) struct Tcp;

impl Connector for Tcp {
    fn connect(&self, endpoint: Endpoint) -> BoxFuture<'static, Result<Channel, Error>> {
        Box::pin(async move { endpoint.connect().await })
    }
}
