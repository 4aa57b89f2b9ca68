//! The clients' service of a store that does not serve yet: every call is refused at once, and nothing was done.

use super::request::{error, refused};
use flotilla_client::pb;
use flotilla_client::pb::error::Kind;
use flotilla_client::pb::kv_server::Kv;
use flotilla_server::health::Health;
use futures::stream::BoxStream;
use tonic::{Request, Response, Status, Streaming};

/// Refuses every call, since the store does not serve yet.
pub struct NotServingKv(pub Health);

#[tonic::async_trait]
impl Kv for NotServingKv {
    type StreamStream = BoxStream<'static, Result<pb::ResponseFrame, Status>>;

    /// As an error of the API: a client cannot tell from a gRPC status whether a write was
    /// accepted.
    async fn call(&self, request: Request<pb::Request>) -> Result<Response<pb::Response>, Status> {
        let message = self.0.refusal().message().to_owned();
        Ok(Response::new(refused(request.into_inner().id, error(Kind::Closed, message))))
    }

    async fn stream(
        &self,
        _request: Request<Streaming<pb::RequestFrame>>,
    ) -> Result<Response<Self::StreamStream>, Status> {
        Err(self.0.refusal())
    }

    async fn routes(
        &self,
        _request: Request<pb::RoutesRequest>,
    ) -> Result<Response<pb::RoutesResponse>, Status> {
        Err(self.0.refusal())
    }
}
