//! Limits the connections of a server, so that it never runs out of file descriptors.
//!
//! The other descriptors are for log, data and the connections that this server opens itself. When
//! the limit is reached, the connection that has been idle for the longest is closed for the next
//! one. When all are busy, only other servers of the cluster are still accepted, up to a second
//! limit: clients are rejected, and [`Connections::is_rejecting`] says so.
//!
//! Connections on which no request ever begins are closed after a while. Later HTTP/1.1 and HTTP/2
//! have time-outs and pings of their own.

use crate::budget::Link;
use crate::context::NodeContext;
use crate::peer::{Certified, Peer};
use crate::process::log;
use crate::tls::{self, Socket};
use futures::Stream;
use futures::stream;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use prometheus::{IntCounter, IntGauge, Registry};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, timeout};
use tonic::transport::server::Connected;

/// Of all descriptors: one in so many is for an incoming connection, ...
const CLIENTS_SHARE: usize = 4;
/// ... and one in so many for a server of the cluster that comes when those are taken.
const SERVERS_SHARE: usize = 16;
/// The least number of connections, whatever the limit of descriptors.
const CONNECTIONS_MIN: usize = 8;
/// No HTTP request and no HTTP/2 preface is shorter. Who has sent less after [`PREFACE_TIMEOUT`] is
/// silent.
const PREFACE_BYTES_MIN: usize = 16;
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for a connection to close before another one is closed as well.
const END_TIMEOUT: Duration = Duration::from_millis(100);
/// Pause after the system had no descriptor, or no memory, for a new connection.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// A connection that was idle for less than this is not closed: the next request may be on its way.
const IDLE_MIN: Duration = Duration::from_millis(500);
/// The server counts as rejecting clients once it has done so for this long, ...
const REJECTING_AFTER: Duration = Duration::from_secs(2);
/// ... until it has rejected none for this long.
const REJECTING_FOR: Duration = Duration::from_secs(10);

/// These need no TLS in any mode, because many probes have none.
const HEALTH_PAGES: [&str; 3] = ["/livez", "/readyz", "/healthz"];
const HEALTH_SERVICE: &str = "/grpc.health.v1.Health/";

const OPEN: &str = "flotilla_server_connections";
const MOST: &str = "flotilla_server_connections_max";
const CLOSED: &str = "flotilla_server_connections_closed_total";
const REFUSED: &str = "flotilla_server_connections_refused_total";
const DESCRIPTORS: &str = "process_max_fds";

/// All incoming connections of a server, and their limits.
pub struct Connections {
    node: Arc<NodeContext>,
    /// Limit for clients and servers.
    max: AtomicUsize,
    /// The limit of open files, on which the limits depend.
    descriptors: usize,
    open: Mutex<OpenConnections>,
    /// Notified when a connection has ended.
    ended: Notify,
    /// When the first and the last client of the present series were rejected.
    rejections: Mutex<Option<(Instant, Instant)>>,
    metrics: ConnectionMetrics,
}

#[derive(Default)]
struct OpenConnections {
    next_number: u64,
    connections: BTreeMap<u64, Arc<ConnectionState>>,
}

struct ConnectionMetrics {
    registry: Registry,
    open: IntGauge,
    most: IntGauge,
    closed: IntCounter,
    refused: IntCounter,
}

impl ConnectionMetrics {
    fn new(descriptors: usize, node: &NodeContext) -> prometheus::Result<ConnectionMetrics> {
        let registry = Registry::new();
        let open = IntGauge::new(OPEN, "Connections that others opened to this server")?;
        let closed = IntCounter::new(CLOSED, "Idle connections closed for new ones, or silent")?;
        let refused = IntCounter::new(REFUSED, "Connections refused at the limit")?;
        let most = IntGauge::new(MOST, "The limit of connections")?;
        let files = IntGauge::new(DESCRIPTORS, "The limit of open files")?;
        files.set(i64::try_from(descriptors).unwrap_or(i64::MAX));
        for gauge in [&open, &most, &files] {
            registry.register(Box::new(gauge.clone()))?;
        }
        for counter in [&closed, &refused, &log::lost_lines()] {
            registry.register(Box::new(counter.clone()))?;
        }
        node.resources().budget.register(&registry)?;
        Ok(ConnectionMetrics { registry, open, most, closed, refused })
    }
}

