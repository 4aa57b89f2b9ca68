//! The service behind a port, which answers from the start of the process on.
//!
//! Until the server takes requests there are only health pages, and everything else is refused;
//! [`ServerRouter::set_routes`] adds the rest, also for connections that are open already. A call
//! ends at its deadline, and its connection counts as busy until the last byte of the response.

use super::access::door;
use super::budget::{self, Account, Meter};
use super::connections::{ActiveCall, Connection, ConnectionHandle};
use super::context::NodeContext;
use super::gateway::{self, Answer};
use super::grpc;
pub use super::grpc::is_grpc;
use super::health::Health;
use super::hosts::AllowedHosts;
use super::quota;
use super::relay::{self, Relay};
use axum::extract::Request as HttpRequest;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response as HttpResponse};
use bytes::Bytes;
use flotilla_base::http2;
use flotilla_base::scope::{self, watched, watched_call};
use flotilla_client::settled_status;
use futures::{FutureExt, Stream};
use http_body::{Frame, SizeHint};
use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Extensions, HeaderMap, Request, Response};
use tonic::codegen::{BoxFuture, Service};
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::Connected;

/// Prefixes of the paths of all services for clients.
const CLIENT_SERVICES: [&str; 3] = ["/flotilla.kv.", "/flotilla.mq.", "/io."];
const TIMEOUT_HEADER: &str = "grpc-timeout";
const DISCARD_BYTES_MAX: usize = 64 << 10;
const DISCARD_TIMEOUT: Duration = Duration::from_millis(500);
/// The default limit of concurrent calls on one connection.
const STREAMS_MAX: u32 = 4_096;
/// Each connection has a buffer for one HTTP/2 frame, which the memory budget does not cover.
const FRAME_BYTES_MAX: u32 = 256 << 10;

/// Passes requests to the health pages, and later to all routes. Cheap to clone; the clones share
/// their routes.
#[derive(Clone)]
pub struct ServerRouter(Arc<RouterInner>);

