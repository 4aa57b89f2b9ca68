//! Store-to-store messages over gRPC: two ordered streams (`lanes`) per ordered pair of stores.
//!
//! 1. Shards and the log writer call [`Transport::send`]; envelopes land in the destination's
//!    bounded queue (`queue`).
//! 2. One task per stream (`peer`) connects, sends the handshake, and packs all waiting
//!    envelopes into frames (`frame`).
//! 3. The other store's service (`server`) checks the handshake and the frames, and passes the
//!    envelopes to its [`Inbound`].
//!
//! Each snapshot uses a connection of its own (`snapshot`).
//!
//! Messages on a broken stream are lost: the store is reported unreachable once, and Raft sends
//! again what is needed. [`tune`] sets the HTTP/2 options of a tonic server for these streams.

mod connector;
pub mod frame;
mod lanes;
mod peer;
mod queue;
mod server;
mod snapshot;

/// Generated from `proto/transport.proto`.
#[allow(missing_docs, clippy::all)]
mod pb {
    include!("../../generated/flotilla.raftstore.v1.rs");
}

/// The encoded `FileDescriptorSet` of the package `flotilla.raftstore.v1`, without comments.
#[doc(hidden)]
pub const DESCRIPTORS: &[u8] = include_bytes!("../../generated/transport.descriptors");

#[cfg(test)]
mod mod_test;

pub use connector::Connector;
pub use server::PeerService;

use crate::error::StartError;
use crate::feature::FeatureGate;
use crate::health::Links;
use crate::snapshot::{RateLimiter, SnapshotId};
use crate::transport::{Blocks, Envelope, Inbound, Transport};
use crate::types::{ClusterId, StoreId};
pub use flotilla_base::http2::tune;
use flotilla_base::http2::{KEEPALIVE_INTERVAL_MS, KEEPALIVE_TIMEOUT_MS};
use flotilla_base::scope::watched;
use lanes::Lanes;
use parking_lot::{Mutex, RwLock};
pub use pb::peer_server::PeerServer;
use peer::{Lane, Peer};
use queue::QueueLimits;
use rustc_hash::{FxHashMap, FxHashSet};
use serde::{Deserialize, Serialize};
use server::StreamCount;
use std::fmt;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;

/// Version of the handshake and the frames; both ends must have the same.
pub const PROTOCOL: u32 = 3;

/// A frame with one envelope may be this large; [`crate::Config`] keeps commands below it.
pub const ENVELOPE_BYTES_MAX: usize = 8 << 20;

/// The overhead of a frame as a gRPC message, with a margin.
const PACKET_SLACK_BYTES: usize = 64 << 10;

/// Number of refusals that are kept, so that each is logged only once.
const REFUSALS_MAX: usize = 1_024;

/// Settings of the transport.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct GrpcConfig {
    /// The election timeout that the handshake reports to other stores, which log a difference. 0
    /// reports none. `kvserver` ignores this setting and reports `election_ticks` times
    /// `tick_interval_ms`. Default: `0`.
    pub election_timeout_ms: u64,
    /// Messages are packed into frames of up to this size. A larger message is sent alone. Default:
    /// `"4 MiB"`.
    pub frame_bytes_max: usize,
    /// The total size of the messages with log entries that may wait to be sent to one store.
    /// Further messages are dropped, and that store is reported to Raft as unreachable. Default:
    /// `"64 MiB"`.
    pub bulk_bytes_max: usize,
    /// Like `bulk_bytes_max`, for messages without log entries. Default: `"8 MiB"`.
    pub small_bytes_max: usize,
    /// The first wait before a broken stream is connected again, after six quick attempts. The wait
    /// doubles after each failure. Default: `"50ms"`.
    pub backoff_ms_min: u64,
    /// The longest wait between two attempts to connect. Default: `"1s"`.
    pub backoff_ms_max: u64,
    /// The time limit for connecting and for the handshake. Default: `"2s"`.
    pub handshake_timeout_ms: u64,
    /// The time between two keep-alive probes on an idle connection. Default: `"2s"`.
    pub keepalive_interval_ms: u64,
    /// If a probe has no answer after this time, the connection counts as broken. Default: `"4s"`.
    pub keepalive_timeout_ms: u64,
    /// The number of snapshots that other stores may fetch from this store at the same time.
    /// Further requests are rejected and retried later. Default: `4`.
    pub snapshot_sends_max: usize,
    /// The rate limit per second for all snapshots that this store sends. Default: `"128 MiB"`.
    pub snapshot_bytes_per_second: u64,
    /// The time limit for the next block of a snapshot. Default: `"10s"`.
    pub snapshot_timeout_ms: u64,
}

