//! What the blocking client makes.

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::{Executor, Wrap};
use crate::watch::{Changes, Event, SnapshotPage, Token, WatchError};
use crate::{
    Condition, ConnectionState, Holder, KeyRange, KeyValue, KvResult, Page, Result, SessionState,
    Txn, TxnResult, Written,
};

blocking!(Scanner(crate::Scanner) {
    set limit(limit: usize) -> Self;
    set reverse() -> Self;
    set keys_only() -> Self;
    wait_mut page() -> Result<Option<Page>>;
});

blocking!(Snapshot(crate::watch::Snapshot) {
    wait_mut page() -> Result<Option<SnapshotPage>>;
    pass token() -> Option<Token>;
    wait_make watch() -> Result<Watcher>;
});

blocking!(Watcher(crate::watch::Watcher) {
    wait_mut next_or_progress() -> std::result::Result<Changes, WatchError>;
    pass token() -> Token;
    make snapshot() -> Snapshot;
});

impl Watcher {
    /// The next changes; `None` if none come within `wait`.
    pub fn next(&mut self, wait: Duration) -> std::result::Result<Option<Changes>, WatchError> {
        self.1.wait_for(wait, self.0.next()).transpose()
    }
}

blocking!(#[derive(Clone)] Cache(crate::Cache) {
    pass get(key: impl AsRef<[u8]>) -> Result<Option<KeyValue>>;
    pass records() -> Result<Vec<KeyValue>>;
    pass age() -> Duration;
    make listener() -> CacheListener;
});

blocking!(CacheListener(crate::CacheListener) {});

impl CacheListener {
    /// The [next](crate::CacheListener::next) changes; `None` if none come within `wait`.
    pub fn next(&mut self, wait: Duration) -> std::result::Result<Option<Vec<Event>>, WatchError> {
        self.1.wait_for(wait, self.0.next()).transpose()
    }
}

blocking!(ConnectionListener(crate::ConnectionListener) {});

impl ConnectionListener {
    /// The [next](crate::ConnectionListener::next) state; `None` if none comes within `wait`. Once the
    /// client is closed, each call returns [`ConnectionState::Closed`].
    pub fn next(&mut self, wait: Duration) -> Option<ConnectionState> {
        self.1.wait_for(wait, self.0.next()).map(|state| state.unwrap_or(ConnectionState::Closed))
    }
}

blocking!(#[derive(Clone)] Session(crate::Session) {
    pass id() -> u64;
    pass state() -> SessionState;
    pass valid_until() -> Option<Instant>;
    pass handle() -> KvResult<crate::SessionHandle>;
    pass detach() -> u64;
    wait put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> KvResult<Written>;
    wait txn(txn: impl Into<Txn>) -> KvResult<TxnResult>;
    wait join(range: KeyRange) -> KvResult<()>;
    wait renew() -> KvResult<()>;
    wait end() -> KvResult<u64>;
});

impl Session {
    /// Its state as soon as that is another than `from`, or after `wait`.
    pub fn changed(&self, from: SessionState, wait: Duration) -> SessionState {
        self.1.wait_for(wait, self.0.changed(from)).unwrap_or(from)
    }

    /// Whether it has expired, or does within `wait`.
    pub fn expired(&self, wait: Duration) -> bool {
        self.1.wait_for(wait, self.0.expired()).is_some()
    }
}

blocking!(Lock(crate::Lock) {
    set lease(lease: Duration) -> Self;
    set context(context: impl Into<Bytes>) -> Self;
    set watchdog(on: bool) -> Self;
    wait_make try_acquire() -> KvResult<LockGuard>;
    wait_make acquire() -> KvResult<LockGuard>;
    wait_make acquire_within(wait: Duration) -> KvResult<LockGuard>;
});

blocking!(#[must_use = "dropping it releases the lock"] LockGuard(crate::LockGuard) {
    pass token() -> u64;
    pass fence() -> Condition;
});

impl LockGuard {
    /// The session that the lock hangs on.
    pub fn session(&self) -> Session {
        Session::wrap(self.0.session().clone(), &self.1)
    }

    /// Whether the lock is [lost](crate::LockGuard::lost), or will be within `wait`.
    pub fn lost(&self, wait: Duration) -> bool {
        self.1.wait_for(wait, self.0.lost()).is_some()
    }

    /// See [`crate::LockGuard::release`].
    pub fn release(self) -> KvResult<()> {
        self.1.wait(self.0.release())
    }
}

blocking!(#[derive(Clone)] Election(crate::Election) {
    wait_make campaign(context: impl Into<Bytes>, lease: Duration) -> KvResult<LockGuard>;
    wait leader() -> KvResult<Option<Holder>>;
});

impl Election {
    /// A leader with a greater token than this; `None` if none comes within `wait`.
    pub fn leader_after(&self, token: u64, wait: Duration) -> KvResult<Option<Holder>> {
        self.1.wait_for(wait, self.0.leader_after(token)).transpose()
    }
}

blocking!(#[derive(Clone)] Queue(crate::Queue) {
    wait push(item: impl Into<Bytes>) -> KvResult<Written>;
    wait try_pop() -> KvResult<Option<Bytes>>;
    wait pop(wait: Duration) -> KvResult<Option<Bytes>>;
    wait_make take(lease: Duration, wait: Duration) -> KvResult<Option<Taken>>;
});

blocking!(#[must_use = "dropping it returns the item to the queue"] Taken(crate::Taken) {
    pass item() -> &Bytes;
});

impl Taken {
    /// Whether the item's lock is [lost](crate::Taken::lost), or will be within `wait`.
    pub fn lost(&self, wait: Duration) -> bool {
        self.1.wait_for(wait, self.0.lost()).is_some()
    }

    /// See [`crate::Taken::acknowledge`].
    pub fn acknowledge(self) -> KvResult<bool> {
        self.1.wait(self.0.acknowledge())
    }
}

blocking!(Barrier(crate::Barrier) {
    wait_mut wait(wait: Duration) -> KvResult<bool>;
});
