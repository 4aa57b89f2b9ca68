//! Makes a port a relay, for clients that do not reach a store themselves. A call with the metadata
//! `flotilla-forward` goes unread to the store that it names. Stores and placement members use it alike.
//!
//! - Only stores of the cluster are dialled, and a call is passed on only once.
//! - The call is never repeated here, so the client's three outcomes keep their meaning.
//! - It is sent in the name of its caller. The store checks that caller's grants.
//! - `ways` gives each client its own connections to the stores. `bodies` decides how a call ends early.

mod bodies;
mod ways;

pub use ways::Ways;

use crate::access::Caller;
use crate::budget::{Account, Method};
use crate::context::NodeContext;
use crate::drain::Drain;
use bodies::{Answers, Cut};
use flotilla_client::{
    CALL_PATH, CLUSTER_METADATA, Channel, FORWARD_METADATA, RENEWALS_METADATA, STREAM_PATH,
    settled_status, was_not_accepted, wrong_cluster_status,
};
use futures::FutureExt;
use futures::future::{BoxFuture, pending};
use http_body_util::BodyExt;
use std::sync::Arc;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{HeaderMap, HeaderValue, Request, Response, Version};

/// Marks a request that was passed on. Two servers may each take the other for its addressee.
pub const FORWARDED: &str = "flotilla-forwarded";

/// The beginnings of the paths that every relay passes on.
const SERVICES: [&str; 7] = [
    "/flotilla.kv.v1.Kv/",
    "/flotilla.kv.v1.Watch/",
    "/flotilla.kv.v1.Admin/",
    "/flotilla.kv.v1.Recovery/",
    "/flotilla.kv.v1.Checks/",
    "/flotilla.kv.v1.Backup/",
    "/flotilla.kv.v1.BackupControl/",
];
const MQ_SERVICES: &str = "/flotilla.mq.v1.";
const STOPPING: &str = "the relay is stopping";

/// What a relay must know of its server.
pub trait Stores: Send + Sync + 'static {
    /// Whether a store of the cluster has this address.
    fn has(&self, address: &str) -> bool;

    /// This server's own address, if it is a store. A store serves all MQ calls itself.
    fn own(&self) -> Option<String>;
}

/// The relay of one port.
pub struct Relay {
    node: Arc<NodeContext>,
    cluster: HeaderValue,
    stores: Arc<dyn Stores>,
    ways: Arc<Ways>,
    stop: Drain,
}

impl Relay {
    /// Relayed calls end when `stop` begins.
    ///
    /// # Panics
    /// If `cluster` is not the id of a cluster.
    #[must_use]
    pub fn new(
        node: &Arc<NodeContext>,
        cluster: &str,
        stores: Arc<dyn Stores>,
        ways: Arc<Ways>,
        stop: &Drain,
    ) -> Relay {
        let cluster = cluster.parse().expect("it is hexadecimal");
        Relay { node: Arc::clone(node), cluster, stores, ways, stop: stop.clone() }
    }

    /// The address of the other server for which `request` is meant.
    #[inline]
    pub(crate) fn addressee(&self, request: &Request<Body>) -> Option<String> {
        let named = request.headers().get(FORWARD_METADATA)?;
        let (named, path) = (String::from_utf8_lossy(named.as_bytes()), request.uri().path());
        let own = self.stores.own();
        let is_relayed = SERVICES.iter().any(|service| path.starts_with(service))
            || (own.is_none() && path.starts_with(MQ_SERVICES));
        (is_relayed && own.as_deref() != Some(&named)).then(|| named.into_owned())
    }