impl Default for GrpcConfig {
    fn default() -> Self {
        GrpcConfig {
            election_timeout_ms: 0,
            frame_bytes_max: 4 << 20,
            bulk_bytes_max: 64 << 20,
            small_bytes_max: 8 << 20,
            backoff_ms_min: 50,
            backoff_ms_max: 1_000,
            handshake_timeout_ms: 2_000,
            keepalive_interval_ms: KEEPALIVE_INTERVAL_MS,
            keepalive_timeout_ms: KEEPALIVE_TIMEOUT_MS,
            snapshot_sends_max: 4,
            snapshot_bytes_per_second: 128 << 20,
            snapshot_timeout_ms: 10_000,
        }
    }
}

impl GrpcConfig {
    /// Checks ranges and relations; the error names the field, its value and what is allowed.
    ///
    /// # Errors
    /// The first field that does not fit.
    pub fn validate(&self) -> Result<(), String> {
        let positive = [
            ("frame_bytes_max", self.frame_bytes_max as u64),
            ("bulk_bytes_max", self.bulk_bytes_max as u64),
            ("small_bytes_max", self.small_bytes_max as u64),
            ("backoff_ms_min", self.backoff_ms_min),
            ("handshake_timeout_ms", self.handshake_timeout_ms),
            ("keepalive_interval_ms", self.keepalive_interval_ms),
            ("keepalive_timeout_ms", self.keepalive_timeout_ms),
            ("snapshot_sends_max", self.snapshot_sends_max as u64),
            ("snapshot_bytes_per_second", self.snapshot_bytes_per_second),
            ("snapshot_timeout_ms", self.snapshot_timeout_ms),
        ];
        if let Some((field, _)) = positive.iter().find(|(_, value)| *value == 0) {
            return Err(format!("{field} = 0: must be at least 1"));
        }
        if self.frame_bytes_max > ENVELOPE_BYTES_MAX {
            return Err(format!(
                "frame_bytes_max = {}: at most {ENVELOPE_BYTES_MAX}",
                self.frame_bytes_max
            ));
        }
        if self.backoff_ms_max < self.backoff_ms_min {
            return Err(format!(
                "backoff_ms_max = {}: must not be less than backoff_ms_min = {}",
                self.backoff_ms_max, self.backoff_ms_min
            ));
        }
        Ok(())
    }

    fn queue_limits(&self) -> QueueLimits {
        QueueLimits {
            frame_bytes_max: self.frame_bytes_max,
            envelope_bytes_max: ENVELOPE_BYTES_MAX,
            bulk_bytes_max: self.bulk_bytes_max,
            small_bytes_max: self.small_bytes_max,
        }
    }

    fn backoff_min(&self) -> Duration {
        Duration::from_millis(self.backoff_ms_min)
    }

    fn backoff_max(&self) -> Duration {
        Duration::from_millis(self.backoff_ms_max)
    }

    fn handshake_timeout(&self) -> Duration {
        Duration::from_millis(self.handshake_timeout_ms)
    }

    fn keepalive_interval(&self) -> Duration {
        Duration::from_millis(self.keepalive_interval_ms)
    }

    fn keepalive_timeout(&self) -> Duration {
        Duration::from_millis(self.keepalive_timeout_ms)
    }
}

/// The status of the stream to another store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PeerStatus {
    /// The other store.
    pub store: StoreId,
    /// Its last known address.
    pub address: Option<String>,
    /// The other store has accepted the stream.
    pub connected: bool,
    /// Bytes waiting for it.
    pub queued_bytes: usize,
    /// Envelopes dropped because a queue was full, since the start.
    pub dropped_envelopes: u64,
    /// Frames sent on its streams, since the start.
    pub frames_sent: u64,
}

/// The production [`Transport`].
///
/// Callable from any thread; connections run on the tokio runtime given to [`Self::new`]. Connects
/// to a store when there are messages for it.
pub struct GrpcTransport {
    shared: Arc<TransportInner>,
    runtime: tokio::runtime::Handle,
}

