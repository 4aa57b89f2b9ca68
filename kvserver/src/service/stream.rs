//! One client stream: many requests in flight, answers in any order.
//!
//! The stream is polled by its connection's task, which does everything in turn:
//! 1. frames came: check their requests, submit them in one call;
//! 2. outcomes came: the event queue collected them and woke the task once for the burst; reads
//!    whose barrier was passed are done together, long scans on threads that may block;
//! 3. responses are there: pack as many as fit into a frame and hand it out.
//!
//! The stream of a client that does not read its responses is not polled, so it accepts no more
//! requests. When the client closes the stream, everything here is dropped, and later outcomes are
//! ignored.
//!
//! A store that stops ends its streams itself ([`ClientStreams::close`]): once a client has been
//! quiet for a moment, or after [`CLOSE_TIMEOUT`] in any case, it accepts no more requests, answers
//! the accepted ones, and says so in the status ([`settled_status`]): a request without a
//! response then was not accepted.

use super::core::{Core, InflightRequest, NextStep};
use super::forward::{Addressee, Hop};
use super::refuse::{error, refused};
use crate::config::Limits;
use flotilla_client::pb::error::Kind;
use flotilla_client::{pb, settled_status};
use flotilla_raftstore::wake_queue::WakeQueue;
use flotilla_raftstore::{Completion, Outcome, Outcomes, Reply};
use flotilla_server::access::Caller;
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use prost::Message;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

/// A response frame is closed before it grows beyond this.
const FRAME_BYTES_MAX: usize = 4 << 20;
/// Frames taken before anything else is done.
const FRAMES_TAKEN_MAX: usize = 64;

/// While the store stops, a client that has sent nothing for so long will send nothing more.
const QUIET_TIMEOUT: Duration = Duration::from_millis(50);
/// How often a stop checks whether all streams have ended.
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// While the store stops, a client that goes on sending is served no longer.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(300);

/// All streams of a store, so that a stop can end them.
#[derive(Default)]
pub struct ClientStreams(Mutex<OpenStreams>);

#[derive(Default)]
struct OpenStreams {
    queues: Vec<Weak<EventQueue>>,
    closing: bool,
}

impl ClientStreams {
    fn open(&self) -> Arc<EventQueue> {
        let queue = Arc::<EventQueue>::default();
        let OpenStreams { queues, closing } = &mut *self.0.lock();
        // Those that have ended go when the list would have to grow.
        if queues.len() == queues.capacity() {
            queues.retain(|queue| queue.strong_count() > 0);
        }
        queues.push(Arc::downgrade(&queue));
        if *closing {
            queue.push(Event::Close);
        }
        queue
    }

    /// Ends them all, each as soon as all of its requests are answered, and waits for that.
    pub async fn close(&self) {
        {
            let all = &mut *self.0.lock();
            all.closing = true;
            all.queues.iter().filter_map(Weak::upgrade).for_each(|queue| queue.push(Event::Close));
        }
        while self.0.lock().queues.iter().any(|queue| queue.strong_count() > 0) {
            tokio::time::sleep(CLOSE_POLL_INTERVAL).await;
        }
    }
}

/// The answers to the requests of `inbound`, as frames.
pub fn serve<S>(
    core: Arc<Core>,
    limits: Limits,
    streams: &ClientStreams,
    addressee: Addressee,
    caller: Caller,
    inbound: S,
) -> impl Stream<Item = Result<pb::ResponseFrame, Status>> + Send + 'static + use<S>
where
    S: Stream<Item = Result<pb::RequestFrame, Status>> + Send + Unpin + 'static,
{
    let client_stream = ClientStream {
        core,
        limits,
        addressee,
        caller,
        inbound: Some(inbound),
        queue: streams.open(),
        inflight: InflightRequests::default(),
        responses: VecDeque::new(),
        close_deadline: None,
    };
    futures::stream::unfold(client_stream, |mut client_stream| async move {
        let frame = client_stream.next_frame().await?;
        Some((frame, client_stream))
    })
}

struct ClientStream<S> {
    core: Arc<Core>,
    limits: Limits,
    addressee: Addressee,
    caller: Caller,
    /// `None` once the client has sent its last frame.
    inbound: Option<S>,
    queue: Arc<EventQueue>,
    inflight: InflightRequests,
    responses: VecDeque<pb::Response>,
    /// Set when the store stops: no request is accepted after this time.
    close_deadline: Option<Instant>,
}

