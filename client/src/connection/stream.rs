//! The connection to one store: one task, one HTTP/2 connection and one bidirectional gRPC stream.
//! Renewals of sessions have all three once more, so that they never wait behind the writes.
//! The stores behind one relay share their HTTP/2 connections.
//!
//! 1. Callers submit jobs through [`StoreConnection::submit`]; the task takes all queued ones at
//!    once.
//! 2. The task packs them into frames ([`InflightRequests::pack`]) and sends those as far as the
//!    stream accepts them; what it does not accept yet makes the next frames fuller. While much is
//!    in flight, small batches wait for more operations, until responses come or for 10 ms at most.
//! 3. Responses come in any order and are passed to the callers that wait for them.
//! 4. Every 10 ms, while jobs are waiting, expired ones are given up, so that no operation needs a
//!    timer.
//! 5. When the stream breaks, jobs that were sent are *lost* and queued ones are *unsent*. A store
//!    that shuts down closes the stream and confirms that it answered everything that it accepted;
//!    then all others are *unsent*, too.
//! 6. When the credentials change, the old stream serves until another one is open. Then the task
//!    waits for the responses in flight, and goes on there. No job fails because of that.
//! 7. When the way to the store changes, the task sends no more frames, waits for the responses
//!    unless the stream is silent, and opens another stream.
//! 8. A connection that carries nothing while the store answers probes counts as broken.
//! 9. The delays of a tunnel count neither as silence nor against the time of an attempt.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, Interval, MissedTickBehavior};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::batch::{InflightRequests, RequestFlags};
use super::channel::{
    CONNECT_TIMEOUT, ClientContext, DEAD_AFTER, Lane, RENEWALS_METADATA, describe,
};
use super::denial::denial_in;
use super::deposed::LeaderCheck;
use super::detector::{CHECK_AFTER, STALL, SUSPECT_AFTER_BREAK};
use super::dial::TLS_EXTRA_TIME;
use super::frames;
use super::health::Health;
use super::secure_channel::Channel;
use super::status::is_settled;
use super::tunnel::{BYTE_TIME, Transfer, Tunnel};
use super::unary::UnaryClient;
use crate::hosted::watched;
use crate::operation::{Job, Operation};
use crate::pb;
use crate::queue::{self, Receiver, Sender};
use crate::simulation;

/// How often expired jobs are removed.
const SWEEP_INTERVAL: Duration = Duration::from_millis(10);
/// A chunk of the request's body takes no further frame once it has this size.
const CHUNK_BYTES: usize = 32 << 10;
/// Chunks queued between the task and HTTP/2. They are few, which makes the next frames fuller.
const CHUNKS_QUEUED: usize = 4;

/// The handle to a store's connection. The task ends when the handle is dropped and no caller
/// waits.
pub(crate) struct StoreConnection {
    pub(crate) health: Arc<Health>,
    jobs: Sender<Job>,
    renewals: Sender<Job>,
    pub(crate) unary: UnaryClient,
}

impl StoreConnection {
    /// Starts the connection tasks. Each connects when its first job arrives.
    pub(crate) fn start(store: u64, address: &str, context: &Arc<ClientContext>) -> Arc<Self> {
        let health = Arc::new(Health::new(store, address, context));
        let [jobs, renewals] = [false, true].map(|only_renews| {
            let (jobs, incoming) = queue::queue();
            let task = ConnectionTask {
                health: health.clone(),
                context: context.clone(),
                only_renews,
                incoming,
                closed: false,
                queue: VecDeque::new(),
                inflight: InflightRequests::new(context.ops_max),
                tick: sweep_ticks(),
            };
            tokio::spawn(watched(task.run()));
            jobs
        });
        Arc::new(StoreConnection { health, jobs, renewals, unary: UnaryClient::default() })
    }

