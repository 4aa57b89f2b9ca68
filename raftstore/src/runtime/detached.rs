//! A [`Store`] without threads. The simulator runs the shards itself, and the services get this store.

use super::inbox::{InboxReceiver, inbox};
use super::metrics::Metrics;
use super::router::Router;
use super::store::Store;
use crate::config::Config;
use crate::log::LogStore;
use crate::message::ShardMessage;
use crate::snapshot::SnapshotStore;
use crate::status::GroupView;
use futures::FutureExt;
use std::sync::Arc;

/// The shards' side of such a store.
pub struct DetachedStore {
    /// The callers' side.
    pub store: Store,
    inboxes: Vec<InboxReceiver>,
}

impl DetachedStore {
    /// A store that shows no group yet.
    pub fn new(
        config: Arc<Config>,
        log: Arc<dyn LogStore>,
        snapshots: Arc<dyn SnapshotStore>,
    ) -> Self {
        let (senders, inboxes) = (0..config.shards).map(|_| inbox()).unzip();
        let router = Arc::new(Router::new(config, senders, log, Metrics::new()));
        let store = Store { router, unsynced: Arc::default(), snapshots, threads: Arc::default() };
        DetachedStore { store, inboxes }
    }

    /// Replaces the groups that callers see.
    pub fn publish(&self, views: Vec<GroupView>) {
        self.store.router.views.write().clear();
        self.store.router.publish(views);
    }

    /// What callers have sent to `shard` since the last call.
    pub fn take(&mut self, shard: usize) -> Vec<ShardMessage> {
        self.inboxes[shard].take().now_or_never().unwrap_or_default()
    }
}