impl Connections {
    /// For a port of `node`. `max`: connections at once; by default a quarter of the node's file
    /// descriptors, and never more than three quarters.
    #[must_use]
    pub fn new(max: Option<usize>, node: &Arc<NodeContext>) -> Arc<Connections> {
        Connections::with_descriptors(node.claim_descriptors(), max, Arc::clone(node))
    }

    fn with_descriptors(
        descriptors: usize,
        max: Option<usize>,
        node: Arc<NodeContext>,
    ) -> Arc<Self> {
        let connections = Connections {
            max: AtomicUsize::new(0),
            descriptors,
            open: Mutex::default(),
            ended: Notify::new(),
            rejections: Mutex::default(),
            metrics: ConnectionMetrics::new(descriptors, &node).expect("the names are valid"),
            node,
        };
        connections.set_max(max);
        Arc::new(connections)
    }

    /// Changes the limit. Open connections stay, but each new one first closes idle ones that are
    /// above the limit.
    pub fn set_max(&self, wanted: Option<usize>) {
        let descriptors = self.descriptors;
        let most = descriptors / 4 * 3;
        let max = wanted.unwrap_or(descriptors / CLIENTS_SHARE).min(most).max(CONNECTIONS_MIN);
        if let Some(wanted) = wanted.filter(|wanted| *wanted > max) {
            tracing::warn!(
                wanted,
                max,
                descriptors,
                "fewer connections: raise the limit of open files"
            );
        }
        self.max.store(max, Ordering::Relaxed);
        self.metrics.most.set(i64::try_from(max).unwrap_or(i64::MAX));
    }

    fn max(&self) -> usize {
        self.max.load(Ordering::Relaxed)
    }

    /// The limit once only other servers are accepted.
    fn max_with_servers(&self) -> usize {
        self.max() + (self.descriptors / SERVERS_SHARE).max(CONNECTIONS_MIN)
    }

    /// The number of open connections, as a gauge that stays current.
    #[must_use]
    pub fn open_gauge(&self) -> IntGauge {
        self.metrics.open.clone()
    }

    /// The metrics of the connections, with others that every server has.
    #[must_use]
    pub fn metrics(&self) -> Registry {
        self.metrics.registry.clone()
    }

    /// Whether clients are rejected because all connections are busy, and not only for a moment.
    #[must_use]
    pub fn is_rejecting(&self) -> bool {
        let rejections = *self.rejections.lock();
        rejections.is_some_and(|(first, last)| {
            last.elapsed() < REJECTING_FOR && last - first >= REJECTING_AFTER
        })
    }

    /// The connections that come on `listener`.
    pub fn accept(
        self: &Arc<Self>,
        listener: TcpListener,
    ) -> impl Stream<Item = io::Result<Connection>> + Send + use<> {
        let mut sweep = interval(SWEEP_INTERVAL);
        sweep.set_missed_tick_behavior(MissedTickBehavior::Delay);
        stream::unfold(
            (Arc::clone(self), listener, sweep),
            |(connections, listener, mut sweep)| async move {
                let next = connections.next(&listener, &mut sweep).await;
                Some((Ok(next), (connections, listener, sweep)))
            },
        )
    }