struct RouterInner {
    node: Arc<NodeContext>,
    /// Used until `all` is set.
    startup: Routes,
    /// All routes, once the server takes requests.
    all: OnceLock<Routes>,
    /// The startup routes are used again.
    suspended: AtomicBool,
    /// Paths that are looked for before the routes.
    shortcuts: [OnceLock<(&'static str, Box<Serve>)>; 2],
    relay: OnceLock<Arc<Relay>>,
    hosts: OnceLock<AllowedHosts>,
    amend: OnceLock<fn(Response<Body>) -> Response<Body>>,
}

/// The future of a response.
pub type Served = Pin<Box<dyn Future<Output = Response<Body>> + Send>>;
type Serve = dyn Fn(Request<Body>) -> Served + Send + Sync;

impl ServerRouter {
    /// Serves `pages` only. All other requests are refused with the phase as the reason.
    #[must_use]
    pub fn new(node: &Arc<NodeContext>, health: &Health, pages: Routes) -> ServerRouter {
        let refusing = health.clone();
        let pages = pages.add_service(health.service()).into_axum_router();
        let pages =
            pages.fallback(move |request: HttpRequest| async move { refuse(&refusing, &request) });
        ServerRouter(Arc::new(RouterInner {
            node: Arc::clone(node),
            startup: Routes::from(pages).prepare(),
            all: OnceLock::new(),
            suspended: AtomicBool::new(false),
            shortcuts: Default::default(),
            relay: OnceLock::new(),
            hosts: OnceLock::new(),
            amend: OnceLock::new(),
        }))
    }

    /// Serves `incoming` connections, with at most `streams_max` calls at once on each. Once `true` is sent it accepts no
    /// more, and tells the open ones that the server ends.
    pub fn serve(
        &self,
        incoming: impl Stream<Item = io::Result<Connection>> + Send + 'static,
        streams_max: Option<u32>,
    ) -> (watch::Sender<bool>, JoinHandle<Result<(), tonic::transport::Error>>) {
        let (close, mut closing) = watch::channel(false);
        let incoming = budget::guard(incoming, |it| Arc::clone(it.connect_info().link()));
        let server = http2::tune(Server::builder())
            .max_frame_size(FRAME_BYTES_MAX)
            .accept_http1(true)
            .max_concurrent_streams(streams_max.unwrap_or(STREAMS_MAX))
            .serve_with_incoming_shutdown(self.clone(), incoming, async move {
                // An error means that the sender is gone: close as well.
                let _ = closing.wait_for(|closing| *closing).await;
            });
        (close, tokio::spawn(watched(server)))
    }

    /// From now on `routes` serve all requests.
    pub fn set_routes(&self, routes: Routes) {
        // A second call would have no effect, but there is none.
        let _ = self.0.all.set(grpc::with_fallback(routes).prepare());
    }

    /// From now on `serve` gets the gRPC calls of `path`, which are too many to be routed. It must
    /// apply the memory budget itself. A router has at most two shortcuts.
    pub fn set_shortcut(
        &self,
        path: &'static str,
        serve: impl Fn(Request<Body>) -> Served + Send + Sync + 'static,
    ) {
        let free = self.0.shortcuts.iter().find(|shortcut| shortcut.get().is_none());
        let _ = free.expect("there are at most two shortcuts").set((path, Box::new(serve)));
    }

    /// From now on `relay` gets the calls that are meant for other stores.
    pub fn set_relay(&self, relay: Relay) {
        let _ = self.0.relay.set(Arc::new(relay));
    }

    /// Rejects new requests as before [`ServerRouter::set_routes`], until the process exits.
    pub fn suspend(&self) {
        self.0.suspended.store(true, Ordering::Relaxed);
    }

    /// The names by which pages may be requested. Call it before [`ServerRouter::serve`].
    pub fn allow_hosts(&self, hosts: AllowedHosts) {
        let _ = self.0.hosts.set(hosts);
    }

    /// Passes every response through `amend`, also those of the router's own refusals.
    pub fn amend_responses(&self, amend: fn(Response<Body>) -> Response<Body>) {
        let _ = self.0.amend.set(amend);
    }

    /// The answer to a request that is not a valid gRPC call, or that asks for a page under an unknown name.
    fn refuse_invalid(&self, request: &Request<Body>) -> Option<HttpResponse> {
        if grpc::is_method(request.uri().path()) {
            return grpc::refuse(request);
        }
        let connection = request.extensions().get::<ConnectionHandle>();
        if connection.is_some_and(|connection| connection.peer().tls) {
            return None;
        }
        self.0.hosts.get_or_init(AllowedHosts::default).refuse(request)
    }

    fn route(&self, mut request: Request<Body>) -> Served {
        let serves = !self.0.suspended.load(Ordering::Relaxed);
        if let Some(relay) = self.0.relay.get().filter(|_| serves)
            && let Some(address) = relay.addressee(&request)
        {
            request.extensions_mut().insert(budget::Unread);
            let (relay, is_request) = (Arc::clone(relay), !relay::has_kv_requests(&request));
            return self.serve_within_limits(request, is_request, move |request| {
                let payer = account(request.extensions());
                relay
                    .forward(address, payer, request)
                    .map(|it| it.unwrap_or_else(Status::into_http))
            });
        }
        let mut shortcuts = self.0.shortcuts.iter().map_while(OnceLock::get);
        if let Some((_, serve)) = shortcuts.find(|(path, _)| request.uri().path() == *path)
            && serves
            && is_grpc(request.headers())
        {
            // The services of shortcuts count each of their requests themselves.
            return match quota::admit(&self.0.node, &mut request, false) {
                Ok(()) => serve(request),
                Err(exceeded) => over_quota(&request, exceeded),
            };
        }
        let mut routes = self.0.all.get().filter(|_| serves).unwrap_or(&self.0.startup).clone();
        self.serve_within_limits(request, true, move |request| {
            routes.call(request).map(|Ok(response)| response)
        })
    }

    /// Passes `request` to `route`, unless the user's quotas or the memory budget refuse it.
    fn serve_within_limits<F: Future<Output = Response<Body>> + Send + 'static>(
        &self,
        mut request: Request<Body>,
        is_request: bool,
        route: impl FnOnce(Request<Body>) -> F + 'static,
    ) -> Served {
        if let Err(exceeded) = quota::admit(&self.0.node, &mut request, is_request) {
            return over_quota(&request, exceeded);
        }
        let (meter, grpc) = (meter(request.extensions()), is_grpc(request.headers()));
        let refusal = match budget::serve(request, meter, route) {
            Ok(response) => return Box::pin(response),
            Err(busy) if grpc => Status::from(busy).into_http(),
            Err(busy) => Answer::from(busy).into_response().map(Body::new),
        };
        Box::pin(std::future::ready(refusal))
    }
}

#[cold]
fn over_quota(request: &Request<Body>, exceeded: quota::Exceeded) -> Served {
    Box::pin(std::future::ready(match is_grpc(request.headers()) {
        true => Status::from(exceeded).into_http(),
        false => Answer::error("busy", &exceeded.to_string()).into_response().map(Body::new),
    }))
}

/// The account that pays for a request: that of its verified user, else that of its connection.
#[must_use]
pub fn account(extensions: &Extensions) -> Account {
    meter(extensions).account().clone()
}

/// The connection and the account of a request. A request from inside the process belongs to no node.
#[must_use]
pub fn meter(extensions: &Extensions) -> Meter {
    match extensions.get::<ConnectionHandle>() {
        Some(connection) => Meter::new(connection.link(), extensions.get()),
        None => Meter::default(),
    }
}

fn refuse(health: &Health, request: &HttpRequest) -> HttpResponse {
    if is_grpc(request.headers()) {
        return health.refusal().into_http();
    }
    if request.uri().path().starts_with(gateway::PREFIX) {
        return Answer::error("unavailable", &health.state().text).into_response();
    }
    (StatusCode::SERVICE_UNAVAILABLE, health.state().text + "\n").into_response()
}

/// Browsers name the page's origin in every POST. None of ours sends one, and any other page could
/// otherwise write to a server that only its visitor reaches: as JSON, or as gRPC.
fn is_from_web_page(request: &Request<Body>) -> bool {
    request.headers().contains_key(header::ORIGIN) && !request.method().is_safe()
}

/// The answer to a request that reaches no route.
fn turn_away(
    node: &NodeContext,
    request: &Request<Body>,
    connection: Option<&ConnectionHandle>,
) -> Option<HttpResponse> {
    if connection.is_some_and(|connection| connection.lacks_tls(request.uri().path())) {
        let why = "this server requires TLS: connect with the cluster's CA (--tls-dir or --tls-ca, \
                   or the TLS options of your client library)";
        return Some(match is_grpc(request.headers()) {
            true => flotilla_client::tls_required_status(why).into_http(),
            false => {
                Answer::error("invalid", why).with_status(StatusCode::FORBIDDEN).into_response()
            }
        });
    }
    if is_from_web_page(request) {
        let answer =
            Answer::error("invalid", "the request has an Origin: web pages have no access");
        return Some(answer.with_status(StatusCode::FORBIDDEN).into_response());
    }
    let connection = connection.filter(|it| it.is_over_limit(|| relay::has_passed(request)))?;
    let busy = "all connections of this server are busy";
    let refusal = match request.uri().path() {
        path if CLIENT_SERVICES.iter().any(|prefix| path.starts_with(prefix)) => {
            settled_status(busy).into_http()
        }
        // A node would have shown its certificate.
        _ if is_grpc(request.headers()) && (connection.peer().tls || node.requires_tls()) => {
            settled_status(busy).into_http()
        }
        path if path.starts_with(gateway::PREFIX) => {
            ([(header::CONNECTION, "close")], Answer::error("busy", busy)).into_response()
        }
        _ => return None,
    };
    connection.record_rejection();
    Some(refusal)
}

impl Service<Request<Body>> for ServerRouter {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Response<Body>, Infallible>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let response = watched_call(|| self.respond(request))();
        match self.0.amend.get() {
            None => response,
            Some(&amend) => Box::pin(response.map(move |response| response.map(amend))),
        }
    }
}

