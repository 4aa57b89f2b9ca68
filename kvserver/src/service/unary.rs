//! `Kv.Call` from its HTTP request to its HTTP response, without the router and the codec that all other
//! methods pass. Most programs in other languages make no other call.

use super::KvService;
use crate::config::MESSAGE_BYTES_MAX;
use bytes::Bytes;
use flotilla_client::UnaryBody;
use flotilla_server::access::Caller;
use http_body::{Body as _, Frame};
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, HeaderValue, Request, Response, header};
use tonic::metadata::{GRPC_CONTENT_TYPE, MetadataMap};

impl KvService {
    /// Answers a request for [`flotilla_client::CALL_PATH`], as the generated server would.
    pub fn serve_call(
        &self,
        request: Request<Body>,
    ) -> impl Future<Output = Response<Body>> + use<> {
        let (head, body) = request.into_parts();
        let addressee = self.core.addressee(&MetadataMap::from_headers(head.headers));
        let (core, caller) = (self.core.clone(), Caller::of(&head.extensions));
        async move {
            let (addressee, message) = match (addressee, read(body).await) {
                (Ok(addressee), Ok(message)) => (addressee, message),
                (Err(status), _) | (_, Err(status)) => return status.into_http(),
            };
            let response = match message.decode() {
                Ok(request) => core.call(request, addressee, &caller).await,
                Err(status) => Err(status),
            };
            response
                .map_or_else(Status::into_http, |response| respond(UnaryBody::encode(&response)))
        }
    }
}

async fn read(mut body: Body) -> Result<UnaryBody, Status> {
    let mut message = UnaryBody::new(MESSAGE_BYTES_MAX);
    while let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
        if let Ok(piece) = frame?.into_data() {
            message.push(piece)?;
        }
    }
    Ok(message)
}

fn respond(message: Bytes) -> Response<Body> {
    let mut response = Response::new(Body::new(Success { message: Some(message), ended: false }));
    response.headers_mut().insert(header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}

/// A message, and then the status OK.
struct Success {
    message: Option<Bytes>,
    ended: bool,
}

impl http_body::Body for Success {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = self.message.take().map(Frame::data).or_else(|| {
            let ok = [(Status::GRPC_STATUS, HeaderValue::from_static("0"))];
            let ended = std::mem::replace(&mut self.ended, true);
            (!ended).then(|| Frame::trailers(HeaderMap::from_iter(ok)))
        });
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.ended
    }
}
