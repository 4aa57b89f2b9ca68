//! Applies the budget to a call of any route: its fixed cost, its request messages, and its answer.
//!
//! A service that builds large answers should charge them itself before that, and wait for memory.
//! This layer can only drop an answer for which the budget has no space.

use super::account::{Attached, Charge, GUARANTEED_BYTES};
use super::intake::Intake;
use super::items::Method;
use super::link::{Blocked, Meter, Paused, SMALL_ANSWER_BYTES};
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Request, Response};

/// The task of a call, its headers, and the buffers of its codec.
const CALL_BYTES: usize = 16 << 10;
/// Work on more bytes than this belongs into [`super::Budget::off_thread`].
pub const HEAVY_BYTES: usize = 256 << 10;

/// In the extensions of a response: the service's charge for its body. Such a body is never dropped.
#[derive(Clone, Debug)]
pub struct Prepaid {
    _charge: Arc<Charge>,
}

impl Prepaid {
    #[must_use]
    pub fn new(charge: Charge) -> Prepaid {
        Prepaid { _charge: Arc::new(charge) }
    }
}

/// In the extensions of a request: its route decodes no message, and has paid for the answers.
#[derive(Clone, Copy)]
pub(crate) struct Unread;

/// Passes `request` to `route`, unless the budget has no space for another call. A request that is
/// not gRPC gets the [`Meter`] as an extension: a route that reads its body must charge it.
pub(crate) fn serve<F: Future<Output = Response<Body>>, R: FnOnce(Request<Body>) -> F>(
    mut request: Request<Body>,
    meter: Meter,
    route: R,
) -> Result<impl Future<Output = Response<Body>> + use<F, R>, super::Busy> {
    // The services do not look at the content type, so the path decides.
    let path = request.uri().path();
    let is_grpc = ["/flotilla.", "/grpc.", "/io."].iter().any(|prefix| path.starts_with(prefix));
    let method = is_grpc.then(|| Method::of(path));
    let meter =
        if method.is_some_and(|it| it.is_between_servers) { meter.of_server() } else { meter };
    let call = meter.account().charge(CALL_BYTES)?;
    let is_unread = request.extensions().get::<Unread>().is_some();
    let messages = Arc::new(Mutex::new(meter.account().empty()));
    let response = route(match method {
        None => {
            request.extensions_mut().insert(meter.clone());
            request
        }
        Some(method) => request.map(|body| {
            let intake = Some(Intake::new(body, meter.clone(), method));
            let charge = Arc::clone(&messages);
            Body::new(Requests {
                intake,
                charge,
                is_streaming: method.is_streaming,
                is_unread,
                buffer_bytes: 0,
            })
        }),
    });
    Ok(async move {
        let mut response = response.await;
        // A unary request is served by now. The body of a stream has a handle of its own.
        drop(messages);
        let is_prepaid = response.extensions_mut().remove::<Prepaid>().is_some() || is_unread;
        response.map(|body| {
            Body::new(Answers {
                body,
                meter,
                method,
                is_prepaid,
                blocked: None,
                paused: None,
                call,
            })
        })
    })
}

/// A request body that has one whole message in each frame.
struct Requests {
    /// `None` after the end or an error.
    intake: Option<Intake>,
    charge: Arc<Mutex<Charge>>,
    is_streaming: bool,
    is_unread: bool,
    /// The decoder of a stream keeps a buffer as large as its largest message.
    buffer_bytes: usize,
}

impl http_body::Body for Requests {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Requests { intake, charge, is_streaming, is_unread, buffer_bytes } = self.get_mut();
        if *is_streaming && *buffer_bytes > 0 {
            // The service has taken the previous message.
            charge.lock().set(*buffer_bytes);
        }
        let Some(open) = intake else { return Poll::Ready(None) };
        Poll::Ready(match ready!(open.poll_message(context)) {
            Ok(Some(message)) if *is_unread => {
                Some(Ok(Frame::data(Bytes::from_owner(Attached(message.bytes, message.charge)))))
            }
            Ok(Some(message)) => {
                if message.charge.is_some() {
                    *buffer_bytes = message.bytes.len().max(*buffer_bytes);
                    charge.lock().set(*buffer_bytes + message.item_bytes);
                }
                Some(Ok(Frame::data(message.bytes)))
            }
            end => {
                *intake = None;
                end.err().map(Err)
            }
        })
    }
}

/// A response body whose frames are charged until the socket has taken them.
struct Answers {
    body: Body,
    meter: Meter,
    /// `None` if the call is not gRPC.
    method: Option<Method>,
    is_prepaid: bool,
    /// Set from a frame until the HTTP server asks for the next.
    blocked: Option<Blocked>,
    /// A service usually reads a stream of requests only while its response is polled.
    paused: Option<Paused>,
    /// For a stream, it includes the encoder's buffer, which keeps the size of the largest answer.
    call: Charge,
}