/// The state that the handle, the sending tasks and the service share.
struct TransportInner {
    config: GrpcConfig,
    cluster: ClusterId,
    store: StoreId,
    inbound: RwLock<Option<Arc<dyn Inbound>>>,
    connector: OnceLock<Box<dyn Connector>>,
    peers: RwLock<FxHashMap<StoreId, Arc<Lanes>>>,
    streams: Mutex<FxHashMap<(StoreId, Lane), StreamCount>>,
    refusals: Mutex<FxHashSet<(StoreId, String)>>,
    /// Limits the number of snapshots that are sent at the same time.
    send_permits: Arc<Semaphore>,
    snapshot_rate: RateLimiter,
    features: Arc<FeatureGate>,
    /// The number of this start of the store; 0 = not set.
    start: AtomicU64,
    /// The latest start of each other store, from its handshakes.
    starts: Mutex<FxHashMap<StoreId, u64>>,
    started_at: Instant,
    closed: watch::Sender<bool>,
}

impl GrpcTransport {
    /// A transport of `store` that knows no other store yet.
    ///
    /// # Errors
    /// [`StartError::Config`] when a setting is out of range.
    pub fn new(
        config: GrpcConfig,
        cluster: ClusterId,
        store: StoreId,
        runtime: tokio::runtime::Handle,
    ) -> Result<Arc<Self>, StartError> {
        config.validate().map_err(StartError::Config)?;
        let send_permits = Arc::new(Semaphore::new(config.snapshot_sends_max));
        let snapshot_rate = RateLimiter::new(config.snapshot_bytes_per_second);
        let shared = TransportInner {
            config,
            cluster,
            store,
            inbound: RwLock::default(),
            connector: OnceLock::new(),
            peers: RwLock::default(),
            streams: Mutex::default(),
            refusals: Mutex::default(),
            send_permits,
            snapshot_rate,
            features: Arc::default(),
            start: AtomicU64::new(0),
            starts: Mutex::default(),
            started_at: Instant::now(),
            closed: watch::Sender::new(false),
        };
        let transport = Arc::new(GrpcTransport { shared: Arc::new(shared), runtime });
        let own = Arc::clone(&transport);
        flotilla_base::scope::defer(move || own.shutdown());
        Ok(transport)
    }

    /// Sets the address of `store`, as HOST:PORT. A changed address moves the stream at once; the
    /// same one has no effect. Never blocks.
    pub fn set_address(&self, store: StoreId, address: &str) {
        if store == self.shared.store {
            return;
        }
        for peer in self.lanes(store).both() {
            peer.set_address(address);
            let mut task = peer.task.lock();
            if task.is_none() && !self.shared.is_closed() {
                let body = peer::run(Arc::clone(peer), Arc::clone(&self.shared));
                *task = Some(self.runtime.spawn(watched(body)).abort_handle());
            }
        }
    }

    /// Opens all later connections with `connector`, instead of plain TCP. Call it before
    /// [`Self::set_address`]. Only the first call has an effect.
    pub fn set_connector(&self, connector: impl Connector + 'static) {
        let _ = self.shared.connector.set(Box::new(connector));
    }

    /// The feature level of the cluster. Raise it here when it is known to have risen; stores with
    /// older programs are refused from then on.
    #[must_use]
    pub fn features(&self) -> Arc<FeatureGate> {
        Arc::clone(&self.shared.features)
    }

    /// Sets the number of this start of the store, counted from 1. If two processes run as the same
    /// store, on copies of one folder, the other stores accept only the one that started last.
    pub fn set_start(&self, number: u64) {
        self.shared.start.store(number, Ordering::Release);
    }

    /// Changes [`GrpcConfig::snapshot_bytes_per_second`], also for snapshots in flight.
    pub fn set_snapshot_rate(&self, bytes_per_second: u64) {
        self.shared.snapshot_rate.set(bytes_per_second);
    }

    /// Sets the receiver of messages. Until then streams of other stores are refused as
    /// unavailable.
    pub fn set_inbound(&self, inbound: Arc<dyn Inbound>) {
        *self.shared.inbound.write() = Some(inbound);
    }

