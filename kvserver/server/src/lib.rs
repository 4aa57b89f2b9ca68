//! What every server needs: a store, a placement member or a gate. It has no Raft and no RocksDB.
//!
//! - `process` has log lines, signals and the last message, and `describe` the
//!   file that SIGUSR2 asks for. `units` reads a settings file, with units for sizes and times.
//!   `sources` knows where each setting comes from.
//! - `context` has what the parts of one node share, also if a process has several nodes. `runtime` starts a node's threads.
//! - One port serves gRPC and HTTP/1.1. `connections` accepts as many as the process has file descriptors for. `router`
//!   answers from the start of the process on: with health pages and refusals until the server takes requests.
//!   `health` has the phase of a server, and reports it to probes. `gateway` is the JSON API.
//!   `grpc` checks that a call follows the protocol, `hosts` checks the `Host` of a page, and `reflection` lists the services.
//!   `relay` passes calls on to other stores. `tls` has the certificates, their reloading, and the handshakes.
//! - `security` is the first step of a start, and creates the context. `exposure` decides there whether callers need an identity.
//! - `access` identifies the caller of each request, and checks its grants. `security_report` is for monitoring.
//! - `budget` bounds the memory that requests, answers and subscriptions take. `quota` limits each user. Each node has its own `resources` for both.
//! - `requests` counts requests and logs the slow ones. `reload` applies changed settings. `metrics` reports both.

pub mod access;
pub mod audit;
pub mod budget;
pub mod build_info;
pub mod caught_up;
pub mod connections;
pub mod context;
pub mod describe;
mod diagnostics;
pub mod drain;
mod exposition;
pub mod exposure;
pub mod gateway;
mod grpc;
pub mod health;
pub mod hosts;
pub mod metrics;
pub mod peer;
pub mod planned_stop;
pub mod process;
pub mod quota;
pub mod reflection;
pub mod relay;
pub mod reload;
mod reload_report;
pub mod requests;
pub mod resources;
pub mod router;
pub mod runtime;
pub mod security;
mod security_report;
pub mod sources;
pub mod tls;
pub mod units;
pub mod user_service;
pub mod users;

use axum::Router;
use axum::http::{StatusCode, Uri, header};
use axum::response::IntoResponse;
use axum::routing::get;
use context::NodeContext;
use flotilla_base::scope::watched_call;
use health::Health;
use std::sync::Arc;

/// HTTP/1.1 beside gRPC: the pages of `health`, `/status` and `/metrics`; anything else is answered 404. `status` and
/// `metrics` may block: they never run on a network thread. `/metrics` also has the [`build_info`].
pub fn http_pages(
    node: &Arc<NodeContext>,
    health: &Health,
    status: impl FnOnce() -> String + Clone + Send + Sync + 'static,
    metrics: impl FnOnce() -> String + Clone + Send + Sync + 'static,
) -> Router {
    let (for_status, for_metrics) = (Arc::clone(node), Arc::clone(node));
    health
        .pages(node)
        .merge(node.planned_stops.routes())
        .route(
            "/status",
            get(move |uri: Uri| {
                blocking("application/json", move || status_with_tls(&for_status, &uri, status))
            }),
        )
        .route(
            "/metrics",
            get(move || {
                blocking(prometheus::TEXT_FORMAT, move || metrics_page(&for_metrics, metrics()))
            }),
        )
}

/// Adds the build and the state of TLS to a server's own metrics.
#[must_use]
pub fn metrics_page(node: &NodeContext, own: String) -> String {
    let security = node.tls().map(|tls| security_report::metrics_text(tls, node.users()));
    own + &build_info::text() + &security.unwrap_or_default()
}

/// Adds the key `tls` if the server has TLS. With the query `only=tls` there is no other key.
/// With `only=diagnostics`, the page is that of [`diagnostics`].
fn status_with_tls(node: &NodeContext, uri: &Uri, status: impl FnOnce() -> String) -> String {
    let tls = node.tls().map(|tls| security_report::status(tls, node.users()));
    if uri.query() == Some("only=tls") {
        return serde_json::json!({ "tls": tls }).to_string();
    }
    if uri.query() == Some("only=diagnostics") {
        return diagnostics::json(node.settings.get().map(String::as_str));
    }
    let status = node.planned_stops.add_to(status());
    // A status can have many MiB, so it is not parsed again.
    match (tls, status.strip_prefix('{')) {
        (Some(tls), Some(rest)) => format!("{{\"tls\":{tls},{rest}"),
        _ => status,
    }
}

async fn blocking(
    content_type: &'static str,
    text: impl FnOnce() -> String + Send + 'static,
) -> impl IntoResponse {
    match tokio::task::spawn_blocking(watched_call(text)).await {
        Ok(text) => ([(header::CONTENT_TYPE, content_type)], text).into_response(),
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}