/// Everything that is ready when a stream is woken, so that it is submitted in one call.
#[derive(Default)]
struct ReadyInput {
    events: Vec<Event>,
    frames: Vec<pb::RequestFrame>,
    end: Option<InboundEnd>,
}

/// How the client's half of the stream ended.
enum InboundEnd {
    Closed,
    Broken(Status),
}

impl<S> ClientStream<S>
where
    S: Stream<Item = Result<pb::RequestFrame, Status>> + Unpin,
{
    /// The next frame for the client; `None` when all is answered and nothing more will come.
    async fn next_frame(&mut self) -> Option<Result<pb::ResponseFrame, Status>> {
        loop {
            if !self.responses.is_empty() {
                return Some(Ok(self.pack()));
            }
            if self.close_deadline.is_some_and(|end| Instant::now() >= end) {
                self.inbound = None;
            }
            if self.inbound.is_none() && self.inflight.count == 0 {
                let why = "the store has stopped, and answered all that it took";
                return self.close_deadline.take().map(|_| Err(settled_status(why)));
            }
            let input = match self.close_deadline {
                Some(end) if self.inbound.is_some() => {
                    match timeout_at(end.min(Instant::now() + QUIET_TIMEOUT), self.wait_for_input())
                        .await
                    {
                        Ok(input) => input,
                        Err(_) => {
                            self.inbound = None;
                            continue;
                        }
                    }
                }
                _ => self.wait_for_input().await,
            };
            // Outcomes first: they make space for the requests of the frames.
            self.take_events(input.events);
            self.take_frames(input.frames);
            match input.end {
                Some(InboundEnd::Broken(status)) => {
                    self.inbound = None;
                    self.inflight = InflightRequests::default();
                    self.responses.clear();
                    return Some(Err(status));
                }
                Some(InboundEnd::Closed) => self.inbound = None,
                None => {}
            }
        }
    }

    /// Waits for outcomes or frames.
    async fn wait_for_input(&mut self) -> ReadyInput {
        let (queue, inbound) = (&self.queue, &mut self.inbound);
        poll_fn(|context| {
            let events = queue.0.take(context);
            let mut input = ReadyInput { events, ..ReadyInput::default() };
            if let Some(inbound) = inbound {
                input.take_ready(inbound, context);
            }
            if input.is_empty() { Poll::Pending } else { Poll::Ready(input) }
        })
        .await
    }

    fn take_frames(&mut self, frames: Vec<pb::RequestFrame>) {
        let mut requests =
            Vec::with_capacity(frames.iter().map(|frame| frame.requests.len()).sum());
        for request in frames.into_iter().flat_map(|frame| frame.requests) {
            if let Err(denial) = super::access::check(&self.caller, &request) {
                self.responses.push_back(refused(request.id, *denial));
                continue;
            }
            if request.forward
                && self.admit().is_ok()
                && let Some(hop) = self.core.next_hop(&request, &self.addressee)
            {
                self.forward(hop, request);
                continue;
            }
            let id = request.id;
            let prepared = self.admit().and_then(|()| self.core.prepare(request));
            match prepared {
                Ok(prepared) => {
                    let ticket = self.inflight.next_ticket();
                    let reply = Reply::new(self.queue.clone(), ticket);
                    let (request, inflight) = prepared.split(reply);
                    self.inflight.insert(ticket, inflight);
                    requests.push(request);
                }
                Err(error) => self.responses.push_back(refused(id, *error)),
            }
        }
        if !requests.is_empty() {
            self.core.store.submit(requests);
        }
    }

    fn admit(&self) -> Result<(), Box<pb::Error>> {
        let (inflight, limits) = (&self.inflight, &self.limits);
        let what = if inflight.count >= limits.requests_max {
            format!("{} requests in flight, at most {}", inflight.count, limits.requests_max)
        } else if inflight.bytes >= limits.bytes_max {
            format!("{} bytes in flight, at most {}", inflight.bytes, limits.bytes_max)
        } else {
            return Ok(());
        };
        Err(Box::new(error(Kind::Busy, format!("this stream has {what}"))))
    }

    fn take_events(&mut self, events: Vec<Event>) {
        let mut reads = Vec::new();
        for event in events {
            match event {
                Event::Outcome(ticket, outcome) => {
                    let inflight = self.inflight.remove(ticket);
                    match self.core.outcome(inflight, outcome) {
                        NextStep::Respond(response) => self.responses.push_back(response),
                        NextStep::Read(inflight) if inflight.may_block() => {
                            self.read_blocking(inflight)
                        }
                        NextStep::Read(inflight) => reads.push(inflight),
                    }
                }
                Event::Response(response) => {
                    self.inflight.count -= 1;
                    self.responses.push_back(response);
                }
                Event::Close => self.close_deadline = Some(Instant::now() + CLOSE_TIMEOUT),
            }
        }
        let responses = &mut self.responses;
        self.core.read(reads, |response| responses.push_back(response));
    }

    /// Reads on a thread that may block; still counts as in flight.
    fn read_blocking(&mut self, inflight: InflightRequest) {
        self.inflight.count += 1;
        let (core, queue) = (self.core.clone(), self.queue.clone());
        tokio::task::spawn_blocking(move || {
            core.read(vec![inflight], |response| queue.push(Event::Response(response)));
        });
    }

    /// Still counts as in flight, so that a stop waits for its response.
    #[cold]
    fn forward(&mut self, hop: Arc<Hop>, request: pb::Request) {
        self.inflight.count += 1;
        let (queue, caller) = (self.queue.clone(), self.caller.clone());
        tokio::spawn(async move { queue.push(Event::Response(hop.call(request, &caller).await)) });
    }

    fn pack(&mut self) -> pb::ResponseFrame {
        let mut responses = Vec::with_capacity(self.responses.len());
        let mut bytes = 0;
        while let Some(response) = self.responses.front() {
            bytes += response.encoded_len();
            if bytes > FRAME_BYTES_MAX && !responses.is_empty() {
                break;
            }
            responses.extend(self.responses.pop_front());
        }
        pb::ResponseFrame { responses }
    }
}