    /// The response of the store at `address`, which is read only as fast as the caller reads it.
    pub(crate) async fn forward(
        self: Arc<Self>,
        address: String,
        payer: Account,
        request: Request<Body>,
    ) -> Result<Response<Body>, Status> {
        let (is_kv, (mut head, body)) = (has_kv_requests(&request), request.into_parts());
        let accepted = self.stop.accept();
        self.check(&address, &head.headers)?;
        let window = payer.charge(ways::WINDOW_BYTES as usize)?;
        let client = head.extensions.get().expect("the port adds it to each request");
        let renews = head.headers.contains_key(RENEWALS_METADATA);
        let channel = self.ways.channel(client, &address, renews, self.node.credentials())?;
        let caller = Caller::of(&self.node, &head.extensions);
        if is_kv && !caller.is_relayed() {
            Caller::mark_uncounted(&mut head.headers);
        }
        // Another cluster may have taken the address.
        head.headers.insert(CLUSTER_METADATA, self.cluster.clone());
        head.headers.insert(FORWARDED, HeaderValue::from_static("1"));

        let is_streaming = Method::of(head.uri.path()).is_streaming;
        let (cut, end) = (Cut::default(), || self.end_of(caller.clone(), is_streaming));
        let body = match (is_streaming, is_kv) {
            (false, _) => Body::new(body.collect().await?),
            (true, true) => cut.requests(body, end()),
            (true, false) => body,
        };
        // The store answers all KV requests that it has got, so their outcomes stay known.
        let end = (!is_kv).then(end);
        let lost = format!("forwarding to {address}: the store does not answer");
        let response = pass_on(&caller, channel, Request::from_parts(head, body), &lost).await?;
        // The stop has waited for this answer.
        let end = end.filter(|_| is_streaming || !self.stop.has_begun());
        let held = (window, end.is_none().then_some(accepted));
        let end = end.unwrap_or_else(|| pending().boxed());
        Ok(response.map(|body| Body::new(Answers::new(body, cut, end, lost, held))))
    }

    fn check(&self, address: &str, headers: &HeaderMap) -> Result<(), Status> {
        let is_other =
            |named: &&HeaderValue| !named.as_bytes().eq_ignore_ascii_case(self.cluster.as_bytes());
        if let Some(named) = headers.get(CLUSTER_METADATA).filter(is_other) {
            let own = &self.cluster;
            return Err(wrong_cluster_status(format!(
                "the request is for cluster {named:?}, this relay belongs to cluster {own:?}"
            )));
        }
        if !self.stores.has(address) || headers.contains_key(FORWARDED) {
            return Err(Status::invalid_argument(format!(
                "{FORWARD_METADATA}: '{address}' is no store of this cluster; take an address from Routes"
            )));
        }
        if self.stop.has_begun() { Err(settled_status(STOPPING)) } else { Ok(()) }
    }

    /// Waits until a call must end, and returns why.
    fn end_of(&self, caller: Caller, is_streaming: bool) -> BoxFuture<'static, String> {
        let (stop, outdated) = (self.stop.clone(), self.node.credentials().changed());
        Box::pin(async move {
            tokio::select! {
                // The store knows only the user's name, so it cannot notice that a token was revoked.
                denial = caller.denied(|_| Ok(())) => denial.to_string(),
                () = stop.begun() => STOPPING.to_owned(),
                // Such a call could keep the old connection for ever.
                () = outdated, if is_streaming => "the TLS files of the relay have changed".to_owned(),
            }
        })
    }
}

/// Whether a relay has sent `request`.
pub(crate) fn has_passed(request: &Request<Body>) -> bool {
    [FORWARD_METADATA, FORWARDED].iter().all(|name| request.headers().contains_key(*name))
}

/// Whether the store counts the requests of this call against the user's quota, in place of the relay.
/// Only the store can tell them from renewals.
pub(crate) fn has_kv_requests(request: &Request<Body>) -> bool {
    [CALL_PATH, STREAM_PATH].contains(&request.uri().path())
}

/// Sends a gRPC call or an HTTP request once, in the name of `caller`. The error has the text `lost`, and tells
/// whether the request was sent.
pub async fn pass_on(
    caller: &Caller,
    mut channel: Channel,
    mut request: Request<Body>,
    lost: &str,
) -> Result<Response<Body>, Status> {
    caller.pass_on(request.headers_mut());
    request.extensions_mut().clear();
    let version = std::mem::replace(request.version_mut(), Version::HTTP_2);
    let mut response = channel.call(request).await.map_err(|error| {
        match was_not_accepted(&Status::from_error(error.into())) {
            true => settled_status(lost),
            false => Status::unavailable(lost),
        }
    })?;
    *response.version_mut() = version;
    Ok(response)
}
