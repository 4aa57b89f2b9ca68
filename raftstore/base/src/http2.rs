//! The HTTP/2 options that every server's port and the transport between stores share.

use crate::scope;
use futures::future::BoxFuture;
use std::time::Duration;
use tonic::transport::{Endpoint, Server};

/// How often a silent connection is probed.
pub const KEEPALIVE_INTERVAL_MS: u64 = 2_000;
/// How long a probe may stay unanswered until the connection counts as broken.
pub const KEEPALIVE_TIMEOUT_MS: u64 = 4_000;
/// The flow control window of one stream.
pub const STREAM_WINDOW_BYTES: u32 = 8 << 20;
/// The flow control window of one connection.
pub const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
const HTTP2_FRAME_BYTES_MAX: u32 = 1 << 20;

/// Limit of HTTP/2 streams that clients reset before the server accepted them. With more of them
/// the server closes the connection, with all other calls on it; so many can accumulate while a
/// server is stalled.
const RESET_STREAMS_MAX: usize = 1 << 16;

/// Sets the HTTP/2 options of `server` for frames of several MiB: large windows, large HTTP/2
/// frames, no delay, and keepalive probes that close connections of stores that are gone.
#[must_use]
pub fn tune(server: Server) -> Server {
    server
        .tcp_nodelay(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(HTTP2_FRAME_BYTES_MAX)
        .http2_max_pending_accept_reset_streams(Some(RESET_STREAMS_MAX))
        .http2_keepalive_interval(Some(Duration::from_millis(KEEPALIVE_INTERVAL_MS)))
        .http2_keepalive_timeout(Some(Duration::from_millis(KEEPALIVE_TIMEOUT_MS)))
}

/// Makes the tasks of the endpoint's connections [`watched`](scope::watched) ones.
#[must_use]
pub fn watch_tasks(endpoint: Endpoint) -> Endpoint {
    endpoint.executor(WatchingExecutor)
}

struct WatchingExecutor;

impl hyper::rt::Executor<BoxFuture<'static, ()>> for WatchingExecutor {
    fn execute(&self, task: BoxFuture<'static, ()>) {
        tokio::spawn(scope::watched(task));
    }
}
