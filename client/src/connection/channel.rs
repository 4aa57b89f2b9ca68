//! Opens gRPC connections: HTTP/2 settings, message limits, and the cluster's name in every
//! request.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::FutureExt;
use rand::RngExt;
use tokio::time::Instant;
use tonic::Request;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Endpoint;

use super::contact::Contact;
use super::detector::CHECK_AFTER;
use super::detours::Detours;
use super::recent::Recent;
use super::secure_channel::{Channel, FORWARD_METADATA};
use super::shared::SharedConnections;
use super::status::{is_refusal_of, is_wrong_cluster};
use crate::pb::{self, kv_client::KvClient};
use crate::security::{Credentials, is_tls_error};
use crate::simulation;

/// A page of a scan holds at most 4 MiB of records and a frame may hold several answers.
pub(crate) const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// HTTP/2 flow-control window of a stream. With the default (64 KiB) a stream would often wait for
/// a round trip.
pub(super) const WINDOW_BYTES: u32 = 8 << 20;
/// An unanswered keep-alive ping closes the connection after both times together, so that a store
/// which was cut off is noticed even when nothing is sent to it.
pub(super) const PING_INTERVAL: Duration = Duration::from_secs(1);
pub(super) const PING_TIMEOUT: Duration = Duration::from_secs(3);
/// A working connection has brought the answer to a ping by then.
pub(super) const DEAD_AFTER: Duration = PING_INTERVAL.saturating_add(CHECK_AFTER);
/// In a probe, the direct way starts this long before the first relay, and each relay before the next.
pub(super) const HEAD_START: Duration = Duration::from_millis(150);
/// Timeout for opening a connection and its stream.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// From this feature level on, every store forwards.
pub(super) const FORWARD_LEVEL: u32 = 4;

/// In the metadata of a call: the id of the cluster for which it is meant.
pub const CLUSTER_METADATA: &str = "flotilla-cluster";

/// In the metadata of a call: the caller is a server. Only metrics depend on it.
pub const INTERNAL_METADATA: &str = "flotilla-internal";

/// In the metadata of a call: it has only renewals, so the user's quotas do not refuse it.
pub const RENEWALS_METADATA: &str = "flotilla-renewals";

/// How operations are sent to a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Rpc {
    /// Many operations in flight on one bidirectional gRPC stream a store.
    #[default]
    Stream,
    /// One gRPC call an operation; never batched. Slower; useful behind proxies that cut streams.
    Unary,
}

/// A connection for unary calls. It ends when this is dropped and its calls have ended.
pub(crate) type Sender = h2::client::SendRequest<bytes::Bytes>;

/// A kind of stream. Each has a connection of its own, so that it never waits behind another.
#[derive(Clone, Copy)]
pub(super) enum Lane {
    Requests,
    Renewals,
    Watches,
}

/// Settings and state that all tasks of one client share.
pub(crate) struct ClientContext {
    /// Largest number of operations in a frame; 1 when batching is off.
    pub(crate) ops_max: usize,
    pub(crate) rpc: Rpc,
    pub(crate) exactly_once: bool,
    pub(crate) zone: Option<String>,
    pub(crate) hedge_after: Option<Duration>,
    pub(crate) retry_budget: u32,
    /// The stores through which all others are reached; empty without forwarding.
    pub(crate) relays: Vec<String>,
    pub(crate) detours: Detours,
    pub(crate) contact: Contact,
    /// The highest feature level that routes have named.
    pub(crate) level: AtomicU32,
    /// The user for whom a server makes the calls.
    pub(crate) user: Option<MetadataValue<Ascii>>,
    /// The client belongs to a server.
    pub(crate) internal: bool,
    /// The requests are part of a restore.
    pub(crate) restores: bool,
    /// The cluster's id, set by the caller or taken from the first routes. It never changes
    /// afterwards.
    pub(crate) cluster: OnceLock<String>,
    pub(crate) credentials: Credentials,
    pub(crate) recent: Recent<Channel, ConnectError>,
    /// The connections to relays: for each [`Lane`], and for unary calls.
    pub(crate) lanes: [SharedConnections<Channel>; 3],
    pub(crate) unary_lane: SharedConnections<Sender>,
}

/// Why a connection was not opened.
#[derive(Clone)]
pub(crate) struct ConnectError {
    /// The message for users.
    pub(crate) text: String,
    /// The TLS handshake has failed because of a certificate or a setting.
    pub(crate) is_tls: bool,
}

impl From<ConnectError> for String {
    fn from(error: ConnectError) -> String {
        error.text
    }
}

