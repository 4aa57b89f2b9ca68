//! Passes a request on to the leader of its region, if it asks for that and its call names no store
//! (`Request.forward`). Calls that name a store are the job of [`flotilla_server::relay`].
//!
//! The request is sent once, and is not passed on again. So the client's three outcomes keep their meaning.

use super::access::is_renewal;
use super::core::Core;
use super::request::{error, refused};
use crate::config::MESSAGE_BYTES_MAX;
use flotilla_client::pb::error::Kind;
use flotilla_client::pb::kv_client::KvClient;
use flotilla_client::pb::request::Consistency;
use flotilla_client::{CLUSTER_METADATA, Channel, RENEWALS_METADATA, pb, was_not_accepted};
use flotilla_server::access::Caller;
use flotilla_server::connections::ConnectionHandle;
use std::time::Duration;
use tonic::Request;

const TIMEOUT: Duration = Duration::from_secs(30);

/// The way to a leader.
pub(super) struct Hop {
    address: String,
    channel: Channel,
}

impl Core {
    /// Where a request of `client` goes, unless it is served or refused here.
    #[cold]
    pub(super) fn hop(&self, request: &pb::Request, client: &ConnectionHandle) -> Option<Hop> {
        if matches!(request.consistency(), Consistency::Follower | Consistency::Stale) {
            return None;
        }
        let region = self.machine.region(request.region)?;
        let leader = self.directory.leader(&region, &self.store);
        let address = self.directory.address(leader.filter(|it| *it != self.directory.store())?)?;
        let channel =
            self.ways.channel(client, &address, is_renewal(request), self.node.credentials());
        Some(Hop { address, channel: channel.ok()? })
    }

    /// For a call to another store. It names the cluster, since another one may have taken the address. It
    /// names the caller, so that the request does not get the rights of this store.
    pub(super) fn request_for<T>(&self, caller: &Caller, message: T) -> Request<T> {
        let mut request = Request::new(message);
        caller.pass_on(request.metadata_mut().as_mut());
        let cluster = self.cluster.parse().expect("it is hexadecimal");
        request.metadata_mut().insert(CLUSTER_METADATA, cluster);
        request
    }

    /// The leader's response, or what is known without one.
    pub(super) fn forward(
        &self,
        hop: Hop,
        caller: &Caller,
        request: pb::Request,
    ) -> impl Future<Output = pb::Response> + use<> {
        let (id, renews) = (request.id, is_renewal(&request));
        let mut request = self.request_for(caller, pb::Request { forward: false, ..request });
        if renews {
            request.metadata_mut().insert(RENEWALS_METADATA, 1.into());
        }
        let failed = move |kind, why: &str| {
            refused(id, error(kind, format!("forwarding to {}: {why}", hop.address)))
        };
        let mut leader = KvClient::new(hop.channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        async move {
            match tokio::time::timeout(TIMEOUT, leader.call(request)).await {
                Ok(Ok(response)) => response.into_inner(),
                Ok(Err(status)) if was_not_accepted(&status) => {
                    failed(Kind::Closed, status.message())
                }
                Ok(Err(status)) => failed(Kind::Unknown, status.message()),
                Err(_) => failed(Kind::Unknown, "no answer in time"),
            }
        }
    }
}
