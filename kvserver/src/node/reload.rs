//! The settings of a store that SIGHUP changes.
//!
//! The thread of the reload reads and checks the settings, and publishes them. The running store then
//! passes them to its parts. A store that is still starting does so when it begins to serve.

use super::owner::Reloads;
use super::running::RunningStore;
use crate::config::{RunArgs, Settings};
use crate::disk::check_reserve;
use flotilla_server::connections::Connections;
use flotilla_server::reload::{self, Common};
use flotilla_server::resources::Resources;
use parking_lot::Mutex;
use std::convert::Infallible;
use std::sync::{Arc, LazyLock, Weak};
use tokio::sync::watch;

/// What [`RunningStore::apply`] changes.
const RELOADABLE: [&str; 7] = [
    "server.connections_max",
    "server.disk_reserve_mib",
    "raft.snapshot_bytes_per_second",
    "transport.snapshot_bytes_per_second",
    "watch.history_bytes_max",
    "watch.stream_bytes_max",
    "watch.watchers_max",
];

/// The settings of the last successful reload.
static RELOADED: LazyLock<watch::Sender<Option<Settings>>> =
    LazyLock::new(|| watch::Sender::new(None));
/// The node that has started last. Its budget changes at once, also while it starts.
static NODE: Mutex<Weak<Resources>> = Mutex::new(Weak::new());

/// From now on SIGHUP reloads the settings file that `args` names.
pub fn enable_reload(args: RunArgs) {
    reload::enable(args.config.clone(), &RELOADABLE, move || {
        let settings = Settings::load(args.clone()).map_err(|error| error.to_string())?;
        RELOADED.send_replace(Some(settings.clone()));
        let Settings { log_level, slow_request_ms, memory_budget_mib, .. } = settings;
        NODE.lock().upgrade().inspect(|node| node.configure(memory_budget_mib));
        Ok(Common { log_level, slow_request_ms, memory_budget_mib })
    });
}

/// The reloads of this process, for its store.
pub(super) fn subscribe(resources: &Arc<Resources>) -> Reloads {
    *NODE.lock() = Arc::downgrade(resources);
    RELOADED.subscribe()
}

impl RunningStore {
    /// Applies the settings of each reload.
    pub(super) async fn follow_reloads(
        &self,
        mut reloads: Reloads,
        connections: &Connections,
    ) -> Infallible {
        loop {
            if let Some(settings) = &*reloads.borrow_and_update() {
                self.apply(settings, connections);
            }
            if reloads.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    fn apply(&self, settings: &Settings, connections: &Connections) {
        connections.resources.configure(settings.memory_budget_mib);
        connections.set_max(settings.server.connections_max);
        check_reserve(self.identity.storage, &self.settings, settings.server.disk_reserve_mib);
        self.disk.set_reserve(settings.server.disk_reserve_bytes());
        self.store.set_snapshot_rate(settings.raft.snapshot_bytes_per_second);
        self.transport.set_snapshot_rate(settings.transport.snapshot_bytes_per_second);
        self.machine.watches().set_limits(settings.watch);
    }
}
