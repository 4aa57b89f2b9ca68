//! The service's three calls.

use super::access;
use super::core::{Core, InflightRequest, NextStep};
use super::forward::Addressee;
use super::refuse::refused;
use super::stream::{self, ClientStreams};
use crate::config::Limits;
use crate::directory::Directory;
use crate::kv::KvStateMachine;
use flotilla_client::pb;
use flotilla_client::pb::kv_server::Kv;
use flotilla_raftstore::{Reply, Store};
use flotilla_server::access::Caller;
use futures::Stream;
use std::pin::Pin;
use std::sync::Arc;
use tonic::{Request, Response, Status, Streaming};

/// Implements `flotilla.kv.v1.Kv`.
#[derive(Clone)]
pub struct KvService {
    pub(super) core: Arc<Core>,
    limits: Limits,
    streams: Arc<ClientStreams>,
}

impl KvService {
    /// The service over a running store; `limits` hold for each stream, `streams` has them all.
    #[must_use]
    pub fn new(
        store: Store,
        machine: Arc<KvStateMachine>,
        directory: Arc<Directory>,
        limits: Limits,
        streams: Arc<ClientStreams>,
    ) -> Self {
        KvService { core: Core::new(store, machine, directory), limits, streams }
    }
}

#[tonic::async_trait]
impl Kv for KvService {
    type StreamStream =
        Pin<Box<dyn Stream<Item = Result<pb::ResponseFrame, Status>> + Send + 'static>>;

    async fn call(&self, request: Request<pb::Request>) -> Result<Response<pb::Response>, Status> {
        let addressee = self.core.addressee(request.metadata())?;
        let caller = Caller::of(request.extensions());
        self.core.call(request.into_inner(), addressee, &caller).await.map(Response::new)
    }

    async fn stream(
        &self,
        request: Request<Streaming<pb::RequestFrame>>,
    ) -> Result<Response<Self::StreamStream>, Status> {
        let addressee = self.core.addressee(request.metadata())?;
        let caller = Caller::of(request.extensions());
        Ok(Response::new(access::until_revoked(&caller, request.into_inner(), |frames| {
            let (core, caller) = (self.core.clone(), caller.clone());
            stream::serve(core, self.limits, &self.streams, addressee, caller, frames)
        })))
    }

    async fn routes(
        &self,
        request: Request<pb::RoutesRequest>,
    ) -> Result<Response<pb::RoutesResponse>, Status> {
        if let Addressee::Other(hop) = self.core.addressee(request.metadata())? {
            return hop
                .kv()
                .routes(hop.request(&Caller::of(request.extensions()), request.into_inner()))
                .await
                .map(|routes| Response::new(routes.into_inner()));
        }
        let Core { directory, machine, store, .. } = &*self.core;
        Ok(Response::new(directory.routes(request.get_ref(), machine, store)))
    }
}

impl Core {
    /// Serves one request by itself.
    pub(super) async fn call(
        self: &Arc<Self>,
        request: pb::Request,
        addressee: Addressee,
        caller: &Caller,
    ) -> Result<pb::Response, Status> {
        if let Err(denial) = access::check(caller, &request) {
            return Ok(refused(request.id, *denial));
        }
        if let Some(hop) = self.next_hop(&request, &addressee) {
            return Ok(Box::pin(hop.call(request, caller)).await);
        }
        let id = request.id;
        let (reply, outcome) = Reply::pending();
        let inflight = match self.prepare(request) {
            Ok(prepared) => {
                let (submit, inflight) = prepared.split(reply);
                self.store.submit(vec![submit]);
                inflight
            }
            Err(error) => return Ok(refused(id, *error)),
        };
        let inflight = match self.outcome(inflight, outcome.await) {
            NextStep::Respond(response) => return Ok(response),
            NextStep::Read(inflight) => inflight,
        };
        if !inflight.may_block() {
            return Ok(read_one(self, inflight));
        }
        let core = Arc::clone(self);
        let read = tokio::task::spawn_blocking(move || read_one(&core, inflight));
        read.await.map_err(|e| Status::internal(format!("the scan ended early: {e}")))
    }
}

fn read_one(core: &Core, inflight: InflightRequest) -> pb::Response {
    let mut response = None;
    core.read(vec![inflight], |read| response = Some(read));
    response.expect("a read gives one response")
}
