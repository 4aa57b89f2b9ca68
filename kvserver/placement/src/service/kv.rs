//! The services for clients that placement has: routes, and giving up stores. Data is served by
//! stores.

use super::MemberState;
use flotilla_client::pb::error::Kind;
use flotilla_client::pb::kv_server::Kv;
use flotilla_client::pb::stores_server::Stores;
use flotilla_client::pb::{
    self, AdminResponse, GiveUpRequest, RequestFrame, ResponseFrame, RoutesRequest, RoutesResponse,
};
use flotilla_client::{CLUSTER_METADATA, wrong_cluster_status};
use flotilla_raftstore::{ClusterId, StoreId};
use flotilla_server::access::Caller;
use futures::StreamExt;
use futures::stream::BoxStream;
use std::sync::Arc;
use tonic::{Request, Response, Status, Streaming};

/// [`MemberState`] as the gRPC server needs it.
#[derive(Clone)]
pub(crate) struct KvService(pub(crate) Arc<MemberState>);

#[tonic::async_trait]
impl Kv for KvService {
    type StreamStream = BoxStream<'static, Result<ResponseFrame, Status>>;

    async fn call(&self, request: Request<pb::Request>) -> Result<Response<pb::Response>, Status> {
        Ok(Response::new(refuse(&request.into_inner())))
    }

    async fn stream(
        &self,
        request: Request<Streaming<RequestFrame>>,
    ) -> Result<Response<Self::StreamStream>, Status> {
        let answer = |frame: Result<RequestFrame, Status>| {
            let responses = frame?.requests.iter().map(refuse).collect();
            Ok(ResponseFrame { responses })
        };
        Ok(Response::new(request.into_inner().map(answer).boxed()))
    }

    async fn routes(
        &self,
        request: Request<RoutesRequest>,
    ) -> Result<Response<RoutesResponse>, Status> {
        check_cluster(self.0.cluster, &request)?;
        self.0.replicated.check_ready()?;
        let routes =
            self.0.with_driver(|driver, map, now| driver.routes(map, request.get_ref(), now));
        routes.map(Response::new).map_err(Status::resource_exhausted)
    }
}

#[tonic::async_trait]
impl Stores for KvService {
    async fn give_up(
        &self,
        request: Request<GiveUpRequest>,
    ) -> Result<Response<AdminResponse>, Status> {
        check_cluster(self.0.cluster, &request)?;
        self.0.replicated.check_ready()?;
        Caller::set_target_of(request.extensions(), || format!("{:?}", request.get_ref()));
        let GiveUpRequest { stores, force } = request.into_inner();
        let given_up = self.0.give_up(stores.into_iter().map(StoreId).collect(), force).await;
        let error = given_up.err().map(|message| pb::Error {
            kind: Kind::Refused.into(),
            message,
            ..pb::Error::default()
        });
        Ok(Response::new(AdminResponse { error }))
    }
}

pub(crate) fn check_cluster<T>(ours: ClusterId, request: &Request<T>) -> Result<(), Status> {
    let Some(theirs) = request.metadata().get(CLUSTER_METADATA) else { return Ok(()) };
    let text = theirs.to_str().unwrap_or_default();
    if text.parse() == Ok(ours) {
        return Ok(());
    }
    Err(wrong_cluster_status(format!(
        "this is cluster {ours}, the request is for cluster {text:?}: check the --placement \
         addresses"
    )))
}

/// A member relays without a leader, because it dials only the stores of its own map.
impl flotilla_server::relay::Stores for MemberState {
    fn has(&self, address: &str) -> bool {
        self.replicated.read(|map| map.stores.values().any(|it| !it.lost && it.address == address))
    }

    fn own(&self) -> Option<String> {
        None
    }
}

fn refuse(request: &pb::Request) -> pb::Response {
    let error = pb::Error {
        kind: Kind::Invalid.into(),
        message: "this is a placement member; ask a store".to_string(),
        ..pb::Error::default()
    };
    pb::Response { id: request.id, error: Some(error), ..pb::Response::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_for_another_cluster_gets_a_typed_reason_and_the_text_that_version_0_2_matches() {
        let mut request = Request::new(());
        request.metadata_mut().insert(CLUSTER_METADATA, ClusterId(2).to_string().parse().unwrap());
        assert!(check_cluster(ClusterId(2), &request).is_ok());
        let status = check_cluster(ClusterId(1), &request).unwrap_err();
        assert_eq!(status.code(), tonic::Code::FailedPrecondition);
        assert_eq!(status.metadata().get("flotilla-reason").unwrap(), "wrong-cluster");
        assert!(status.message().contains("the request is for cluster"), "{status}");
    }
}
