//! The seam below the services' decisions: behind it is a cluster, or the simulator.

use flotilla_client::{Client, KvResult, Txn, TxnResult};
use futures::future::BoxFuture;

/// Runs transactions. Code that uses nothing else, and gets the time as an argument, can be simulated.
pub trait Transact: Send + Sync {
    /// As [`Client::txn`].
    fn transact(&self, txn: Txn) -> BoxFuture<'_, KvResult<TxnResult>>;
}

impl Transact for Client {
    fn transact(&self, txn: Txn) -> BoxFuture<'_, KvResult<TxnResult>> {
        Box::pin(self.txn(txn))
    }
}
