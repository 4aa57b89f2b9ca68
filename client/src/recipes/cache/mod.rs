//! A copy of some keys in memory.
//!
//! 1. `follow` is the task that loads a snapshot, and then applies the changes of a watch.
//! 2. `state` has the records, and the changes that wait for each listener.

mod follow;
mod state;

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;

use crate::observer::observed;
use crate::watch::{Event, Keys, WatchError};
use crate::{Client, Consistency, KeyValue, Result};
use follow::Follower;
use state::Shared;

/// A copy of some keys that follows the cluster with a small delay; made by [`Client::cache`].
///
/// A reader sees all changes of a transaction, or none. During an outage the cache keeps its records,
/// and its [`age`](Self::age) grows. If its watch is compacted, it loads the keys again. Clones share
/// the copy, and dropping the last one ends it.
///
/// ```no_run
/// # async fn example(client: flotilla_client::Client) -> flotilla_client::Result<()> {
/// let topics = client.cache(flotilla_client::watch::Keys::prefix("topics/")).await?;
/// println!("{:?}, as of {:?} ago", topics.get("topics/orders")?, topics.age());
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Cache {
    shared: Arc<Shared>,
    _task: Arc<JoinSet<()>>,
}

/// The changes of a [`Cache`]. It keeps the cache running, and the cache never waits for it.
pub struct CacheListener {
    cache: Cache,
    id: usize,
}

impl Client {
    /// Loads all records of `keys` into memory, and keeps them current.
    ///
    /// # Errors
    /// As [`watch`](Self::watch).
    pub async fn cache(&self, keys: Keys) -> Result<Cache> {
        observed!(self, "cache", {
            // A follower that is cut off would not notice that it misses changes.
            let client = self.with_consistency(Consistency::Linearizable);
            let shared = Arc::new(Shared::new());
            let watcher = follow::load(client.snapshot(keys), &shared).await?;
            let task = self.spawn(Follower { shared: shared.clone(), watcher }.run());
            Ok(Cache { shared, _task: Arc::new(task) })
        })
    }
}

impl Cache {
    /// The record of `key`. It never waits for the network.
    ///
    /// # Errors
    /// Only if the cache has stopped for good, for example because the user has lost a grant.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<KeyValue>> {
        Ok(self.shared.read().records()?.get(key.as_ref()).cloned())
    }

    /// All records, in key order.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub fn records(&self) -> Result<Vec<KeyValue>> {
        Ok(self.shared.read().records()?.values().cloned().collect())
    }

    /// The time since the cache was last known to be current. It stays below about a second while the
    /// leaders of all its regions answer, even if no key changes.
    pub fn age(&self) -> Duration {
        self.shared.read().current_at.elapsed()
    }

    /// A listener that first gets the present records, if there are any, and then each change.
    pub fn listener(&self) -> CacheListener {
        CacheListener { cache: self.clone(), id: self.shared.write().add_listener() }
    }
}

impl CacheListener {
    /// Waits for changes, which the cache has applied already. After the cache has loaded its keys again,
    /// these are the differences. Dropping the future loses none.
    ///
    /// # Errors
    /// [`WatchError::Compacted`] if more than 4 MiB of changes were waiting: read
    /// [`Cache::records`], and call again. [`WatchError::Failed`] reports an outage, and loses nothing.
    /// It is final if [`Cache::get`] fails too.
    pub async fn next(&mut self) -> std::result::Result<Vec<Event>, WatchError> {
        let shared = &self.cache.shared;
        loop {
            let changed = shared.changed.notified();
            if let Some(next) = shared.write().take(self.id) {
                return next;
            }
            changed.await;
        }
    }
}

impl Drop for CacheListener {
    fn drop(&mut self) {
        self.cache.shared.write().remove_listener(self.id);
    }
}