impl ClientContext {
    /// Wraps a message and names the cluster in its metadata, once it is known.
    pub(crate) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(user) = &self.user {
            request.metadata_mut().insert(super::USER_METADATA, user.clone());
        }
        if self.internal {
            request.metadata_mut().insert(INTERNAL_METADATA, MetadataValue::from_static("1"));
        }
        if let Some(cluster) = self.cluster.get()
            && let Ok(value) = cluster.parse::<MetadataValue<Ascii>>()
        {
            request.metadata_mut().insert(CLUSTER_METADATA, value);
        }
        request
    }

    /// The same for a call on a [connection](Self::channel) to the store at `address`.
    pub(crate) fn request_to<T>(&self, address: &str, message: T) -> Request<T> {
        self.request_for(self.is_relayed(address).then_some(address), message)
    }

    /// The same for a call that the server may have to forward.
    pub(crate) fn request_for<T>(&self, forward_to: Option<&str>, message: T) -> Request<T> {
        let mut request = self.request(message);
        if let Some(Ok(value)) = forward_to.map(str::parse) {
            request.metadata_mut().insert(FORWARD_METADATA, value);
        }
        request
    }

    pub(crate) fn is_relayed(&self, address: &str) -> bool {
        self.way_to(address) != address
    }

    /// Whether calls go directly to the store at `address`, although that has never worked for any store.
    pub(crate) fn may_need_relay(&self, address: &str) -> bool {
        self.detours.is_unproven(address) && !self.is_relayed(address)
    }

    /// The store at `address` has accepted a stream.
    pub(super) fn note_stream(&self, address: &str) {
        if self.relays.is_empty() {
            self.detours.note_reached(&self.way_to(address));
        }
    }

    #[inline]
    pub(crate) fn has_level(&self, level: u32) -> bool {
        self.level.load(Ordering::Relaxed) >= level
    }

    /// The servers to try as a detour to `address`. None if the caller has chosen the relays, or if no
    /// server has named the cluster's level: the first release would answer a probe itself.
    pub(super) fn relay_candidates(&self, address: &str) -> Vec<String> {
        match self.relays.is_empty() && self.has_level(FORWARD_LEVEL) {
            true => self.detours.candidates(address),
            false => Vec::new(),
        }
    }

    /// A new connection to the store at `address`, or the shared one to its relay.
    pub(super) async fn channel(&self, address: &str, lane: Lane) -> Result<Arc<Channel>, String> {
        let way = self.way_to(address);
        let open = self.direct_channel(&way);
        if way == address {
            return open.await.map(Arc::new);
        }
        let works = |channel: &Channel| channel.silence() < DEAD_AFTER;
        self.lanes[lane as usize].get(&way, &self.credentials, works, open).await
    }

    /// Opens a connection to `address` itself, within [`CONNECT_TIMEOUT`] after its turn has come.
    pub(crate) async fn direct_channel(&self, address: &str) -> Result<Channel, String> {
        Ok(self.opening(address).await?)
    }

    /// The retries for all stores meet at a tunnel, so a failing one limits its new connections.
    fn opening(
        &self,
        address: &str,
    ) -> impl Future<Output = Result<Channel, ConnectError>> + use<> {
        let tunnel = self.detours.tunnel(address);
        let (address, credentials) = (address.to_owned(), self.credentials.clone());
        async move {
            while let Some(Err(at)) = tunnel.as_ref().map(|it| it.lock().admit(Instant::now())) {
                tokio::time::sleep_until(at).await;
            }
            let opened = open(address, credentials).await;
            if let (Some(tunnel), Err(_)) = (&tunnel, &opened) {
                tunnel.lock().on_failure();
            }
            opened
        }
    }

    /// `address`, or that of a store that forwards there.
    pub(crate) fn way_to(&self, address: &str) -> String {
        self.detours.relay(address).unwrap_or_else(|| self.usual_way_to(address).to_owned())
    }

    /// The same without a detour.
    pub(super) fn usual_way_to<'a>(&'a self, address: &'a str) -> &'a str {
        match !self.relays.is_empty() && self.relays.iter().all(|relay| relay != address) {
            true => &self.relays[simulation::rng().random_range(0..self.relays.len())],
            false => address,
        }
    }

    /// Asks the server at `address` for routes. With TLS, it uses a recent connection if there is one.
    pub(crate) async fn routes(
        &self,
        address: &str,
        request: pb::RoutesRequest,
    ) -> Result<Result<pb::RoutesResponse, tonic::Status>, ConnectError> {
        self.routes_through(&self.way_to(address), address, request).await
    }

    /// The same on a connection to `way`.
    pub(super) async fn routes_through(
        &self,
        way: &str,
        address: &str,
        request: pb::RoutesRequest,
    ) -> Result<Result<pb::RoutesResponse, tonic::Status>, ConnectError> {
        let ask = |channel| {
            let request = self.request_for((way != address).then_some(address), request.clone());
            self.routes_on(channel, way, request)
        };
        let apart = async {
            // A detour is probed all the time, and a new connection through a tunnel is expensive.
            let is_tunnel = way != address && !self.detours.is_store(way);
            let channel = match self.credentials.has_tls() || is_tunnel {
                true => self.recent.get(way, self.opening(way)).await?,
                false => self.opening(way).await?,
            };
            Ok(ask(channel).await)
        };
        // Watchers need no further connection for their probes.
        let of_watches = self.lanes[Lane::Watches as usize].in_use(way).filter(|_| way != address);
        let Some(channel) = of_watches else { return apart.await };
        simulation::select! {
            routes = ask(Channel::clone(&channel)) => Ok(routes),
            routes = until_blocked(&channel).then(|()| apart) => routes,
        }
    }

    async fn routes_on(
        &self,
        channel: Channel,
        way: &str,
        request: Request<pb::RoutesRequest>,
    ) -> Result<pb::RoutesResponse, tonic::Status> {
        let sent = Instant::now();
        let routes = kv_client(channel).routes(request).await;
        if routes.is_ok() {
            self.detours.note_round_trip(way, sent.elapsed());
        }
        // A status with a cause comes from the connection, not from the server.
        if let Err(status) = &routes
            && std::error::Error::source(status).is_some()
        {
            self.recent.forget(way);
            if let Some(tunnel) = self.detours.tunnel(way) {
                tunnel.lock().on_failure();
            }
        }
        let routes = routes.map(tonic::Response::into_inner);
        self.note_routes(way, &routes);
        routes
    }

    /// Learns from the answer of `server` whether the cluster is reachable.
    fn note_routes(&self, server: &str, answer: &Result<pb::RoutesResponse, tonic::Status>) {
        match answer {
            Err(status) if is_wrong_cluster(status) => {
                self.contact.note_other_cluster(format!("{server}: {}", status.message()));
            }
            Err(status) if !is_refusal_of(status, self.cluster.get()) => {}
            _ => {
                self.contact.note_answer();
                self.detours.note_reached(server);
            }
        }
    }

    /// Stores the cluster's id from a response. `Err` when the server belongs to another cluster
    /// than the known one.
    pub(crate) fn learn_cluster(&self, name: &str, address: &str) -> Result<(), String> {
        if name.is_empty() {
            return Ok(());
        }
        let known = self.cluster.get_or_init(|| name.to_owned());
        if known == name {
            return Ok(());
        }
        Err(format!("{address} belongs to cluster {name}, this client to {known}"))
    }
}