impl ServerRouter {
    #[inline]
    fn respond(&self, mut request: Request<Body>) -> BoxFuture<Response<Body>, Infallible> {
        let connection = request.extensions().get::<ConnectionHandle>();
        if let Some(refusal) =
            turn_away(&self.0.node, &request, connection).or_else(|| self.refuse_invalid(&request))
        {
            return Box::pin(std::future::ready(Ok(refusal.map(Body::new))));
        }
        // Anybody may watch the health, without an end. So that must not keep a connection's slot.
        let call = connection.map(ConnectionHandle::call);
        let call = call.filter(|_| request.uri().path() != "/grpc.health.v1.Health/Watch");
        let audited = match door::admit(&self.0.node, &mut request) {
            Ok(audited) => audited,
            Err(refusal) => {
                let is_grpc = is_grpc(request.headers());
                return Box::pin(async move {
                    if !is_grpc {
                        discard(request.into_body()).await;
                    }
                    Ok(refusal.into_response(is_grpc))
                });
            }
        };
        let limit = grpc_timeout(request.headers());
        let response = self.route(request);
        Box::pin(watched(async move {
            let response = match limit {
                None => response.await,
                Some(limit) => match timeout(limit, response).await {
                    Ok(response) => response,
                    Err(_) => Status::deadline_exceeded("no answer in the time given").into_http(),
                },
            };
            if let Some(audited) = audited {
                audited.answered(&response);
            }
            Ok(response.map(|body| Body::new(CountedBody { body, _call: call })))
        }))
    }
}

/// Reads a short body to its end. An answer before that end resets the HTTP/2 stream, and curl then
/// reports the reset instead of the answer.
async fn discard(mut body: Body) {
    let read = async {
        let mut bytes = 0;
        while bytes < DISCARD_BYTES_MAX
            && let Some(Ok(frame)) =
                poll_fn(|context| http_body::Body::poll_frame(Pin::new(&mut body), context)).await
        {
            bytes += frame.data_ref().map_or(0, Bytes::len);
        }
    };
    let _ = timeout(DISCARD_TIMEOUT, read).await;
}