    async fn next(self: &Arc<Self>, listener: &TcpListener, sweep: &mut Interval) -> Connection {
        let mut failing = false;
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                _ = sweep.tick() => {
                    self.close_silent();
                    continue;
                }
            };
            match accepted {
                Ok((stream, address)) => {
                    // Without this option the connection is only slower.
                    let _ = stream.set_nodelay(true);
                    self.free_slot().await;
                    if let Some(connection) =
                        self.register(stream, Peer { address, tls: false, certified: None })
                    {
                        return connection;
                    }
                }
                Err(error) if is_client_abort(&error) => {}
                Err(error) => {
                    if !std::mem::replace(&mut failing, true) {
                        tracing::warn!(%error, "connections cannot be accepted");
                    }
                    self.record_rejection();
                    self.close_longest_idle();
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    /// Closes idle connections until there is space for one more, or none is idle.
    async fn free_slot(&self) {
        loop {
            let ended = self.ended.notified();
            if self.open.lock().connections.len() < self.max() || !self.close_longest_idle() {
                return;
            }
            // It ends as soon as its task runs. If that takes too long, another one is closed.
            let _ = timeout(END_TIMEOUT, ended).await;
        }
    }

    fn register(self: &Arc<Self>, stream: TcpStream, peer: Peer) -> Option<Connection> {
        let mut open = self.open.lock();
        if open.connections.len() >= self.max_with_servers() {
            drop(open);
            self.record_rejection();
            return None;
        }
        let conn = Arc::new(ConnectionState {
            owner: Arc::clone(self),
            number: open.next_number,
            peer,
            tls_peer: OnceLock::new(),
            plaintext: OnceLock::new(),
            over_limit: open.connections.len() >= self.max(),
            received: AtomicUsize::new(0),
            calls: AtomicUsize::new(0),
            idle_since: Mutex::new(Instant::now()),
            closing: AtomicBool::new(false),
            waker: AtomicWaker::new(),
            link: OnceLock::new(),
            protocol_state: OnceLock::new(),
        });
        open.next_number += 1;
        open.connections.insert(conn.number, Arc::clone(&conn));
        self.metrics.open.set(open.connections.len() as i64);
        drop(open);
        let state = Arc::clone(&conn);
        let stream =
            Socket::new(self.node.tls().cloned(), stream, conn.peer.address, move |peer| {
                _ = state.tls_peer.set(peer)
            });
        Some(Connection { stream, handle: ConnectionHandle(conn) })
    }

    fn record_rejection(&self) {
        self.metrics.refused.inc();
        self.node.resources().budget.count_busy("server.connections_max");
        let now = Instant::now();
        let mut rejections = self.rejections.lock();
        let before = rejections.filter(|(_, last)| last.elapsed() < REJECTING_FOR);
        *rejections = Some((before.map_or(now, |(first, _)| first), now));
        drop(rejections);
        if before.is_none() {
            let open = self.open.lock().connections.len();
            tracing::warn!(open, max = self.max(), "clients are refused: no connection is free");
        }
    }

    /// Closes the connection that has been idle for the longest; `false` if all are busy.
    fn close_longest_idle(&self) -> bool {
        let open = self.open.lock();
        let idle = |conn: &&Arc<ConnectionState>| {
            conn.is_idle() && conn.idle_since.lock().elapsed() >= IDLE_MIN
        };
        let idle = open.connections.values().filter(idle);
        let longest_idle = idle.min_by_key(|conn| *conn.idle_since.lock()).cloned();
        drop(open);
        if let Some(conn) = &longest_idle {
            conn.end();
        }
        longest_idle.is_some()
    }

    /// Closes all connections, also those with running calls.
    pub fn close_all(&self) {
        let all: Vec<_> = self.open.lock().connections.values().cloned().collect();
        all.iter().for_each(|conn| conn.end());
    }

    fn close_silent(&self) {
        let silent = |conn: &&Arc<ConnectionState>| {
            conn.is_idle()
                && conn.received.load(Ordering::Relaxed) < PREFACE_BYTES_MIN
                && conn.idle_since.lock().elapsed() >= PREFACE_TIMEOUT
        };
        let silent: Vec<_> =
            self.open.lock().connections.values().filter(silent).cloned().collect();
        silent.iter().for_each(|conn| conn.end());
    }
}

/// The client gave up before the connection was accepted: this is no error of the server.
fn is_client_abort(error: &io::Error) -> bool {
    use ErrorKind::{ConnectionAborted, ConnectionReset, Interrupted, TimedOut, WouldBlock};
    let kinds = [ConnectionAborted, ConnectionReset, Interrupted, TimedOut, WouldBlock];
    kinds.contains(&error.kind())
}

/// The state of a connection.
struct ConnectionState {
    owner: Arc<Connections>,
    number: u64,
    peer: Peer,
    /// Replaces `peer` after a TLS handshake, which comes before the first request.
    tls_peer: OnceLock<Peer>,
    /// Set by the first plaintext request that is not a health check, if the server has TLS.
    plaintext: OnceLock<tls::Entry>,
    /// Accepted when the limit for clients was reached: only for other servers.
    over_limit: bool,
    /// Bytes received, counted only up to [`PREFACE_BYTES_MIN`].
    received: AtomicUsize,
    /// Calls whose response is not complete.
    calls: AtomicUsize,
    /// When it was accepted, or its last call ended.
    idle_since: Mutex<Instant>,
    closing: AtomicBool,
    waker: AtomicWaker,
    link: OnceLock<Arc<Link>>,
    protocol_state: OnceLock<Box<dyn std::any::Any + Send + Sync>>,
}

impl ConnectionState {
    fn is_idle(&self) -> bool {
        self.calls.load(Ordering::Relaxed) == 0 && !self.closing.load(Ordering::Relaxed)
    }

    /// Makes its task read an end of file, as if the other side had closed it.
    fn end(&self) {
        self.owner.metrics.closed.inc();
        self.closing.store(true, Ordering::Release);
        self.waker.wake();
    }
}

/// The connection of a request, among the extensions of each request.
#[derive(Clone)]
pub struct ConnectionHandle(Arc<ConnectionState>);

impl ConnectionHandle {
    #[must_use]
    pub fn peer(&self) -> &Peer {
        self.0.tls_peer.get().unwrap_or(&self.0.peer)
    }

    /// A number that no other connection of this port has.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.0.number
    }

    /// Whether the server has decided to close it. Requests may still be read from it.
    #[must_use]
    pub fn is_closing(&self) -> bool {
        self.0.closing.load(Ordering::Acquire)
    }

    /// What the port's protocol remembers about this connection.
    #[must_use]
    pub fn protocol_state<T: Default + Send + Sync + 'static>(&self) -> &T {
        let state = self.0.protocol_state.get_or_init(|| Box::new(T::default()));
        state.downcast_ref().expect("a port has one type of state")
    }