    /// Queues a job, which always gets an outcome. The queue is bounded by the client's limit of
    /// operations in flight.
    pub(crate) fn submit(&self, job: Job) {
        let queue = match &job.operation {
            Operation::Renew(renew) if renew.list.is_none() => &self.renewals,
            _ => &self.jobs,
        };
        if let Err(job) = queue.send(job) {
            job.unsent("the client is shut down".into());
        }
    }

    /// [`submit`](Self::submit) for all of `jobs`, with one wake-up.
    pub(crate) fn submit_all(&self, jobs: &mut VecDeque<Job>) {
        self.jobs.send_all(jobs);
        for job in jobs.drain(..) {
            job.unsent("the client is shut down".into());
        }
    }
}

impl Drop for StoreConnection {
    fn drop(&mut self) {
        self.jobs.finish();
        self.renewals.finish();
    }
}

/// The state of the connection task.
struct ConnectionTask {
    health: Arc<Health>,
    context: Arc<ClientContext>,
    /// Such a stream ends no suspicion: its small packets can pass while the other stream is stuck.
    only_renews: bool,
    incoming: Receiver<Job>,
    /// The handle was dropped: no more jobs will come.
    closed: bool,
    queue: VecDeque<Job>,
    inflight: InflightRequests,
    tick: Interval,
}

/// An open stream.
struct OpenStream {
    channel: Arc<Channel>,
    /// Chunks of encoded frames.
    frames: mpsc::Sender<Bytes>,
    /// The size of the last chunk, to allocate the next one in that size.
    chunk_bytes: usize,
    answers: Streaming<pb::ResponseFrame>,
    /// The store closed the stream and has not accepted any request without a response.
    settled: bool,
    /// It leads to another store, which forwards the requests.
    relayed: bool,
    tunnel: Option<(Arc<Mutex<Tunnel>>, Transfer)>,
    /// Resolves when the credentials with which it was opened have changed.
    outdated: Shared<BoxFuture<'static, ()>>,
}

/// Why a stream was not opened.
enum OpenError {
    /// The store does not accept the caller's identity.
    Denied(Arc<pb::Error>),
    Failed(String),
}

impl ConnectionTask {
    async fn run(mut self) {
        while !self.closed || !self.queue.is_empty() {
            if self.queue.is_empty() {
                self.closed = self.incoming.take(&mut self.queue).await;
                continue;
            }
            let mut settled = false;
            let mut rerouted = pin!(self.health.rerouted());
            let opened = tokio::select! {
                biased;
                () = &mut rerouted => continue,
                opened = self.open() => opened,
            };
            let reason: Arc<str> = match opened {
                Ok(mut stream) => {
                    match self.only_renews {
                        true => self.health.probe_soon(),
                        false => self.health.clear_suspect(),
                    }
                    tracing::debug!(store = self.health.store, "stream open");
                    let Some(reason) = self.serve(&mut stream, rerouted).await else {
                        continue;
                    };
                    settled = stream.settled;
                    reason.into()
                }
                Err(OpenError::Denied(denial)) => {
                    self.queue.drain(..).for_each(|job| job.refused(denial.clone()));
                    continue;
                }
                Err(OpenError::Failed(reason)) => reason.into(),
            };
            tracing::debug!(store = self.health.store, %reason, "stream over");
            if self.closed && self.queue.is_empty() && self.inflight.is_empty() {
                return;
            }
            self.health.mark_suspect(SUSPECT_AFTER_BREAK);
            if settled {
                self.inflight.mark_all_unsent(&reason);
            } else {
                self.inflight.mark_all_lost(&reason);
            }
            while let Some(job) = self.queue.pop_front() {
                job.unsent(reason.clone());
            }
        }
    }

