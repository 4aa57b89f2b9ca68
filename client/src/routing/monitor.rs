//! The task of a client that notices the loss of the whole cluster.
//!
//! It sleeps until something fails, unless the caller follows the connection state. It asks for a
//! route only after a second without any answer, so a busy client sends nothing for it.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::query;
use super::router::Router;
use crate::connection::ClientContext;
use crate::pb;

/// A round waits so long for an answer to any call, before it asks the servers itself.
const ROUND: Duration = Duration::from_secs(1);
/// The cluster is lost after so long without an answer, ...
const LOST_AFTER: Duration = Duration::from_secs(3);
/// ... and after so many rounds, because this process may have been paused during one.
const LOST_AFTER_ROUNDS: u32 = 2;

/// Closes the connection state when it is dropped.
struct Monitor<R> {
    context: Arc<ClientContext>,
    owner: Weak<R>,
}

/// Runs until it is dropped. It does not keep the `owner` of the router alive.
pub(crate) fn monitor<R: AsRef<Router> + Send + Sync>(
    context: Arc<ClientContext>,
    owner: Weak<R>,
) -> impl Future<Output = ()> + Send {
    let monitor = Monitor { context, owner };
    async move {
        futures::future::join(monitor.follow_contact(), monitor.spread_detours()).await;
    }
}

impl<R: AsRef<Router>> Monitor<R> {
    fn with_router<T>(&self, read: impl FnOnce(&Router) -> T) -> Option<T> {
        self.owner.upgrade().map(|owner| read(R::as_ref(&owner)))
    }

    async fn follow_contact(&self) {
        let contact = &self.context.contact;
        loop {
            match contact.is_followed() {
                true => _ = timeout(ROUND, contact.doubted()).await,
                false => contact.doubted().await,
            }
            let (since, mut failed_rounds) = (Instant::now(), 0);
            while let Some(why) = self.round().await {
                failed_rounds += 1;
                if failed_rounds >= LOST_AFTER_ROUNDS && since.elapsed() >= LOST_AFTER {
                    contact.lose(self.context.cluster.get().map_or("", String::as_str), &why);
                }
            }
        }
    }

    /// Returns the errors of all servers if none has answered.
    async fn round(&self) -> Option<String> {
        let contact = &self.context.contact;
        contact.begin_round();
        sleep(ROUND).await;
        if contact.has_answer() {
            return None;
        }
        let sources = self.with_router(Router::sources_by_last_answer)?;
        let request = pb::RoutesRequest { limit: 1, ..Default::default() };
        let error = query::ask(&self.context, sources, &request, |_, _| true).await.err()?;
        (!contact.has_answer()).then(|| error.message().to_owned())
    }

    /// Without this, the first call to each store would wait for a probe of its own.
    async fn spread_detours(&self) {
        loop {
            self.context.detours.seed_needed.notified().await;
            self.with_router(Router::check_stores);
        }
    }
}

impl<R> Drop for Monitor<R> {
    fn drop(&mut self) {
        self.context.contact.close();
    }
}
