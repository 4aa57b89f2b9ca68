//! `Kv.Stream` on the wire. The generated client would encode each frame from its message, and pass it
//! to HTTP/2 alone. Here the connection's task encodes many frames into one chunk of the body.

use bytes::{Buf, Bytes};
use futures::{Stream, StreamExt};
use http_body::Frame;
use http_body_util::StreamBody;
use prost::Message;
use tonic::body::Body;
use tonic::codec::{DecodeBuf, Decoder};
use tonic::codegen::Service;
use tonic::codegen::http::{self, HeaderValue, header};
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::{Request, Status, Streaming};

use super::channel::MESSAGE_BYTES_MAX;
use super::secure_channel::Channel;
use super::unary_body::PREFIX_BYTES;
use crate::pb;

/// The path of the method.
pub const STREAM_PATH: &str = "/flotilla.kv.v1.Kv/Stream";

/// Appends a gRPC message to `chunk`. `encode` appends its content.
pub(super) fn append_message(chunk: &mut Vec<u8>, encode: impl FnOnce(&mut Vec<u8>)) {
    chunk.extend_from_slice(&[0; PREFIX_BYTES]);
    let start = chunk.len();
    encode(chunk);
    let length = u32::try_from(chunk.len() - start).expect("a frame has a few MiB at most");
    chunk[start - size_of::<u32>()..start].copy_from_slice(&length.to_be_bytes());
}

/// Opens a stream. Each item of `request` has one or more whole messages.
pub(super) async fn open(
    mut channel: Channel,
    request: Request<impl Stream<Item = Bytes> + Send + 'static>,
) -> Result<Streaming<pb::ResponseFrame>, Status> {
    let (metadata, _, chunks) = request.into_parts();
    let body = StreamBody::new(chunks.map(|chunk| Ok::<_, Status>(Frame::data(chunk))));
    let mut request = http::Request::new(Body::new(body));
    *request.method_mut() = http::Method::POST;
    *request.version_mut() = http::Version::HTTP_2;
    *request.uri_mut() = http::Uri::from_static(STREAM_PATH);
    *request.headers_mut() = metadata.into_headers();
    request.headers_mut().insert(header::TE, HeaderValue::from_static("trailers"));
    request.headers_mut().insert(header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
    let response = channel.call(request).await.map_err(|error| Status::from_error(error.into()))?;
    if let Some(status) = Status::from_header_map(response.headers()) {
        return Err(status);
    }
    let (decoder, code) = (ResponseDecoder::default(), response.status());
    Ok(Streaming::new_response(decoder, response.into_body(), code, None, Some(MESSAGE_BYTES_MAX)))
}

/// Decodes from one contiguous buffer, which is twice as fast as from tonic's.
#[derive(Default)]
struct ResponseDecoder {
    /// About the most responses in the last frames, to allocate the next one in that size.
    expected: usize,
}

impl Decoder for ResponseDecoder {
    type Item = pb::ResponseFrame;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Self::Item>, Status> {
        let mut frame = pb::ResponseFrame { responses: Vec::with_capacity(self.expected) };
        let bytes = buffer.copy_to_bytes(buffer.remaining());
        frame.merge(bytes).map_err(|error| Status::internal(error.to_string()))?;
        self.expected = frame.responses.len().max(self.expected * 7 / 8);
        Ok(Some(frame))
    }
}