    /// What this connection holds of the memory budget.
    #[must_use]
    pub fn link(&self) -> &Arc<Link> {
        self.0.link.get_or_init(|| {
            Link::new(&self.0.owner.node.resources().budget, self.peer().address.ip())
        })
    }

    /// A reference that can be upgraded until the connection and all its requests have ended.
    #[must_use]
    pub fn downgrade(&self) -> std::sync::Weak<dyn std::any::Any + Send + Sync> {
        Arc::<ConnectionState>::downgrade(&self.0)
    }

    /// A call begins; it lasts until the value is dropped.
    pub(super) fn call(&self) -> ActiveCall {
        self.0.calls.fetch_add(1, Ordering::Relaxed);
        ActiveCall(Arc::clone(&self.0))
    }

    /// Whether this connection is beyond the limit for clients, and is not that of a node. A node's
    /// connection for a client that it `relays` counts as the client's.
    pub(super) fn is_over_limit(&self, relays: impl FnOnce() -> bool) -> bool {
        self.0.over_limit && (self.peer().certified != Some(Certified::Node) || relays())
    }

    /// Whether a request for `path` must be refused because it has no TLS. A plaintext connection
    /// that is served is counted.
    pub(super) fn lacks_tls(&self, path: &str) -> bool {
        let Some(tls) = self.0.owner.node.tls() else { return false };
        if self.peer().tls || HEALTH_PAGES.contains(&path) || path.starts_with(HEALTH_SERVICE) {
            return false;
        }
        if tls.mode() == tls::Mode::Require {
            return true;
        }
        self.0.plaintext.get_or_init(|| tls.record_plaintext(self.0.peer.address));
        false
    }

    pub(super) fn record_rejection(&self) {
        self.0.owner.record_rejection();
    }
}

/// A running call. Its connection counts as busy until this is dropped.
pub(super) struct ActiveCall(Arc<ConnectionState>);

impl Drop for ActiveCall {
    fn drop(&mut self) {
        *self.0.idle_since.lock() = Instant::now();
        self.0.calls.fetch_sub(1, Ordering::Relaxed);
    }
}

