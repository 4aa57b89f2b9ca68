//! Counts the work that a server has accepted, so that an orderly stop can wait for it.

use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{SetOnce, watch};

/// A stop waits at most so long for accepted work.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Cheap to clone; the clones share their state.
#[derive(Clone, Default)]
pub struct Drain {
    begun: Arc<SetOnce<()>>,
    accepted: watch::Sender<()>,
}

/// Work that lasts until this is dropped.
pub struct Accepted {
    _counted: watch::Receiver<()>,
}

impl Drain {
    /// A caller that rejects work during a stop must call this before [`Drain::has_begun`].
    #[must_use]
    pub fn accept(&self) -> Accepted {
        Accepted { _counted: self.accepted.subscribe() }
    }

    #[must_use]
    pub fn has_begun(&self) -> bool {
        self.begun.initialized()
    }

    /// Waits until the stop begins.
    pub async fn begun(&self) {
        self.begun.wait().await;
    }

    /// Begins the stop.
    pub fn begin(&self) {
        let _ = self.begun.set(());
    }

    /// Begins the stop, and waits for the accepted work.
    pub async fn finish(&self) {
        self.begin();
        if tokio::time::timeout(TIMEOUT, self.accepted.closed()).await.is_err() {
            tracing::warn!("the server stops before it has answered all requests");
        }
    }
}
