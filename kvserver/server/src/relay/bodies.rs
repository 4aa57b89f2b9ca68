//! The bodies of a relayed call, and the status with which it ends early.

use bytes::Bytes;
use flotilla_client::settled_status;
use futures::future::BoxFuture;
use futures::{FutureExt, Stream, stream};
use http_body::Frame;
use http_body_util::{BodyStream, StreamBody};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use tonic::body::Body;
use tonic::codegen::http::HeaderMap;
use tonic::{Code, Status};

/// Why the relay has passed on no further requests of a stream, if it has stopped doing so.
#[derive(Clone, Default)]
pub(super) struct Cut(Arc<OnceLock<Status>>);

impl Cut {
    /// The frames of `body`, until `end` or until the relay refuses one. Each frame is a whole message, so the
    /// store sees a normal end.
    pub(super) fn requests(&self, body: Body, mut end: BoxFuture<'static, String>) -> Body {
        let (cut, mut frames) = (self.clone(), BodyStream::new(body));
        Body::new(StreamBody::new(stream::poll_fn(move |context| {
            if cut.0.get().is_none() {
                let status = match end.poll_unpin(context) {
                    Poll::Ready(why) => settled_status(why),
                    Poll::Pending => match ready!(Pin::new(&mut frames).poll_next(context)) {
                        Some(Err(status)) => status,
                        frame => return Poll::Ready(frame),
                    },
                };
                cut.0.get_or_init(|| status);
            }
            Poll::Ready(None)
        })))
    }
}

/// The body of a store's response. It keeps `T` until its end.
pub(super) struct Answers<T> {
    body: Body,
    cut: Cut,
    /// `None` after an early end.
    end: Option<BoxFuture<'static, String>>,
    /// The message if the connection to the store breaks.
    lost: String,
    _held: T,
}

impl<T> Answers<T> {
    pub(super) fn new(
        body: Body,
        cut: Cut,
        end: BoxFuture<'static, String>,
        lost: String,
        held: T,
    ) -> Self {
        Answers { body, cut, end: Some(end), lost, _held: held }
    }
}

impl<T: Unpin> http_body::Body for Answers<T> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(end) = &mut self.end else { return Poll::Ready(None) };
        // `unavailable` leaves open what was applied.
        let status = match end.poll_unpin(context) {
            Poll::Ready(why) => Status::unavailable(why),
            Poll::Pending => match ready!(Pin::new(&mut self.body).poll_frame(context)) {
                Some(Err(_)) => Status::unavailable(std::mem::take(&mut self.lost)),
                // The store has answered all that it got.
                Some(Ok(frame))
                    if let Some(status) = self.cut.0.get()
                        && is_success(&frame) =>
                {
                    status.clone()
                }
                frame => return Poll::Ready(frame),
            },
        };
        (self.body, self.end) = (Body::empty(), None);
        let mut trailers = HeaderMap::new();
        Poll::Ready(Some(status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.end.is_some() && self.body.is_end_stream()
    }
}

fn is_success(frame: &Frame<Bytes>) -> bool {
    frame.trailers_ref().and_then(Status::from_header_map).is_some_and(|it| it.code() == Code::Ok)
}