    /// The gRPC service for other stores, to be added to the server of this process; see [`tune`].
    #[must_use]
    pub fn service(self: &Arc<Self>) -> PeerServer<PeerService> {
        PeerServer::new(PeerService::new(Arc::clone(&self.shared)))
            .max_decoding_message_size(ENVELOPE_BYTES_MAX + PACKET_SLACK_BYTES)
    }

    /// Serves other stores on `listener` with a separate server, until [`Self::shutdown`]: for a
    /// process that has no other server to add [`Self::service`] to.
    ///
    /// # Errors
    /// The listener cannot be used.
    pub fn serve(self: &Arc<Self>, listener: std::net::TcpListener) -> io::Result<()> {
        listener.set_nonblocking(true)?;
        let _on_it = self.runtime.enter();
        let listener = tokio::net::TcpListener::from_std(listener)?;
        let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
        let mut closed = self.shared.closed();
        let end = async move { _ = closed.wait_for(|closed| *closed).await };
        let server = tune(Server::builder()).add_service(self.service());
        let store = self.shared.store;
        self.runtime.spawn(watched(async move {
            if let Err(error) = server.serve_with_incoming_shutdown(incoming, end).await {
                tracing::error!(store = store.0, %error, "serving other stores ended");
            }
        }));
        Ok(())
    }

    /// Every store whose address was set or that messages were sent to, by id.
    #[must_use]
    pub fn peers(&self) -> Vec<PeerStatus> {
        let mut peers: Vec<PeerStatus> =
            self.shared.peers.read().values().map(|lanes| lanes.status()).collect();
        peers.sort_by_key(|peer| peer.store);
        peers
    }

    /// The stores for which there are messages but no connection, in ascending order.
    #[must_use]
    pub fn unconnected_stores(&self) -> Vec<StoreId> {
        let peers = self.shared.peers.read();
        let unconnected = peers.iter().filter(|(_, lanes)| lanes.lack_connection());
        let mut stores: Vec<StoreId> = unconnected.map(|(store, _)| *store).collect();
        stores.sort_unstable();
        stores
    }

    /// Whether heartbeats can reach `store`, and one of its own has arrived within `time`.
    #[doc(hidden)]
    #[must_use]
    pub fn exchanges_heartbeats(&self, store: StoreId, time: Duration) -> bool {
        self.shared.peers.read().get(&store).is_some_and(|lanes| {
            lanes.control.connected.load(Ordering::Relaxed)
                && lanes.heard_at.lock().is_some_and(|at| at.elapsed() < time)
        })
    }

    /// The IP addresses at which the other stores answered last.
    #[must_use]
    pub fn peer_hosts(&self) -> Vec<std::net::IpAddr> {
        let peers = self.shared.peers.read();
        peers.values().filter_map(|lanes| lanes.both().find_map(|peer| peer.host())).collect()
    }

    /// Sets the machines towards which packets are lost or delayed. Their stores learn that too,
    /// because a receiver cannot tell lost packets from reordered ones.
    #[doc(hidden)]
    pub fn set_lossy_hosts(&self, hosts: &[std::net::IpAddr]) {
        for peer in self.shared.peers.read().values().map(|lanes| &lanes.control) {
            let is_lossy = peer.host().is_some_and(|host| hosts.contains(&host));
            peer.lossy_to.store(is_lossy, Ordering::Relaxed);
        }
    }

    /// Ends all streams in both directions and drops the [`Inbound`]. Idempotent; does not wait.
    pub fn shutdown(&self) {
        self.shared.closed.send_replace(true);
        for peer in self.shared.peers.read().values().flat_map(|lanes| lanes.both()) {
            if let Some(task) = peer.task.lock().take() {
                task.abort();
            }
            peer.queue.start_session();
            peer.queue.clear();
        }
        *self.shared.inbound.write() = None;
    }

    fn lanes(&self, store: StoreId) -> Arc<Lanes> {
        if let Some(lanes) = self.shared.peers.read().get(&store) {
            return Arc::clone(lanes);
        }
        let mut peers = self.shared.peers.write();
        let new = || Arc::new(Lanes::new(store, &self.shared.config));
        Arc::clone(peers.entry(store).or_insert_with(new))
    }

