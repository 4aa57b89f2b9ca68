//! Settings of a client.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::time::Instant;

use super::client::Client;
use crate::connection::{ClientContext, Contact, Detours};
use crate::observer::{CallReport, Observer};
use crate::routing::Router;
use crate::{Addresses, Credentials, Error, Result, Rpc};

/// Builds a [`Client`].
///
/// ```no_run
/// # async fn example() -> Result<(), flotilla_client::Error> {
/// use std::time::Duration;
/// let client = flotilla_client::Client::builder()
///     .batching(false)
///     .timeout(Duration::from_millis(500))
///     .connect(&["127.0.0.1:7100", "127.0.0.1:7101"])
///     .await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct ClientBuilder {
    batching: bool,
    batch_ops_max: usize,
    rpc: Rpc,
    exactly_once: bool,
    zone: Option<String>,
    hedge_after: Option<Duration>,
    retry_budget: u32,
    forward: bool,
    timeout: Duration,
    in_flight_max: usize,
    cluster: Option<String>,
    user: Option<String>,
    internal: bool,
    restores: bool,
    credentials: Option<Credentials>,
    observer: Observer,
}

impl Default for ClientBuilder {
    fn default() -> Self {
        ClientBuilder {
            batching: true,
            batch_ops_max: 100,
            rpc: Rpc::Stream,
            exactly_once: true,
            zone: None,
            hedge_after: None,
            retry_budget: 200,
            forward: false,
            timeout: Duration::from_secs(5),
            in_flight_max: 1 << 16,
            cluster: None,
            user: None,
            internal: false,
            restores: false,
            credentials: None,
            observer: Observer::default(),
        }
    }
}

impl ClientBuilder {
    /// Whether operations that are queued at the same time share a message (default: yes).
    /// Otherwise every operation has its own message. While messages to a store are in flight, new
    /// operations wait for the next one, for 10 ms at most.
    pub fn batching(mut self, on: bool) -> Self {
        self.batching = on;
        self
    }

    /// Largest number of operations in one message (default 100, at least 1). No effect without
    /// batching.
    pub fn batch_ops_max(mut self, count: usize) -> Self {
        self.batch_ops_max = count.max(1);
        self
    }

    /// Stream (default) or unary calls.
    pub fn rpc(mut self, rpc: Rpc) -> Self {
        self.rpc = rpc;
        self
    }

    /// Whether a put, delete or transaction outlives a lost answer, and is still applied only once
    /// (default: yes). It costs one more request when a region was not written to lately. Otherwise
    /// such a write ends as [`Error::Unknown`], as a put or delete does below feature level 5.
    pub fn exactly_once(mut self, on: bool) -> Self {
        self.exactly_once = on;
        self
    }