/// An accepted connection.
pub struct Connection {
    stream: Socket,
    handle: ConnectionHandle,
}

impl Connected for Connection {
    type ConnectInfo = ConnectionHandle;

    fn connect_info(&self) -> ConnectionHandle {
        self.handle.clone()
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        flotilla_base::scope::report_if_unwinding();
        let ConnectionState { owner, number, .. } = &*self.handle.0;
        let mut open = owner.open.lock();
        open.connections.remove(number);
        owner.metrics.open.set(open.connections.len() as i64);
        drop(open);
        owner.ended.notify_waiters();
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        let conn = &self.handle.0;
        if read.is_pending() {
            conn.waker.register(context.waker());
            if conn.closing.load(Ordering::Acquire) {
                return Poll::Ready(Ok(()));
            }
        } else if conn.received.load(Ordering::Relaxed) < PREFACE_BYTES_MIN {
            conn.received.fetch_add(buffer.filled().len() - before, Ordering::Relaxed);
        }
        read
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::StreamExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    struct Server {
        connections: Arc<Connections>,
        address: std::net::SocketAddr,
        incoming: Pin<Box<dyn Stream<Item = io::Result<Connection>> + Send>>,
    }

    impl Server {
        async fn new(descriptors: usize) -> Server {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let node = NodeContext::unsecured(Arc::default());
            let connections = Connections::with_descriptors(descriptors, None, node);
            let incoming = Box::pin(connections.accept(listener));
            Server { connections, address, incoming }
        }

        /// Connects a client. The server's end is read until it is closed.
        async fn connect(&mut self) -> (TcpStream, ConnectionHandle) {
            for conn in self.connections.open.lock().connections.values() {
                *conn.idle_since.lock() -= IDLE_MIN;
            }
            let client = TcpStream::connect(self.address).await.unwrap();
            let mut connection = self.incoming.next().await.unwrap().unwrap();
            let handle = connection.connect_info();
            tokio::spawn(async move { connection.read_to_end(&mut Vec::new()).await });
            (client, handle)
        }
    }

    #[tokio::test]
    async fn the_quietest_makes_room_and_a_busy_one_does_not() {
        let mut server = Server::new(64).await;
        assert_eq!((server.connections.max(), server.connections.max_with_servers()), (16, 24));
        let (mut busy, handle) = server.connect().await;
        let call = handle.call();
        let mut idle = Vec::new();
        for _ in 0..40 {
            idle.push(server.connect().await);
        }
        assert!(server.connections.open.lock().connections.len() <= 16);
        assert!(!server.connections.is_rejecting());
        assert_eq!(idle[0].0.read(&mut [0]).await.unwrap(), 0, "the first was closed");
        assert!(timeout(Duration::from_millis(20), busy.read(&mut [0])).await.is_err());
        let calls: Vec<ActiveCall> = idle.iter().map(|(_, handle)| handle.call()).collect();
        // All of them are busy: what comes now is for servers only.
        let late = server.connect().await;
        assert!(late.1.is_over_limit(|| false));
        drop((call, calls));
    }

    #[tokio::test]
    async fn who_never_says_a_word_is_closed() {
        let mut server = Server::new(1_000).await;
        let (mut silent, _) = server.connect().await;
        let (mut polite, handle) = server.connect().await;
        polite.write_all(b"GET / HTTP/1.1\r\n").await.unwrap();
        while handle.0.received.load(Ordering::Relaxed) < PREFACE_BYTES_MIN {
            tokio::task::yield_now().await;
        }
        server.connections.close_silent();
        assert!(
            timeout(Duration::from_millis(20), silent.read(&mut [0])).await.is_err(),
            "not yet"
        );
        for conn in server.connections.open.lock().connections.values() {
            *conn.idle_since.lock() -= PREFACE_TIMEOUT;
        }
        server.connections.close_silent();
        assert_eq!(silent.read(&mut [0]).await.unwrap(), 0);
        assert!(timeout(Duration::from_millis(20), polite.read(&mut [0])).await.is_err());
    }
}