/// The time-out that the client has set. tonic's own time-out would report the call as cancelled,
/// as if the client had done that: this one comes a moment earlier.
fn grpc_timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(TIMEOUT_HEADER)?.to_str().ok()?;
    let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    // At most eight digits, by the protocol.
    let number = number.parse::<u64>().ok().filter(|_| number.len() <= 8)?;
    let time = match unit {
        "H" => Duration::from_secs(number * 3_600),
        "M" => Duration::from_secs(number * 60),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return None,
    };
    Some(time.saturating_sub(Duration::from_millis(2)))
}

/// The body of a response, during which its connection counts as busy.
struct CountedBody {
    body: Body,
    _call: Option<ActiveCall>,
}

impl http_body::Body for CountedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if scope::is_halted() {
            return Poll::Pending;
        }
        watched_call(|| Pin::new(&mut self.body).poll_frame(context))()
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connections::Connections;
    use crate::health::Phase;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    fn asked(path: &str, headers: &[(&str, &str)]) -> Request<Body> {
        let method = if headers.contains(&GRPC) { "POST" } else { "GET" };
        let request = Request::builder().method(method).uri(path);
        let request = headers.iter().fold(request, |all, (name, value)| all.header(*name, *value));
        request.body(Body::empty()).unwrap()
    }

    async fn answer(router: &ServerRouter, path: &str, headers: &[(&str, &str)]) -> Response<Body> {
        router.clone().call(asked(path, headers)).await.unwrap()
    }

    fn code(answer: &Response<Body>) -> Option<tonic::Code> {
        Status::from_header_map(answer.headers()).map(|status| status.code())
    }

    const GRPC: (&str, &str) = ("content-type", "application/grpc");

    #[tokio::test]
    async fn a_server_answers_before_it_serves() {
        let (node, health) = (NodeContext::unsecured(Arc::default()), Health::new(&[]));
        let router = ServerRouter::new(&node, &health, Routes::from(health.pages(&node)));
        health.enter(Phase::Waiting, "waiting for placement");
        assert_eq!(answer(&router, "/livez", &[]).await.status(), 200);
        assert_eq!(answer(&router, "/readyz", &[]).await.status(), 503);
        assert_eq!(answer(&router, "/any", &[]).await.status(), 503);
        let refusal = answer(&router, "/flotilla.kv.v1.Kv/Stream", &[GRPC]).await;
        assert_eq!(code(&refusal), Some(tonic::Code::Unavailable));
        assert_eq!(refusal.headers()["flotilla-phase"], "waiting");
        router.set_routes(Routes::from(health.pages(&node)));
        health.enter(Phase::Serving, "serving");
        assert_eq!(answer(&router, "/readyz", &[]).await.status(), 200);
        assert_eq!(answer(&router, "/any", &[]).await.status(), 404);
    }

    /// Through the whole server, whose own time-out would report it as cancelled.
    #[tokio::test]
    async fn a_call_that_takes_too_long_is_told_so() {
        let (node, health) = (NodeContext::unsecured(Arc::default()), Health::new(&[]));
        let slow = || async {
            tokio::time::sleep(Duration::from_secs(60)).await;
            "late"
        };
        let router = ServerRouter::new(&node, &health, Routes::from(health.pages(&node)));
        router
            .set_routes(Routes::from(health.pages(&node).route("/slow", axum::routing::get(slow))));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = Server::builder().accept_http1(true);
        tokio::spawn(
            server.serve_with_incoming(router, Connections::new(None, &node).accept(listener)),
        );
        for wait in ["20m", "1m", "300u"] {
            let mut caller = tokio::net::TcpStream::connect(address).await.unwrap();
            let request = format!(
                "GET /slow HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{TIMEOUT_HEADER}: {wait}\r\n\r\n"
            );
            caller.write_all(request.as_bytes()).await.unwrap();
            let mut answer = String::new();
            caller.read_to_string(&mut answer).await.unwrap();
            assert!(answer.contains("grpc-status: 4"), "{wait}: {answer}");
        }
    }

    #[test]
    fn times_are_read_as_the_protocol_writes_them() {
        let left = |text: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(TIMEOUT_HEADER, text.as_bytes().try_into().unwrap());
            grpc_timeout(&headers).map(|time| time.as_millis())
        };
        assert_eq!(left("5S"), Some(4_998));
        assert_eq!(left("250m"), Some(248));
        assert_eq!(left("1M"), Some(59_998));
        assert_eq!(left("99999999H"), Some(99_999_999 * 3_600_000 - 2));
        assert_eq!(left("1u"), Some(0));
        for wrong in ["", "S", "5", "-5S", "5X", "123456789S", "5é"] {
            assert_eq!(left(wrong), None, "{wrong}");
        }
    }
}