    /// Reads that [any replica](crate::Consistency::Follower) may serve go to a store with this `zone`
    /// label first.
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.zone = Some(zone.into());
        self
    }

    /// A get without an answer after `delay` is sent to a second replica, and the first answer counts
    /// (default: never; not in pipelines). It is no less consistent, so unless it may be stale the
    /// second replica still asks the leader.
    pub fn hedge_after(mut self, delay: Duration) -> Self {
        self.hedge_after = Some(delay);
        self
    }

    /// How many futile retries a second a busy region gets, beyond the first of each operation (default
    /// 200, at least 1). Further ones wait, until their deadline at most. Hedged gets count, too.
    pub fn retry_budget(mut self, per_second: u32) -> Self {
        self.retry_budget = per_second.max(1);
        self
    }

    /// Whether only the given addresses are dialled (default: no). They pass on what is meant for
    /// other stores, but not an operator's requests. Without this setting, the client uses them as relays
    /// only for stores that it cannot reach.
    pub fn forward(mut self, on: bool) -> Self {
        self.forward = on;
        self
    }

    /// The deadline of every call, from its start to its end (default 5 s). Kept to about 10 ms.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Largest number of operations in flight over all clones of the client (default 65,536). One
    /// more is refused at once with [`Refusal::Busy`](crate::Refusal::Busy), which bounds the
    /// memory of the client's queues.
    pub fn in_flight_max(mut self, count: usize) -> Self {
        self.in_flight_max = count.max(1);
        self
    }

    /// Sets the id of the cluster: 32 hexadecimal digits, which `kv status` prints. Servers of
    /// other clusters are then skipped, wherever the addresses lead. Without it the client uses the
    /// cluster that it finds when it connects, and no other one afterwards.
    pub fn cluster(mut self, id: impl Into<String>) -> Self {
        self.cluster = Some(id.into());
        self
    }

    /// For servers: all calls are made for this user, and have only the user's rights.
    #[doc(hidden)]
    pub fn on_behalf_of(mut self, user: &str) -> Self {
        self.user = Some(user.to_owned());
        self
    }

    /// For servers: stores count the requests of this client apart from those of applications.
    #[doc(hidden)]
    pub fn internal(mut self) -> Self {
        self.internal = true;
        self
    }

    /// For `kv restore`: stores serve this client while a restore is unfinished.
    #[doc(hidden)]
    pub fn for_restore(mut self) -> Self {
        self.restores = true;
        self
    }

    /// Sets the TLS files and the token for all connections of the client. The default is
    /// [`Credentials::process_default`], which is plaintext unless the program has set it.
    pub fn credentials(mut self, credentials: Credentials) -> Self {
        self.credentials = Some(credentials);
        self
    }

    /// Calls `observer` once at the end of each call of the client, of what is made from it, and of an
    /// [`MqClient::of`](crate::mq::MqClient::of) it. Background work and waits for events are not calls.
    ///
    /// It runs in the caller's task, so it sees the caller's `tracing` span, and should be quick. If it
    /// panics, the call still returns its result.
    ///
    /// ```
    /// let builder = flotilla_client::Client::builder().observer(|call| {
    ///     tracing::info!(call.operation, ?call.duration, call.attempts, call.outcome);
    /// });
    /// ```
    pub fn observer(mut self, observer: impl Fn(&CallReport) + Send + Sync + 'static) -> Self {
        self.observer = Observer::new(observer);
        self
    }

    /// Learns the routes from any of the addresses (`HOST:PORT`, placement members or stores) and
    /// returns the client. Must be called within a tokio runtime. Servers that come up within the
    /// timeout are waited for. A name may have several addresses.
    ///
    /// # Errors
    /// [`Error::Invalid`] at once when an address cannot be one, when the addresses lead to two
    /// clusters and none is [named](Self::cluster), or when all lead to others than the named one;
    /// [`Error::NotApplied`] at once when TLS fails with every address, or every server requires it;
    /// [`Error::Unavailable`] when no server answers within the timeout.
    pub async fn connect<A: AsRef<str>>(&self, addresses: &[A]) -> Result<Client> {
        let addresses: Vec<&str> = addresses.iter().map(AsRef::as_ref).collect();
        let addresses: Addresses = addresses.join(",").parse().map_err(Error::invalid)?;
        let seeds: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        let cluster = match &self.cluster {
            Some(id) => OnceLock::from(parse_cluster(id)?),
            None => OnceLock::new(),
        };
        let user = self.user.as_deref().map(str::parse).transpose();
        let context = Arc::new(ClientContext {
            detours: Detours::new(&seeds),
            contact: Contact::new(!self.internal),
            level: Default::default(),
            recent: Default::default(),
            lanes: Default::default(),
            unary_lane: Default::default(),
            user: user.map_err(|_| Error::invalid("the user's name is not ASCII"))?,
            internal: self.internal,
            restores: self.restores,
            ops_max: if self.batching { self.batch_ops_max } else { 1 },
            rpc: self.rpc,
            exactly_once: self.exactly_once,
            zone: self.zone.clone(),
            hedge_after: self.hedge_after,
            retry_budget: self.retry_budget,
            relays: if self.forward { seeds.clone() } else { Vec::new() },
            cluster,
            credentials: self.credentials.clone().unwrap_or_else(Credentials::process_default),
        });
        let router = Router::new(seeds, context);
        let deadline = Instant::now() + self.timeout;
        let mut earlier = None;
        while let Err(error) = router.refresh(&[], deadline).await {
            let now = Instant::now();
            if now >= deadline {
                // A round that the deadline has interrupted says less than the one before it.
                return Err(earlier.unwrap_or(error));
            }
            let again = now + CONNECT_PAUSE;
            if again >= deadline || !matches!(error, Error::Unavailable { .. }) {
                return Err(error);
            }
            earlier = Some(error);
            tokio::time::sleep_until(again).await;
        }
        Ok(Client::new(router, self.timeout, self.in_flight_max, self.observer.clone()))
    }
}

/// Pause between two rounds over all addresses while none answers.
const CONNECT_PAUSE: Duration = Duration::from_millis(100);

/// Normalizes the id to the form that servers use.
fn parse_cluster(id: &str) -> Result<String> {
    let id = id.trim();
    if id.len() == 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(id.to_ascii_lowercase());
    }
    Err(Error::invalid(format!(
        "'{id}' is no cluster's id: it has 32 hexadecimal digits, and `kv status` prints it"
    )))
}