    /// Connects while jobs continue to arrive and expire.
    async fn open(&mut self) -> Result<OpenStream, OpenError> {
        let mut opening = pin!(self.opening());
        let started = Instant::now();
        let tunnel_time = self.context.detours.opening_time(&self.health.address);
        loop {
            simulation::select! {
                opened = &mut opening => return opened,
                closed = self.incoming.take(&mut self.queue), if !self.closed =>
                    self.closed = closed,
                _ = self.tick.tick() => {
                    if let Some(time) = tunnel_time {
                        self.extend_attempts(started + time);
                    }
                    self.expire_queue();
                    self.health.check_after(started.elapsed());
                }
            }
        }
    }

    /// Opens a stream. Its time limit starts when it is first polled.
    fn opening(&self) -> impl Future<Output = Result<OpenStream, OpenError>> + use<> {
        let (address, name) = (self.health.address.clone(), self.name());
        let (context, only_renews) = (self.context.clone(), self.only_renews);
        async move {
            let has_tls = context.credentials.has_tls();
            let limit = if has_tls { CONNECT_TIMEOUT + TLS_EXTRA_TIME } else { CONNECT_TIMEOUT };
            let opened = tokio::time::timeout(limit, open_stream(address, context, only_renews));
            let late = |_| Err(OpenError::Failed(format!("{name} does not answer")));
            opened.await.unwrap_or_else(late)
        }
    }

