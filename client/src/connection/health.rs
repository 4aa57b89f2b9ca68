//! Where a store is and whether it answers.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

/// How long a store is suspect, unless it answers before: after a broken or refused connection,
/// which costs little to try again, ...
pub(crate) const SUSPECT_AFTER_BREAK: Duration = Duration::from_millis(100);
/// ... and when it does not answer: a write sent there may end with an unknown outcome.
pub(crate) const SUSPECT_AFTER_SILENCE: Duration = Duration::from_secs(2);

/// The address of a store and whether it answers; shared by the handle and the task.
pub(crate) struct Health {
    pub(crate) store: u64,
    pub(crate) address: String,
    created: Instant,
    /// Milliseconds since `created`; 0 = not suspect.
    suspect_until_ms: AtomicU64,
}

impl Health {
    pub(crate) fn new(store: u64, address: &str) -> Self {
        Health {
            store,
            address: address.to_owned(),
            created: Instant::now(),
            suspect_until_ms: AtomicU64::new(0),
        }
    }

    pub(crate) fn mark_suspect(&self, time: Duration) {
        let until = (self.created.elapsed() + time).as_millis() as u64;
        self.suspect_until_ms.store(until, Ordering::Relaxed);
    }

    pub(crate) fn clear_suspect(&self) {
        if self.suspect_until_ms.load(Ordering::Relaxed) != 0 {
            self.suspect_until_ms.store(0, Ordering::Relaxed);
        }
    }

    pub(crate) fn is_suspect(&self) -> bool {
        let until = self.suspect_until_ms.load(Ordering::Relaxed);
        until != 0 && (self.created.elapsed().as_millis() as u64) < until
    }
}
