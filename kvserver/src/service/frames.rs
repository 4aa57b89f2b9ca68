//! The request frames of `Kv.Stream` on the wire.
//!
//! The generated codec would keep buffers as large as the largest frame for as long as a stream is open.
//! Here each frame has a buffer of its own, which is charged to the memory budget while it exists.
//! Small frames that have arrived together are decoded into one list of requests.

use bytes::{Buf, Bytes};
use flotilla_base::scope::watched;
use flotilla_client::{UnaryBody, pb};
use flotilla_server::budget::{Charge, Intake, Paused, Received};
use futures::Stream;
use prost::Message;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::task::JoinSet;
use tonic::Status;

/// Of a gRPC message: whether it is compressed, and its length.
const PREFIX_BYTES: usize = 5;
/// The buffer of a smaller frame is covered by the charges of its requests.
const SMALL_FRAME_BYTES: usize = 2 << 10;
/// Small frames are joined until they have so many requests.
const JOINED_REQUESTS: usize = 64;
/// A frame whose items take more is decoded off the network thread.
const HEAVY_ITEM_BYTES: usize = 1 << 20;
/// The requests of such a frame are passed on in parts of this size.
const PART_REQUESTS: usize = 1_024;

/// Decodes a complete message with its prefix. The intake has checked its length.
#[inline]
pub(super) fn decode<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    let mut body = UnaryBody::new(usize::MAX);
    body.push(message)?;
    body.decode()
}

/// The frames that a client sends.
pub(super) struct RequestFrames {
    intake: Intake,
    heavy: Option<Box<HeavyFrame>>,
    /// About the longest of the last lists, to allocate the next one in that size.
    expected: usize,
}

struct HeavyFrame {
    decoding: JoinSet<Result<Result<pb::RequestFrame, Status>, Status>>,
    requests: std::vec::IntoIter<pb::Request>,
    /// Other tasks run between two parts.
    must_yield: bool,
    _held: (Charge, Paused),
}

impl RequestFrames {
    pub(super) fn new(intake: Intake) -> RequestFrames {
        RequestFrames { intake, heavy: None, expected: 0 }
    }

    /// Decodes the message `first`, and the small ones that have arrived behind it.
    fn decode_joined(&mut self, first: Bytes) -> Result<pb::RequestFrame, Status> {
        let mut frame = pb::RequestFrame { requests: Vec::with_capacity(self.expected) };
        let mut next = Some(first);
        while let Some(mut message) = next.take() {
            // `decode` has the error for a compressed message.
            if message[0] != 0 {
                return decode(message);
            }
            message.advance(PREFIX_BYTES);
            frame.merge(message).map_err(|error| Status::internal(error.to_string()))?;
            if frame.requests.len() < JOINED_REQUESTS {
                next = self.intake.take_small(SMALL_FRAME_BYTES);
            }
        }
        self.expected = frame.requests.len().max(self.expected * 7 / 8).min(JOINED_REQUESTS);
        Ok(frame)
    }
}

impl HeavyFrame {
    fn poll_part(&mut self, context: &mut Context<'_>) -> Poll<Result<Vec<pb::Request>, Status>> {
        if let Some(decoded) = ready!(self.decoding.poll_join_next(context)) {
            let frame = decoded.map_err(|_| Status::unavailable("the store is stopping"))???;
            self.requests = frame.requests.into_iter();
        }
        if std::mem::take(&mut self.must_yield) {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        self.must_yield = true;
        Poll::Ready(Ok(self.requests.by_ref().take(PART_REQUESTS).collect()))
    }
}

impl Stream for RequestFrames {
    type Item = Result<pb::RequestFrame, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(heavy) = &mut self.heavy {
                let requests = ready!(heavy.poll_part(context))?;
                if !requests.is_empty() {
                    return Poll::Ready(Some(Ok(pb::RequestFrame { requests })));
                }
                self.heavy = None;
            }
            let received = match ready!(self.intake.poll_message(context)) {
                Ok(Some(received)) => received,
                // As in the generated server, a cancelled request is one that has ended.
                Err(status) if status.code() != tonic::Code::Cancelled => {
                    return Poll::Ready(Some(Err(status)));
                }
                _ => return Poll::Ready(None),
            };
            let (Received { mut bytes, item_bytes, charge }, meter) =
                (received, self.intake.meter());
            if bytes.len() > SMALL_FRAME_BYTES {
                // The keys of a request are slices of the frame, and keep all of it in memory.
                let mut buffer = meter.account().empty();
                buffer.set(bytes.len());
                bytes = buffer.attach(bytes);
            }
            let Some(mut items) = charge.filter(|_| item_bytes > HEAVY_ITEM_BYTES) else {
                return Poll::Ready(Some(self.decode_joined(bytes)));
            };
            items.set(item_bytes);
            let mut decoding = JoinSet::new();
            decoding.spawn(watched(meter.account().budget().off_thread(|| decode(bytes))));
            let (requests, _held) = (Vec::new().into_iter(), (items, meter.pause()));
            self.heavy =
                Some(Box::new(HeavyFrame { decoding, requests, must_yield: false, _held }));
        }
    }
}
