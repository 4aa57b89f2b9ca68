//! Where a store is and whether it answers.
//!
//! A store that has failed is *suspect* until it answers again. It gets operations only when no other
//! replica is left; whoever would have chosen it starts a probe instead, which risks no write.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout};

use super::channel::{CONNECT_TIMEOUT, ClientContext, describe};
use crate::pb;

/// The time before the next probe: after a broken or refused connection, which costs little to try
/// again, ...
pub(crate) const SUSPECT_AFTER_BREAK: Duration = Duration::from_millis(100);
/// ... and after silence: a store whose disk hangs still answers probes.
pub(crate) const SUSPECT_AFTER_SILENCE: Duration = Duration::from_secs(2);

/// The address of a store and whether it answers; shared by the handle and the task.
pub(crate) struct Health {
    pub(crate) store: u64,
    pub(crate) address: String,
    /// Whether it is in the client's zone.
    pub(crate) is_near: AtomicBool,
    context: Arc<ClientContext>,
    pub(super) runtime: Handle,
    created: Instant,
    /// Milliseconds since `created`; 0 = not suspect.
    probe_at_ms: AtomicU64,
    probing: AtomicBool,
    /// Why the last probe has failed, if it has.
    probe_error: Mutex<Option<String>>,
}

impl Health {
    pub(crate) fn new(store: u64, address: &str, context: &Arc<ClientContext>) -> Self {
        Health {
            store,
            address: address.to_owned(),
            is_near: AtomicBool::new(false),
            context: context.clone(),
            runtime: Handle::current(),
            created: Instant::now(),
            probe_at_ms: AtomicU64::new(0),
            probing: AtomicBool::new(false),
            probe_error: Mutex::default(),
        }
    }

    /// It is not probed for `time`.
    pub(crate) fn mark_suspect(&self, time: Duration) {
        self.probe_at_ms.store(self.ms_in(time), Relaxed);
    }

    pub(crate) fn clear_suspect(&self) {
        if self.probe_at_ms.load(Relaxed) != 0 {
            self.probe_at_ms.store(0, Relaxed);
        }
    }

    /// Starts a probe if one is due.
    pub(crate) fn is_suspect(self: &Arc<Self>) -> bool {
        let probe_at = self.probe_at_ms.load(Relaxed);
        if probe_at != 0 {
            self.probe_if_due(probe_at);
        }
        probe_at != 0
    }

    /// Why it is passed over, if it is.
    pub(crate) fn suspicion(&self) -> Option<String> {
        let silent = || format!("{} has been silent since it failed", self.address);
        (self.probe_at_ms.load(Relaxed) != 0)
            .then(|| self.probe_error.lock().clone().unwrap_or_else(silent))
    }

    #[cold]
    fn probe_if_due(self: &Arc<Self>, probe_at: u64) {
        if self.ms_in(Duration::ZERO) < probe_at || self.probing.swap(true, Relaxed) {
            return;
        }
        let health = self.clone();
        self.runtime.spawn(async move {
            let probed = timeout(2 * CONNECT_TIMEOUT, health.probe()).await.ok();
            let next = if probed == Some(Ok(())) { 0 } else { health.ms_in(SUSPECT_AFTER_BREAK) };
            *health.probe_error.lock() = probed.and_then(Result::err);
            // What an operation has shown meanwhile counts more.
            let _ = health.probe_at_ms.compare_exchange(probe_at, next, Relaxed, Relaxed);
            health.probing.store(false, Relaxed);
        });
    }

    /// A store gives routes only while it serves, and only to clients of its cluster.
    async fn probe(&self) -> Result<(), String> {
        let request = pb::RoutesRequest { limit: 1, ..Default::default() };
        let routes = self.context.routes(&self.address, request).await?;
        routes.map(drop).map_err(|status| format!("{}: {}", self.address, describe(&status)))
    }

    fn ms_in(&self, time: Duration) -> u64 {
        (self.created.elapsed() + time).as_millis() as u64
    }
}
