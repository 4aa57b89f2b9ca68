//! The connections from a relay to the stores.
//!
//! A store gives turns, shares of memory and limits to connections. So each connection of a client gets
//! its own connection to a store, and a second one for renewals. They end with the client's connection.
//! When the relay has too few file descriptors for that, further clients share the newest connection.

use crate::connections::ConnectionHandle;
use crate::process::descriptors;
use flotilla_client::{Channel, Credentials};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use tonic::Status;
use tonic::transport::Endpoint;

/// So much of a store's answers can wait in the relay for each call.
pub(super) const WINDOW_BYTES: u32 = 64 << 10;
/// Enough for all calls of a connection, so that a caller who does not read delays no other.
const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;
/// The connections of one relay take about one in so many file descriptors. A peer has two relays.
const DESCRIPTORS_SHARE: usize = 8;

/// A store's address, and whether the calls are renewals.
type Lane = (String, bool);

/// All connections of one relay.
#[derive(Default)]
pub struct Ways {
    newest: Mutex<HashMap<Lane, Weak<Way>>>,
    /// Each way has a clone.
    count: Arc<()>,
}

struct Way {
    channel: Channel,
    _counted: Arc<()>,
}

impl Ways {
    /// The connection for the calls of `client` to the store at `address`. Its first call opens it.
    pub fn channel(
        &self,
        client: &ConnectionHandle,
        address: &str,
        renews: bool,
        credentials: &Credentials,
    ) -> Result<Channel, Status> {
        let lane = (address.to_owned(), renews);
        let mut own = client.protocol_state::<Mutex<HashMap<Lane, Arc<Way>>>>().lock();
        if !own.contains_key(&lane) {
            let max = descriptors::limit() / DESCRIPTORS_SHARE;
            own.insert(lane.clone(), self.assign(&lane, max, credentials)?);
        }
        Ok(own[&lane].channel.clone())
    }

    /// A new way, unless there are `max` already and one of them can be shared.
    fn assign(
        &self,
        lane: &Lane,
        max: usize,
        credentials: &Credentials,
    ) -> Result<Arc<Way>, Status> {
        let mut newest = self.newest.lock();
        if Arc::strong_count(&self.count) > max
            && let Some(shared) = newest.get(lane).and_then(Weak::upgrade)
        {
            return Ok(shared);
        }
        let windows = |endpoint: Endpoint| {
            endpoint
                .initial_stream_window_size(WINDOW_BYTES)
                .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        };
        let channel =
            Channel::lazy_with(&lane.0, credentials, windows).map_err(Status::invalid_argument)?;
        let way = Arc::new(Way { channel, _counted: Arc::clone(&self.count) });
        newest.retain(|_, way| way.strong_count() > 0);
        newest.insert(lane.clone(), Arc::downgrade(&way));
        Ok(way)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn clients_share_a_way_only_beyond_the_limit_and_never_with_renewals() {
        let ways = Ways::default();
        let assign = |renews| ways.assign(&("a:1".into(), renews), 2, &Credentials::plaintext());
        let [first, second, third, renewals] =
            [false, false, false, true].map(|renews| assign(renews).unwrap());
        assert!(!Arc::ptr_eq(&first, &second) && Arc::ptr_eq(&second, &third));
        assert!(!Arc::ptr_eq(&second, &renewals));
        drop((first, renewals));
        assert!(!Arc::ptr_eq(&assign(false).unwrap(), &second), "there is space again");
    }
}
