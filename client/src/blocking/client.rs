//! The blocking client.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use super::{
    Barrier, Cache, ConnectionListener, Election, Executor, Lock, Queue, Scanner, Session,
    Snapshot, Watcher, Wrap,
};
use crate::watch::{Keys, Token};
use crate::{ClientBuilder, Consistency, Done, Error, Expected, Got, Holder, KeyRange, KeyValue};
use crate::{KvResult, Record, Renewal, Result, Txn, TxnResult, Written, pb};

impl ClientBuilder {
    /// [`connect`](Self::connect) for programs without async.
    pub fn connect_blocking<A: AsRef<str>>(&self, addresses: &[A]) -> Result<Client> {
        let executor = Executor::start()
            .map_err(|error| Error::unavailable(format!("cannot start a thread: {error}")))?;
        Ok(Client(executor.wait(self.connect(addresses))?, executor))
    }
}

impl Client {
    /// Connects with default settings; see [`ClientBuilder::connect_blocking`].
    pub fn connect<A: AsRef<str>>(addresses: &[A]) -> Result<Client> {
        ClientBuilder::default().connect_blocking(addresses)
    }

    /// Runs what has no blocking form, such as pipelines and an operator's requests.
    pub fn run<T>(&self, calls: impl AsyncFnOnce(&crate::Client) -> T) -> T {
        self.1.wait(calls(&self.0))
    }
}

blocking!(#[derive(Clone)] Client(crate::Client) {
    make with_timeout(timeout: Duration) -> Client;
    make with_consistency(consistency: Consistency) -> Client;
    pass connection_state() -> crate::ConnectionState;
    make connection_listener() -> ConnectionListener;
    wait routes() -> Result<pb::RoutesResponse>;

    wait get(key: impl Into<Bytes>) -> Result<Got>;
    wait get_record(key: impl Into<Bytes>) -> KvResult<Option<KeyValue>>;
    wait get_if(key: impl Into<Bytes>, expected: Expected) -> KvResult<Option<KeyValue>>;
    wait contains(key: impl Into<Bytes>) -> KvResult<bool>;
    wait multi_get(keys: impl IntoIterator<Item = impl Into<Bytes>>)
        -> KvResult<Vec<Option<KeyValue>>>;
    wait scan(start: impl Into<Bytes>, end: impl Into<Bytes>, limit: usize) -> Result<Vec<Record>>;
    make scanner(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Scanner;
    make prefix_scanner(prefix: impl Into<Bytes>) -> Scanner;

    wait txn(txn: impl Into<Txn>) -> KvResult<TxnResult>;
    wait put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<Written>;
    wait put_if(key: impl Into<Bytes>, value: impl Into<Bytes>, expected: Expected)
        -> KvResult<Written>;
    wait put_if_absent(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<Done>;
    wait put_with_ttl(key: impl Into<Bytes>, value: impl Into<Bytes>, ttl: Duration)
        -> KvResult<Written>;
    wait put_list(records: impl IntoIterator<Item = (impl Into<Bytes>, impl Into<Bytes>)>)
        -> KvResult<()>;
    wait get_and_put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> KvResult<Option<KeyValue>>;
    wait compare_and_put(key: impl Into<Bytes>, old: impl Into<Bytes>, new: impl Into<Bytes>)
        -> KvResult<bool>;
    wait compare_and_put_all(
        changes: impl IntoIterator<Item = (impl Into<Bytes>, impl Into<Bytes>, impl Into<Bytes>)>
    ) -> KvResult<bool>;
    wait put_keep_lifetime(key: impl Into<Bytes>, value: impl Into<Bytes>) -> KvResult<Written>;
    wait append(key: impl Into<Bytes>, value: impl Into<Bytes>, separator: impl Into<Bytes>)
        -> KvResult<Written>;
    wait add(key: impl Into<Bytes>, number: i64) -> KvResult<i64>;
    wait raise_revision(range: KeyRange, revision: u64) -> KvResult<()>;

    wait delete(key: impl Into<Bytes>) -> Result<Written>;
    wait delete_if(key: impl Into<Bytes>, expected: Expected) -> KvResult<Written>;
    wait delete_list(keys: impl IntoIterator<Item = impl Into<Bytes>>) -> KvResult<u64>;
    wait delete_range(start: impl Into<Bytes>, end: impl Into<Bytes>) -> KvResult<u64>;
    wait delete_range_keeping(range: KeyRange, keep: crate::Keep) -> KvResult<crate::Deleted>;
    wait delete_all(keep: crate::Keep) -> KvResult<crate::Deleted>;
    wait delete_prefix(prefix: impl Into<Bytes>) -> KvResult<u64>;

    wait next_sequence(name: impl Into<Bytes>, step: i64) -> KvResult<Range<i64>>;
    wait latest_sequence(name: impl Into<Bytes>) -> KvResult<i64>;
    wait reset_sequence(name: impl Into<Bytes>) -> KvResult<()>;

    make session(ttl: Duration) -> KvResult<Session>;
    wait renew_session_handle(handle: &crate::SessionHandle) -> KvResult<usize>;
    wait renew_session(id: u64, range: KeyRange) -> KvResult<Renewal>;
    wait list_sessions(range: KeyRange, with_ttls: bool) -> KvResult<Vec<crate::SessionInfo>>;
    wait end_session(id: u64, range: KeyRange) -> KvResult<Option<u64>>;
    wait put_ephemeral(session: u64, key: impl Into<Bytes>, value: impl Into<Bytes>)
        -> KvResult<Written>;

    wait_make watch(keys: Keys) -> Result<Watcher>;
    wait_make watch_after(keys: Keys, revision: u64) -> Result<Watcher>;
    wait_make watch_from(token: Token) -> Result<Watcher>;
    make snapshot(keys: Keys) -> Snapshot;
    wait_make cache(keys: Keys) -> Result<Cache>;

    make lock(name: impl Into<Bytes>) -> Lock;
    wait lock_holder(name: impl Into<Bytes>) -> KvResult<Option<Holder>>;
    wait unlock(name: impl Into<Bytes>, session: u64, token: u64) -> KvResult<()>;
    make election(name: impl Into<Bytes>) -> Election;
    make queue(name: impl Into<Bytes>) -> Queue;
    make barrier(name: impl Into<Bytes>, parties: u32) -> Barrier;
});