    /// Opens another stream when the credentials of `stream` have changed.
    fn replacement(&self, stream: &OpenStream) -> BoxFuture<'static, Option<OpenStream>> {
        let (outdated, opening) = (stream.outdated.clone(), self.opening());
        Box::pin(async move {
            outdated.await;
            opening.await.ok()
        })
    }

    /// Serves the stream until it breaks (and returns why), or until no caller is left. Returns
    /// `None` if an outdated stream has got no replacement or the store is `rerouted`, and no
    /// request is in flight any more.
    async fn serve(
        &mut self,
        stream: &mut OpenStream,
        mut rerouted: impl Future<Output = ()> + Unpin,
    ) -> Option<String> {
        let (mut replacement, mut next_stream) = (self.replacement(stream), None);
        let (mut has_changed, mut is_rerouted) = (false, false);
        // Time of the last response, or of the first request after an idle time.
        let mut silent_since = Instant::now();
        let mut tick_passed = false;
        // The ticks go on after the jobs of a silent connection have expired.
        let mut is_doubted = false;
        let mut leader_check = LeaderCheck::default();
        loop {
            if self.inflight.is_empty() && !self.queue.is_empty() {
                is_rerouted = is_rerouted || (&mut rerouted).now_or_never().is_some();
            }
            // A small batch waits for the next response or tick.
            let defer = !tick_passed && self.inflight.should_wait_for_more(self.queue.len());
            tick_passed = false;
            // After the last handle was dropped, this stream serves the remaining jobs.
            let outdated = (has_changed || is_rerouted) && !self.closed;
            if outdated && self.inflight.is_empty() {
                *stream = next_stream.take().filter(|_| !is_rerouted)?;
                (replacement, has_changed) = (self.replacement(stream), false);
                continue;
            }
            if !defer && !outdated && !self.send_frames(stream, &mut silent_since) {
                return Some(self.drain_answers(stream).await);
            }
            if self.closed && self.queue.is_empty() && self.inflight.is_empty() {
                return Some("the client is shut down".to_owned());
            }
            let waiting = !self.queue.is_empty() || !self.inflight.is_empty() || is_doubted;
            simulation::select! {
                message = stream.answers.message() => {
                    if let Err(reason) = self.receive(message, &mut stream.settled) {
                        return Some(reason);
                    }
                    silent_since = Instant::now();
                }
                closed = self.incoming.take(&mut self.queue), if !self.closed => {
                    self.closed = closed;
                    self.yield_to_callers().await;
                }
                opened = &mut replacement, if !has_changed => (next_stream, has_changed) = (opened, true),
                // Only wakes the loop, which then sends frames.
                () = stream.frames.reserve().map(drop), if !self.queue.is_empty() && stream.frames.capacity() == 0 => {}
                _ = self.tick.tick(), if waiting => {
                    tick_passed = true;
                    let now = Instant::now();
                    let silent = now - self.allow_for_tunnel(stream, now, silent_since);
                    self.expire_queue();
                    self.inflight.expire(now);
                    is_rerouted = is_rerouted || (&mut rerouted).now_or_never().is_some();
                    self.on_silence(silent, is_rerouted);
                    leader_check.tick(now, &mut self.inflight, &self.context, &self.health);
                    is_doubted = (is_doubted || silent > STALL)
                        && stream.channel.silence() > STALL;
                    if is_doubted && self.is_dead(&stream.channel) {
                        return Some(format!("{} does not answer on this connection", self.name()));
                    }
                }
            }
        }
    }

    /// Extends the attempts that wait for a large message in a tunnel. Returns from when on the silence
    /// counts against the store.
    fn allow_for_tunnel(
        &mut self,
        stream: &mut OpenStream,
        now: Instant,
        silent_since: Instant,
    ) -> Instant {
        let Some((tunnel, transfer)) = &mut stream.tunnel else { return silent_since };
        // One for the request, and one for its probe.
        let round_trips = 2 * tunnel.lock().round_trip();
        let sent = || self.inflight.jobs_mut().map(|job| job.operation.bytes()).sum::<usize>();
        let busy_until =
            transfer.busy_until(now, silent_since, stream.channel.bytes_received(), sent);
        if let Some(until) = busy_until {
            self.extend_attempts(until + round_trips);
        }
        busy_until.unwrap_or(silent_since) + round_trips
    }

    /// Gives the store time to answer after `delayed_until`, within the deadline of each call.
    fn extend_attempts(&mut self, delayed_until: Instant) {
        for job in self.queue.iter_mut().chain(self.inflight.jobs_mut()) {
            job.expires = job.expires.max(job.deadline.min(delayed_until + STALL));
        }
    }

    /// The stream has brought no response for the time `silent`.
    fn on_silence(&mut self, silent: Duration, is_rerouted: bool) {
        if self.inflight.is_empty() || silent <= CHECK_AFTER {
            return;
        }
        if is_rerouted && !self.context.is_relayed(&self.health.address) {
            // The relay that the client is leaving may only be slow.
            self.inflight.abandon_stamped();
        } else if is_rerouted {
            let reason = format!("{} does not answer on this connection", self.name());
            return self.inflight.mark_all_lost(&reason.into());
        }
        if self.health.on_silence(silent) {
            self.inflight.abandon_stamped();
        }
    }

    /// Whether a new connection would do better than `channel`, and would fail no caller.
    fn is_dead(&self, channel: &Channel) -> bool {
        self.health.check();
        // A ping waits behind the requests.
        let is_overdue = |bytes: usize| channel.silence() > DEAD_AFTER + BYTE_TIME * bytes as u32;
        self.health.has_answered_probe(STALL)
            && self.inflight.repeatable_bytes().is_some_and(is_overdue)
    }

    /// Lets other callers that are ready to run submit first: one pass of the scheduler, no timer.
    /// Otherwise the first of many callers would be sent alone. Without batching, each operation keeps
    /// its own message, and the messages share an HTTP/2 frame and a write to the socket.
    async fn yield_to_callers(&mut self) {
        // Any wake-up ends a yield.
        self.incoming.stop_waiting();
        tokio::task::yield_now().await;
        self.incoming.take_now(&mut self.queue);
    }

    /// Handles a message of the stream. The error says why the stream ended.
    fn receive(
        &mut self,
        message: Result<Option<pb::ResponseFrame>, tonic::Status>,
        settled: &mut bool,
    ) -> Result<(), String> {
        match message {
            Ok(Some(frame)) => {
                match self.only_renews {
                    true => self.health.probe_soon(),
                    false => self.health.note_answers(&frame.responses),
                }
                frame.responses.into_iter().for_each(|response| self.inflight.answer(response));
                self.inflight.requeue_denied(&mut self.queue);
                Ok(())
            }
            Ok(None) => Err(format!("{} closed the stream", self.name())),
            Err(status) => {
                *settled = is_settled(&status);
                Err(format!("stream to {} broke: {}", self.name(), describe(&status)))
            }
        }
    }

    /// The stream accepts no more frames: reads the remaining responses and returns how it ended.
    async fn drain_answers(&mut self, stream: &mut OpenStream) -> String {
        let end = Instant::now() + CONNECT_TIMEOUT;
        while let Ok(message) = tokio::time::timeout_at(end, stream.answers.message()).await {
            if let Err(reason) = self.receive(message, &mut stream.settled) {
                return reason;
            }
        }
        format!("stream to {} broke", self.name())
    }

    /// Sends frames as long as the stream accepts them. Returns `false` when it is closed.
    fn send_frames(&mut self, stream: &mut OpenStream, silent_since: &mut Instant) -> bool {
        let flags = RequestFlags { forward: stream.relayed, restore: self.context.restores };
        while !self.queue.is_empty() {
            let permit = match stream.frames.try_reserve() {
                Ok(permit) => permit,
                Err(mpsc::error::TrySendError::Full(())) => return true,
                Err(mpsc::error::TrySendError::Closed(())) => return false,
            };
            if self.inflight.is_empty() {
                *silent_since = Instant::now();
            }
            let mut chunk = Vec::with_capacity(stream.chunk_bytes.min(CHUNK_BYTES));
            while !self.queue.is_empty() && chunk.len() < CHUNK_BYTES {
                self.inflight.pack(&mut self.queue, flags, &mut chunk);
            }
            stream.chunk_bytes = chunk.len();
            if !chunk.is_empty() {
                permit.send(chunk.into());
            }
        }
        true
    }

    fn expire_queue(&mut self) {
        let now = Instant::now();
        if self.queue.iter().all(|job| job.expires > now) {
            return;
        }
        let reason: Arc<str> = format!("not sent in time: {} takes nothing", self.name()).into();
        for mut job in std::mem::take(&mut self.queue) {
            if job.expires <= now {
                // As after a lost attempt, the next one gets more time.
                if let Operation::Txn(call) = &mut job.operation {
                    call.losses += 1;
                }
                job.unsent(reason.clone());
            } else {
                self.queue.push_back(job);
            }
        }
    }

    fn name(&self) -> String {
        format!("store {} at {}", self.health.store, self.health.address)
    }
}

