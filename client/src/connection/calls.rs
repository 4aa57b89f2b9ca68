//! An HTTP/2 connection for `Kv.Call`, with one task. A caller writes its request into it and reads its
//! response by itself; through tonic's channel each call would pass a queue and two more tasks.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use futures::FutureExt;
use h2::client::{Builder, SendRequest};
use h2::{Ping, PingPong};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tonic::codegen::Service;
use tonic::codegen::http::{self, HeaderMap, HeaderValue, Method, Uri, header};
use tonic::{Code, Status};

use super::channel::{
    CONNECT_TIMEOUT, ClientContext, MESSAGE_BYTES_MAX, PING_INTERVAL, PING_TIMEOUT,
    RENEWALS_METADATA, Sender, WINDOW_BYTES,
};
use super::dial::Dialer;
use super::health::Health;
use super::unary_body::UnaryBody;
use crate::Credentials;
use crate::hosted::watched;
use crate::pb;
use crate::simulation;

/// The path of the method.
pub const CALL_PATH: &str = "/flotilla.kv.v1.Kv/Call";
/// Calls at once until the server has told its own limit; every server allows so many.
const FIRST_STREAMS_MAX: usize = 100;

/// The calls to one store.
pub(super) struct Calls {
    /// Cleared when the credentials or the way change. The next call then opens another connection.
    sender: Arc<ArcSwapOption<Sender>>,
    /// Ends the task that clears `sender`.
    _dropped: oneshot::Sender<()>,
    uri: Uri,
    headers: HeaderMap,
    /// It leads to another store, which forwards the calls.
    pub(super) relayed: bool,
}

impl Calls {
    /// Connects to the store, or to one that forwards there. The error is for users.
    pub(super) async fn open(context: &ClientContext, health: &Health) -> Result<Calls, String> {
        let (address, rerouted) = (health.address.as_str(), health.rerouted());
        let server = context.way_to(address);
        let credentials = context.credentials.clone();
        let changed = credentials.changed();
        let scheme = if credentials.has_tls() { "https" } else { "http" };
        let uri = Uri::try_from(format!("{scheme}://{server}{CALL_PATH}"))
            .map_err(|error| format!("address {server:?} is not HOST:PORT: {error}"))?;
        let open = connect(&server, uri.clone(), &credentials);
        let sender = if server == address {
            Arc::new(open.await?)
        } else {
            let works = |it: &Sender| matches!(it.clone().ready().now_or_never(), Some(Ok(_)));
            context.unary_lane.get(&server, &credentials, works, open).await?
        };
        let sender = Arc::new(ArcSwapOption::new(Some(sender)));
        let (cleared, (_dropped, dropped)) = (Arc::clone(&sender), oneshot::channel());
        tokio::spawn(watched(async move {
            simulation::select! {
                () = changed => {}
                () = rerouted => {}
                _ = dropped => {}
            }
            cleared.store(None);
        }));
        let mut headers = context.request_to(address, ()).into_parts().0.into_headers();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
        context.credentials.authorize(&mut headers);
        Ok(Calls { sender, _dropped, uri, headers, relayed: server != address })
    }

    /// Sends a request. `None` if the connection has ended: then nothing was sent.
    pub(super) fn send(
        &self,
        request: &pb::Request,
    ) -> Option<impl Future<Output = Result<pb::Response, Status>> + use<>> {
        let (mut head, ()) = http::Request::new(()).into_parts();
        (head.method, head.uri, head.headers) =
            (Method::POST, self.uri.clone(), self.headers.clone());
        // A relay does not read the request.
        if self.relayed && request.renew.as_ref().is_some_and(|renew| renew.list.is_none()) {
            head.headers.insert(RENEWALS_METADATA, 1.into());
        }
        // A new clone is always ready: calls beyond the server's limit wait inside the connection.
        let mut sender = SendRequest::clone(self.sender.load().as_ref()?);
        let sent = sender.send_request(http::Request::from_parts(head, ()), false);
        let (response, mut body) = sent.ok()?;
        // If the server has refused the call already, the response says why.
        let _ = body.send_data(UnaryBody::encode(request), true);
        Some(receive(response))
    }
}

async fn connect(server: &str, uri: Uri, credentials: &Credentials) -> Result<Sender, String> {
    let failed = |error: &dyn std::error::Error| format!("cannot connect to {server}: {error}");
    let link = Dialer::new(CONNECT_TIMEOUT, credentials).call(uri).await.map_err(|e| failed(&e))?;
    let handshake = Builder::new()
        .initial_window_size(WINDOW_BYTES)
        .initial_connection_window_size(2 * WINDOW_BYTES)
        .initial_max_send_streams(FIRST_STREAMS_MAX)
        .enable_push(false)
        .handshake(link.into_inner());
    let (sender, mut connection) = handshake.await.map_err(|e| failed(&e))?;
    let pings = connection.ping_pong().expect("nobody else has taken it");
    // Dropping the connection fails all of its calls.
    tokio::spawn(watched(async move {
        simulation::select! {
            _ = connection => {}
            () = until_silent(pings) => {}
        }
    }));
    Ok(sender)
}

async fn receive(response: h2::client::ResponseFuture) -> Result<pb::Response, Status> {
    let broken = |error: h2::Error| Status::unknown(format!("the connection broke: {error}"));
    let (http::response::Parts { status, headers, .. }, mut pieces) =
        response.await.map_err(broken)?.into_parts();
    // A call that fails at once has its status in the headers.
    if let Some(status) = Status::from_header_map(&headers).filter(|it| it.code() != Code::Ok) {
        return Err(status);
    }
    if status != http::StatusCode::OK {
        let known = status != http::StatusCode::NOT_FOUND;
        let code = if known { Code::Unknown } else { Code::Unimplemented };
        return Err(Status::new(code, format!("it answers HTTP status {status}, not gRPC")));
    }
    let mut body = UnaryBody::new(MESSAGE_BYTES_MAX);
    while let Some(piece) = pieces.data().await {
        let piece = piece.map_err(broken)?;
        pieces.flow_control().release_capacity(piece.len()).map_err(broken)?;
        // Its code would say that the request was not accepted.
        body.push(piece).map_err(|status| Status::unknown(status.message()))?;
    }
    match pieces.trailers().await.map_err(broken)?.as_ref().and_then(Status::from_header_map) {
        Some(status) if status.code() == Code::Ok => body.decode(),
        Some(status) => Err(status),
        None => Err(Status::unknown("the response has no status")),
    }
}

/// Ends when a ping gets no answer in time.
async fn until_silent(mut pings: PingPong) {
    loop {
        sleep(PING_INTERVAL).await;
        if !matches!(timeout(PING_TIMEOUT, pings.ping(Ping::opaque())).await, Ok(Ok(_))) {
            return;
        }
    }
}