async fn open(address: String, credentials: Credentials) -> Result<Channel, ConnectError> {
    let channel = Channel::lazy(&address, &credentials)
        .map_err(|text| ConnectError { text, is_tls: false })?;
    channel.connected().await.map_err(|error| ConnectError {
        text: format!("cannot connect to {address}: {}", root_cause(&error)),
        is_tls: is_tls_error(&error),
    })
}

/// Ends when a new connection would answer sooner than `channel`, which is dead or carries large messages.
/// A server that is only slow gets no further connection.
async fn until_blocked(channel: &Channel) {
    const LARGE_BYTES: u64 = 8 << 10;
    loop {
        let before = channel.bytes_received();
        tokio::time::sleep(HEAD_START).await;
        if channel.bytes_received() >= before + LARGE_BYTES || channel.silence() >= DEAD_AFTER {
            return;
        }
    }
}

fn kv_client(channel: Channel) -> KvClient<Channel> {
    KvClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

impl Channel {
    /// [`Channel::new`] with the client's HTTP/2 settings. Fails if `address` is not `HOST:PORT`.
    pub fn lazy(address: &str, credentials: &Credentials) -> Result<Channel, String> {
        Channel::lazy_with(address, credentials, |endpoint| endpoint)
    }

    /// The same with other settings.
    #[doc(hidden)]
    pub fn lazy_with(
        address: &str,
        credentials: &Credentials,
        change: impl FnOnce(Endpoint) -> Endpoint,
    ) -> Result<Channel, String> {
        Ok(Channel::new(change(endpoint(address)?), CONNECT_TIMEOUT, credentials))
    }
}

fn endpoint(address: &str) -> Result<Endpoint, String> {
    Ok(Endpoint::from_shared(format!("http://{address}"))
        .map_err(|error| format!("address {address:?} is not HOST:PORT: {error}"))?
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(2 * WINDOW_BYTES)
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .keep_alive_while_idle(true))
}

/// The message of a status, or the innermost cause when it has none.
pub(crate) fn describe(status: &tonic::Status) -> String {
    let cause = root_cause(status);
    if status.message().is_empty() || cause.contains(status.message()) {
        cause
    } else {
        status.message().to_owned()
    }
}

/// The innermost error is the useful one ("Connection refused"); the outer ones only say "transport
/// error".
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    cause.to_string()
}
