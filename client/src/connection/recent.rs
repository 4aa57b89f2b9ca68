//! TLS connections that route queries and probes share for a few seconds.
//!
//! A client repeats these calls many times a second while a store is slow. If each call had its own
//! handshake, the handshakes of many clients would keep the store slow. An attempt to connect also
//! continues when its caller gives up, so that the next call can use the result.

use crate::hosted::watched;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

/// A connection is closed this long after it was opened.
const LIFETIME: Duration = Duration::from_secs(5);

type Attempt<T, E> = Shared<BoxFuture<'static, Result<T, E>>>;

/// The recent connections of one client, by address.
pub(crate) struct Recent<T, E> {
    attempts: Arc<Mutex<FxHashMap<String, Attempt<T, E>>>>,
    lifetime: Duration,
}

impl<T, E> Default for Recent<T, E> {
    fn default() -> Self {
        Recent { attempts: Arc::default(), lifetime: LIFETIME }
    }
}

impl<T: Clone + Send + Sync + 'static, E: Clone + Send + Sync + 'static> Recent<T, E> {
    /// The recent connection to `address`. If there is none, `open` makes it.
    pub(super) async fn get(
        &self,
        address: &str,
        open: impl Future<Output = Result<T, E>> + Send + 'static,
    ) -> Result<T, E> {
        let attempt = {
            let mut all = self.attempts.lock();
            all.retain(|_, attempt| !matches!(attempt.peek(), Some(Err(_))));
            all.entry(address.to_owned()).or_insert_with(|| self.start(address, open)).clone()
        };
        attempt.await
    }

    /// The next call for `address` opens a new connection.
    pub(crate) fn forget(&self, address: &str) {
        self.attempts.lock().remove(address);
    }

    fn start(
        &self,
        address: &str,
        open: impl Future<Output = Result<T, E>> + Send + 'static,
    ) -> Attempt<T, E> {
        let (attempt, lifetime) = (open.boxed().shared(), self.lifetime);
        let (running, all, address) =
            (attempt.clone(), Arc::downgrade(&self.attempts), address.to_owned());
        tokio::spawn(watched(async move {
            // This task must not keep the connection open after the client is dropped.
            let own = running.downgrade();
            if running.await.is_ok() {
                tokio::time::sleep(lifetime).await;
            }
            if let (Some(all), Some(own)) = (all.upgrade(), own.and_then(|own| own.upgrade())) {
                all.lock().retain(|at, attempt| *at != address || !attempt.ptr_eq(&own));
            }
        }));
        attempt
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::{sleep, timeout};

    async fn open(result: Result<u32, u32>) -> Result<u32, u32> {
        sleep(Duration::from_millis(1)).await;
        result
    }

    fn recent(lifetime: Duration) -> Recent<u32, u32> {
        Recent { lifetime, ..Recent::default() }
    }

    #[tokio::test]
    async fn calls_share_a_connection_even_if_the_first_caller_gave_up() {
        let recent = recent(Duration::from_secs(3_600));
        let _ = recent.get("a", open(Ok(1))).now_or_never();
        assert_eq!(recent.get("a", open(Ok(2))).await, Ok(1));
        assert_eq!(recent.get("b", open(Ok(3))).await, Ok(3));
        assert_eq!(recent.get("a", open(Ok(4))).await, Ok(1));
    }

    #[tokio::test]
    async fn a_failed_or_forgotten_connection_is_opened_again() {
        let recent = recent(Duration::from_secs(3_600));
        assert_eq!(recent.get("a", open(Err(1))).await, Err(1));
        assert_eq!(recent.get("a", open(Ok(2))).await, Ok(2));
        recent.forget("a");
        assert_eq!(recent.get("a", open(Ok(3))).await, Ok(3));
    }

    #[tokio::test]
    async fn a_connection_is_dropped_after_its_lifetime_without_another_call() {
        let recent = recent(Duration::from_millis(10));
        assert_eq!(recent.get("a", open(Ok(1))).await, Ok(1));
        let dropped = async {
            while !recent.attempts.lock().is_empty() {
                sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(Duration::from_secs(60), dropped).await.unwrap();
    }
}
