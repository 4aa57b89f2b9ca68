//! Passes requests on from the port of a store with `--peers` to the placement member in the same process.

use crate::client::channel;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use flotilla_client::Channel;
use flotilla_server::access::Caller;
use flotilla_server::context::NodeContext;
use flotilla_server::router::is_grpc;
use std::sync::Arc;
use tonic::Status;
use tonic::body::Body;

pub use axum::Router;

/// What a member serves for clients, browsers and further stores, and a store does not.
const PATHS: [&str; 12] = [
    "/",
    "/page.css",
    "/page.js",
    "/console/{file}",
    "/api/{report}",
    "/overview",
    "/queues",
    "/oxia",
    "/flotilla.kv.v1.Scheduling/{method}",
    "/flotilla.kv.v1.PlacementMembers/{method}",
    "/flotilla.kv.v1.Stores/{method}",
    "/flotilla.placement.v1.Placement/{method}",
];

/// The gRPC services among these paths.
pub fn services() -> impl Iterator<Item = &'static str> {
    PATHS.into_iter().filter_map(|path| path.strip_prefix('/')?.strip_suffix("/{method}"))
}

/// Routes for a store's port that lead to the member at `address`. Must be called on a tokio
/// runtime. Fails if `address` is not `HOST:PORT`.
pub fn routes(node: &Arc<NodeContext>, address: &str) -> Result<Router, String> {
    let (member, node) = (channel(address, node.credentials())?, Arc::clone(node));
    let relay = async move |request: Request| {
        let grpc = is_grpc(request.headers());
        let lost = "the placement member of this peer does not answer";
        pass_on(&node, member, request, lost).await.unwrap_or_else(|status| refusal(status, grpc))
    };
    let relay = axum::routing::any(relay);
    Ok(PATHS.iter().fold(Router::new(), |router, path| router.route(path, relay.clone())))
}

/// [`flotilla_server::relay::pass_on`] for a route.
pub(crate) async fn pass_on(
    node: &Arc<NodeContext>,
    channel: Channel,
    request: Request,
    lost: &str,
) -> Result<Response, Status> {
    let (caller, request) = (Caller::of(node, request.extensions()), request.map(Body::new));
    let response = flotilla_server::relay::pass_on(&caller, channel, request, lost).await?;
    Ok(response.into_response())
}

/// `status` as the response to a gRPC call, or to another HTTP request.
pub(crate) fn refusal(status: Status, grpc: bool) -> Response {
    if grpc {
        return status.into_http();
    }
    (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", status.message())).into_response()
}