    fn push(&self, peer: &Peer, envelopes: Vec<Envelope>) {
        if envelopes.is_empty() {
            return;
        }
        let (to, pushed) = (peer.store, peer.queue.push(envelopes));
        if pushed.too_large > 0 {
            tracing::error!(
                store = self.shared.store.0,
                peer = to.0,
                bytes_max = ENVELOPE_BYTES_MAX,
                "message larger than a frame dropped"
            );
        }
        if pushed.report {
            tracing::warn!(
                store = self.shared.store.0,
                peer = to.0,
                "queue full, messages dropped"
            );
            self.shared.unreachable(to);
        }
    }
}

impl Transport for GrpcTransport {
    fn send(&self, to: StoreId, mut envelopes: Vec<Envelope>) {
        if envelopes.is_empty() || to == self.shared.store || self.shared.is_closed() {
            return;
        }
        let lanes = self.lanes(to);
        self.push(&lanes.control, lanes.take_control(&mut envelopes));
        self.push(&lanes.data, envelopes);
    }

    fn fetch(&self, from: StoreId, id: SnapshotId, first: u64) -> io::Result<Blocks> {
        let address = self.lanes(from).data.socket_address().ok_or_else(|| {
            io::Error::new(io::ErrorKind::NotConnected, format!("no address of store {from}"))
        })?;
        let shared = Arc::clone(&self.shared);
        Ok(snapshot::fetch(
            shared,
            &self.runtime,
            address,
            snapshot::SnapshotFetch { from, id, first },
        ))
    }

    fn links(&self) -> Links {
        let mut hosts = FxHashMap::<_, bool>::default();
        for peer in self.shared.peers.read().values().map(|lanes| &lanes.control) {
            let flags = [&peer.connected, &peer.lossy_to, &peer.lossy_from];
            if let [true, to, from] = flags.map(|flag| flag.load(Ordering::Relaxed)) {
                *hosts.entry(peer.host()).or_default() |= to || from;
            }
        }
        Links { lossy: hosts.values().filter(|lossy| **lossy).count(), all: hosts.len() }
    }
}

impl Drop for GrpcTransport {
    fn drop(&mut self) {
        self.shutdown();
    }
}

impl TransportInner {
    fn connector(&self) -> &dyn Connector {
        self.connector.get().map_or(&connector::Tcp, |connector| &**connector)
    }

    fn has_inbound(&self) -> bool {
        self.inbound.read().is_some()
    }

    fn deliver(&self, from: StoreId, envelopes: Vec<Envelope>) {
        let inbound = self.inbound.read().clone();
        if let Some(inbound) = inbound {
            inbound.deliver(from, envelopes);
        }
    }

    fn unreachable(&self, store: StoreId) {
        let inbound = self.inbound.read().clone();
        if let Some(inbound) = inbound {
            inbound.unreachable(store);
        }
    }

    fn connection_refused(&self, store: StoreId) {
        let inbound = self.inbound.read().clone();
        if let Some(inbound) = inbound {
            inbound.connection_refused(store);
        }
    }

    /// Reconnects to `store` without waiting for the backoff: another stream from it or to it has
    /// just begun, so it is running.
    fn retry_now(&self, store: StoreId) {
        for peer in self.peers.read().get(&store).into_iter().flat_map(|lanes| lanes.both()) {
            if !peer.connected.load(Ordering::Relaxed) {
                peer.retry.notify_one();
            }
        }
    }

    fn streams_of(&self, store: StoreId, lane: Lane) -> StreamCount {
        Arc::clone(self.streams.lock().entry((store, lane)).or_default())
    }

    /// Whether `start` is the latest known start of `store`. An older process of it may still be
    /// running.
    fn is_latest_start(&self, store: StoreId, start: u64) -> bool {
        let mut starts = self.starts.lock();
        let latest = starts.entry(store).or_default();
        *latest = start.max(*latest);
        *latest == start || start == 0
    }

    fn first_refusal(&self, from: StoreId, reason: &str) -> bool {
        let mut refusals = self.refusals.lock();
        if refusals.len() >= REFUSALS_MAX {
            refusals.clear();
        }
        refusals.insert((from, reason.to_owned()))
    }

    fn is_closed(&self) -> bool {
        *self.closed.borrow()
    }

    fn closed(&self) -> watch::Receiver<bool> {
        self.closed.subscribe()
    }
}

impl fmt::Debug for TransportInner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "transport of store {} in cluster {}", self.store, self.cluster)
    }
}
