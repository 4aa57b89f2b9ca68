//! The service's three calls.

use super::core::{Core, InflightRequest, NextStep};
use super::forward::Addressee;
use super::refuse::{error, refused};
use super::stream::{self, ClientStreams};
use crate::config::Limits;
use crate::directory::Directory;
use crate::kv::KvStateMachine;
use flotilla_client::pb;
use flotilla_client::pb::error::Kind;
use flotilla_client::pb::kv_server::Kv;
use flotilla_placement::server::oneshot_reply;
use flotilla_raftstore::Store;
use futures::Stream;
use std::pin::Pin;
use std::sync::Arc;
use tonic::{Request, Response, Status, Streaming};

/// Implements `flotilla.kv.v1.Kv`.
pub struct KvService {
    core: Arc<Core>,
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
        let request = request.into_inner();
        if let Some(hop) = self.core.next_hop(&request, &addressee) {
            return Ok(Response::new(Box::pin(hop.call(request)).await));
        }
        let id = request.id;
        let prepared = match self.core.prepare(request) {
            Ok(prepared) => prepared,
            Err(error) => return Ok(Response::new(refused(id, *error))),
        };
        let (reply, outcome) = oneshot_reply();
        let (submit, inflight) = prepared.split(reply);
        self.core.store.submit(vec![submit]);
        let Ok(outcome) = outcome.await else {
            let unknown = error(Kind::Unknown, "the store ended before it answered");
            return Ok(Response::new(refused(id, unknown)));
        };
        Ok(Response::new(match self.core.outcome(inflight, outcome) {
            NextStep::Respond(response) => response,
            NextStep::Read(inflight) if inflight.may_block() => {
                let core = self.core.clone();
                tokio::task::spawn_blocking(move || read_one(&core, inflight))
                    .await
                    .map_err(|e| Status::internal(format!("the scan ended early: {e}")))?
            }
            NextStep::Read(inflight) => read_one(&self.core, inflight),
        }))
    }

    async fn stream(
        &self,
        request: Request<Streaming<pb::RequestFrame>>,
    ) -> Result<Response<Self::StreamStream>, Status> {
        let addressee = self.core.addressee(request.metadata())?;
        let frames = request.into_inner();
        let frames =
            stream::serve(self.core.clone(), self.limits, &self.streams, addressee, frames);
        Ok(Response::new(Box::pin(frames)))
    }

    async fn routes(
        &self,
        request: Request<pb::RoutesRequest>,
    ) -> Result<Response<pb::RoutesResponse>, Status> {
        if let Addressee::Other(hop) = self.core.addressee(request.metadata())? {
            return hop
                .kv()
                .routes(hop.request(request.into_inner()))
                .await
                .map(|routes| Response::new(routes.into_inner()));
        }
        let Core { directory, machine, store, .. } = &*self.core;
        Ok(Response::new(directory.routes(request.get_ref(), machine, store)))
    }
}

fn read_one(core: &Core, inflight: InflightRequest) -> pb::Response {
    let mut response = None;
    core.read(vec![inflight], |read| response = Some(read));
    response.expect("a read gives one response")
}
