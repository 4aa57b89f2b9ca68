//! The connections to a relay, which all stores behind it share. So their number does not grow with the cluster.

use std::sync::{Arc, Weak};

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use crate::Credentials;

/// The connections of one kind, by the address of the relay. Each ends when its last user drops it.
pub(crate) struct SharedConnections<T>(Mutex<FxHashMap<String, Arc<Slot<T>>>>);

/// It stays locked while its connection opens.
type Slot<T> = tokio::sync::Mutex<Option<Opened<T>>>;

struct Opened<T> {
    connection: Weak<T>,
    /// Ends when the credentials with which it was opened have changed.
    outdated: BoxFuture<'static, ()>,
}

impl<T> Default for SharedConnections<T> {
    fn default() -> Self {
        SharedConnections(Mutex::default())
    }
}

impl<T> SharedConnections<T> {
    /// The connection to `relay` if it still `works`. Otherwise `open` makes another one.
    pub(super) async fn get(
        &self,
        relay: &str,
        credentials: &Credentials,
        works: impl FnOnce(&T) -> bool,
        open: impl Future<Output = Result<T, String>>,
    ) -> Result<Arc<T>, String> {
        let slot = Arc::clone(self.0.lock().entry(relay.to_owned()).or_default());
        let mut slot = slot.lock().await;
        slot.take_if(|it| (&mut it.outdated).now_or_never().is_some());
        if let Some(connection) = slot.as_ref().and_then(|it| it.connection.upgrade())
            && works(&connection)
        {
            return Ok(connection);
        }
        let outdated = credentials.changed().boxed();
        let connection = Arc::new(open.await?);
        *slot = Some(Opened { connection: Arc::downgrade(&connection), outdated });
        Ok(connection)
    }

    /// The connection to `relay`, if one is in use.
    pub(super) fn in_use(&self, relay: &str) -> Option<Arc<T>> {
        self.0.lock().get(relay)?.try_lock().ok()?.as_ref()?.connection.upgrade()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_connection_is_shared_while_it_is_used_and_works() {
        let (all, credentials) = (SharedConnections::default(), Credentials::plaintext());
        let get = async |relay, works, new: u32| {
            all.get(relay, &credentials, |_| works, async { Ok(new) }).await.unwrap()
        };
        let first = get("a", true, 1).await;
        assert_eq!((*get("a", true, 2).await, *get("b", true, 3).await), (1, 3));
        assert_eq!((all.in_use("a"), all.in_use("b")), (Some(first.clone()), None));
        assert_eq!(*get("a", false, 4).await, 4);
        assert_eq!(*get("a", true, 5).await, 5, "nobody has kept the last one");
    }
}
