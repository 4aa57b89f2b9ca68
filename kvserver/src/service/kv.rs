//! The service's three calls.

use super::access;
use super::admission::Admission;
use super::call::Call;
use super::core::Core;
use super::stream::{self, ClientStreams};
use crate::config::Limits;
use crate::directory::Directory;
use flotilla_client::pb::kv_server::Kv;
use flotilla_client::{FORWARD_METADATA, pb};
use flotilla_raftstore::Store;
use flotilla_server::access::Caller;
use flotilla_server::context::NodeContext;
use flotilla_server::drain::Drain;
use flotilla_server::relay::Relay;
use flotilla_store::kv::KvStateMachine;
use futures::Stream;
use std::pin::Pin;
use std::sync::Arc;
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Request, Response, Status, Streaming};

/// Implements `flotilla.kv.v1.Kv`.
#[derive(Clone)]
pub struct KvService {
    pub(super) core: Arc<Core>,
    admission: Arc<Admission>,
    limits: Limits,
    streams: Arc<ClientStreams>,
}

impl KvService {
    /// The service over a running store; `limits` hold for each stream, `streams` has them all.
    #[must_use]
    pub fn new(
        node: &Arc<NodeContext>,
        store: Store,
        machine: Arc<KvStateMachine>,
        directory: Arc<Directory>,
        limits: Limits,
        streams: Arc<ClientStreams>,
    ) -> Self {
        let core = Core::new(node, store.clone(), machine, directory);
        // Exported from now on, with the value 0 before the first request.
        core.series.of_clients(node.requests());
        KvService { admission: Admission::new(store, core.pause.clone()), core, limits, streams }
    }

    /// The relay for this store's port.
    pub(crate) fn relay(&self, stop: &Drain) -> Relay {
        let Core { node, cluster, directory, ways, .. } = &*self.core;
        Relay::new(node, cluster, directory.clone(), Arc::clone(ways), stop)
    }

    #[inline]
    pub(super) fn begin(&self, metadata: &MetadataMap, of: &Extensions) -> Result<Call, Status> {
        self.core.check_cluster(metadata)?;
        let meter = self.core.meter(of);
        let (core, admission) = (self.core.clone(), self.admission.clone());
        let caller = Caller::of(&core.node, of);
        let client = of.get().filter(|_| !metadata.contains_key(FORWARD_METADATA)).cloned();
        let series = core.series.of(core.node.requests(), metadata);
        let only_renews = core.node.promises_renewals(metadata.as_ref());
        Ok(Call { core, admission, caller, meter, client, series, only_renews, stream: None })
    }

    /// The response frames for the request `frames` of a stream.
    pub(super) fn serve_frames(
        &self,
        mut call: Call,
        frames: impl Stream<Item = Result<pb::RequestFrame, Status>> + Send + 'static,
    ) -> <Self as Kv>::StreamStream {
        call.stream = Some((Arc::default(), self.limits));
        let caller = call.caller.clone();
        access::until_revoked(&caller, frames, |frames| stream::serve(call, &self.streams, frames))
    }
}

#[tonic::async_trait]
impl Kv for KvService {
    type StreamStream =
        Pin<Box<dyn Stream<Item = Result<pb::ResponseFrame, Status>> + Send + 'static>>;

    async fn call(&self, request: Request<pb::Request>) -> Result<Response<pb::Response>, Status> {
        let call = self.begin(request.metadata(), request.extensions())?;
        call.answer(request.into_inner()).await.map(Response::new)
    }

    async fn stream(
        &self,
        request: Request<Streaming<pb::RequestFrame>>,
    ) -> Result<Response<Self::StreamStream>, Status> {
        let call = self.begin(request.metadata(), request.extensions())?;
        Ok(Response::new(self.serve_frames(call, request.into_inner())))
    }

    async fn routes(
        &self,
        request: Request<pb::RoutesRequest>,
    ) -> Result<Response<pb::RoutesResponse>, Status> {
        self.core.check_cluster(request.metadata())?;
        let Core { directory, machine, store, .. } = &*self.core;
        Ok(Response::new(directory.routes(request.get_ref(), machine, store)))
    }
}