impl Answers {
    /// Ends the response in place of an answer for which there is no memory.
    fn abort(&mut self) -> Result<Frame<Bytes>, Status> {
        self.body = Body::empty();
        let status =
            Status::unavailable("the memory budget has no space for the answer: try later");
        if self.method.is_none() {
            return Err(status);
        }
        let mut trailers = HeaderMap::new();
        status.add_header(&mut trailers)?;
        Ok(Frame::trailers(trailers))
    }
}

impl http_body::Body for Answers {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        (self.blocked, self.paused) = (None, None);
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        let Some(Ok(frame)) = frame else { return Poll::Ready(frame) };
        let bytes = frame.data_ref().map_or(0, Bytes::len);
        let account = self.meter.account();
        let must_end = if bytes > SMALL_ANSWER_BYTES {
            !self.is_prepaid && account.check(bytes).is_err()
        } else {
            // Only the end of a stream frees its buffer. The client then opens a new stream.
            frame.is_data() && self.call.bytes() > GUARANTEED_BYTES && account.budget().is_tight()
        };
        if must_end {
            account.budget().count_rejection(super::Busy::Budget);
            return Poll::Ready(Some(self.abort()));
        }
        self.blocked = Some(self.meter.block(CALL_BYTES));
        if let Some(method) = self.method.filter(|method| method.is_streaming) {
            self.paused = Some(self.meter.pause());
            if !method.is_between_servers && CALL_BYTES + bytes > self.call.bytes() {
                self.call.set(CALL_BYTES + bytes);
            }
        }
        Poll::Ready(Some(Ok(frame.map_data(|data| self.meter.send(data)))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::budget::{Budget, Link};
    use http_body::Body as _;
    use std::convert::Infallible;
    use std::future::poll_fn;
    use tonic::Code;

    const MIB: usize = 1 << 20;

    /// The response of a watch whose service sends frames of these `sizes`.
    async fn watch(budget: &Arc<Budget>, sizes: [usize; 3]) -> Body {
        let meter = Meter::new(&Link::new(budget, [192, 0, 2, 1].into()), None);
        let request = Request::post("/flotilla.kv.v1.Watch/Changes").body(Body::empty()).unwrap();
        let frames = futures::stream::iter(sizes.map(|size| Ok::<_, Infallible>(vec![0u8; size])));
        let response = Response::new(Body::new(axum::body::Body::from_stream(frames)));
        serve(request, meter, |_| std::future::ready(response)).unwrap().await.into_body()
    }

    /// The size of the next frame, or the status.
    async fn next(body: &mut Body) -> Result<usize, Code> {
        let frame = poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await;
        let status = |frame: Frame<Bytes>| Status::from_header_map(frame.trailers_ref()?);
        let data = frame.unwrap().unwrap().into_data();
        data.map(|data| data.len()).map_err(|frame| status(frame).unwrap().code())
    }

    #[tokio::test]
    async fn an_answer_without_memory_ends_its_call() {
        let budget = Budget::new(256 * MIB);
        let mut body = watch(&budget, [10, 20 * MIB, 10]).await;
        let _others = budget.user().charge(150 * MIB).unwrap();
        assert_eq!(next(&mut body).await, Ok(10));
        assert_eq!(next(&mut body).await, Err(Code::Unavailable));
        assert!(body.is_end_stream());
    }

    #[tokio::test]
    async fn an_unread_message_is_charged_only_until_it_is_sent_on() {
        let budget = Budget::new(256 * MIB);
        let meter = Meter::new(&Link::new(&budget, [192, 0, 2, 1].into()), None);
        let writes = flotilla_client::pb::Request { writes: vec![0; MIB].into(), ..<_>::default() };
        let frame = flotilla_client::pb::RequestFrame { requests: vec![writes] };
        let body = Body::new(http_body_util::Full::new(flotilla_client::UnaryBody::encode(&frame)));
        let request = Request::post(flotilla_client::STREAM_PATH).extension(Unread).body(body);
        let echo = |request: Request<Body>| std::future::ready(Response::new(request.into_body()));
        let mut body = serve(request.unwrap(), meter, echo).unwrap().await.into_body();
        let sent = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await;
        let held = budget.used();
        drop(sent);
        // Once as a request, and once as an answer.
        assert!(held - budget.used() >= 2 * MIB);
    }

    #[tokio::test]
    async fn a_stream_pays_for_its_buffer_and_ends_when_memory_is_short() {
        let budget = Budget::new(256 * MIB);
        let mut body = watch(&budget, [MIB, 10, 10]).await;
        assert_eq!((next(&mut body).await, next(&mut body).await), (Ok(MIB), Ok(10)));
        assert_eq!(budget.used(), CALL_BYTES + MIB);
        let others = budget.user().charge(150 * MIB).unwrap();
        assert_eq!(next(&mut body).await, Err(Code::Unavailable));
        drop((body, others));
        assert_eq!(budget.used(), 0);
    }
}