impl ReadyInput {
    fn is_empty(&self) -> bool {
        self.events.is_empty() && self.frames.is_empty() && self.end.is_none()
    }

    fn take_ready<S>(&mut self, inbound: &mut S, context: &mut Context<'_>)
    where
        S: Stream<Item = Result<pb::RequestFrame, Status>> + Unpin,
    {
        while self.frames.len() < FRAMES_TAKEN_MAX {
            match inbound.poll_next_unpin(context) {
                Poll::Ready(Some(Ok(frame))) => self.frames.push(frame),
                Poll::Ready(Some(Err(status))) => {
                    self.end = Some(InboundEnd::Broken(status));
                    return;
                }
                Poll::Ready(None) => {
                    self.end = Some(InboundEnd::Closed);
                    return;
                }
                Poll::Pending => return,
            }
        }
    }
}

enum Event {
    Outcome(u64, Outcome),
    Response(pb::Response),
    /// The store stops.
    Close,
}

/// Collects the outcomes of all requests of a stream, and wakes its task.
#[derive(Default)]
struct EventQueue(WakeQueue<Event>);

impl EventQueue {
    fn push(&self, event: Event) {
        self.0.extend([event]);
    }
}

impl Completion for EventQueue {
    fn complete(&self, ticket: u64, outcome: Outcome) {
        self.push(Event::Outcome(ticket, outcome));
    }

    fn complete_all(&self, outcomes: &mut Outcomes) {
        self.0.extend(outcomes.drain(..).map(|(ticket, outcome)| Event::Outcome(ticket, outcome)));
    }
}

/// Requests in flight by ticket. A ticket is used again once it was answered.
#[derive(Default)]
struct InflightRequests {
    slots: Vec<Option<InflightRequest>>,
    free: Vec<usize>,
    count: usize,
    bytes: usize,
}

impl InflightRequests {
    fn next_ticket(&mut self) -> u64 {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        slot as u64
    }

    fn insert(&mut self, ticket: u64, inflight: InflightRequest) {
        self.count += 1;
        self.bytes += inflight.bytes;
        self.slots[ticket as usize] = Some(inflight);
    }

    fn remove(&mut self, ticket: u64) -> InflightRequest {
        let slot = ticket as usize;
        let inflight = self.slots[slot].take().expect("a ticket is completed exactly once");
        self.free.push(slot);
        self.count -= 1;
        self.bytes -= inflight.bytes;
        inflight
    }
}