async fn open_stream(
    address: String,
    context: Arc<ClientContext>,
    only_renews: bool,
) -> Result<OpenStream, OpenError> {
    let outdated = context.credentials.changed().boxed().shared();
    let lane = if only_renews { Lane::Renewals } else { Lane::Requests };
    let channel = context.channel(&address, lane).await.map_err(OpenError::Failed)?;
    let (frames, outgoing) = mpsc::channel(CHUNKS_QUEUED);
    let mut request = context.request_to(&address, ReceiverStream::new(outgoing));
    if only_renews {
        request.metadata_mut().insert(RENEWALS_METADATA, 1.into());
    }
    let answers =
        frames::open(Channel::clone(&channel), request).await.map_err(|status| match denial_in(
            &status,
        ) {
            Some(denial) => OpenError::Denied(Arc::new(denial)),
            None => {
                OpenError::Failed(format!("{address} refuses the stream: {}", describe(&status)))
            }
        })?;
    context.note_stream(&address);
    Ok(OpenStream {
        channel,
        frames,
        chunk_bytes: 0,
        answers,
        settled: false,
        relayed: context.is_relayed(&address),
        tunnel: context.detours.tunnel_to(&address).map(|tunnel| (tunnel, Transfer::default())),
        outdated,
    })
}

fn sweep_ticks() -> Interval {
    let mut ticks = tokio::time::interval(SWEEP_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}
