//! The life cycle of a request, which is the same in a unary call and on a stream.
//!
//! 1. [`Call::open`] gives it an empty permit.
//! 2. [`Call::check`] checks it, and finds its size. It may then wait for memory.
//! 3. [`Call::start`] grows the permit to that size. The request is forwarded, or [submitted](Call::submit).
//! 4. [`Core::outcome`] or [`Core::read`] makes the response.
//! 5. [`Call::finish`] counts it. The permit is released when the request is dropped, at any step.
//!
//! [`Call::answer`] awaits each step for one request. `stream.rs` runs each step for many at once.

use super::admission::Admission;
use super::answers::{answer_bytes_max, request_size};
use super::core::Core;
use super::forward::Hop;
use super::request::{InflightRequest, Operation, RaftRequest, error, refused};
use super::{access, cold, measure};
use crate::config::Limits;
use flotilla_base::scope::watched;
use flotilla_client::pb;
use flotilla_raftstore::{GroupId, Reply, Request};
use flotilla_server::access::{Caller, wide};
use flotilla_server::budget::{HEAVY_BYTES, Load, Meter, Permit, Size};
use flotilla_server::connections::ConnectionHandle;
use flotilla_server::requests::{Micros, Timer, Trace};
use flotilla_server::users::State;
use futures::future::BoxFuture;
use prost::Message;
use std::slice::from_mut;
use std::sync::Arc;
use tonic::Status;

/// The charge of a call covers so much of its request and answer, and on a stream of so many requests.
pub(super) const PREPAID_BYTES: usize = 2 << 10;
pub(super) const PREPAID_REQUESTS: usize = 8;

/// A unary call or a stream.
pub(super) struct Call {
    pub(super) core: Arc<Core>,
    pub(super) admission: Arc<Admission>,
    /// `None` if no request of the call may be forwarded, because the call names this store.
    pub(super) client: Option<ConnectionHandle>,
    pub(super) series: measure::KvSeries,
    /// The call has passed the user's quotas by promising this.
    pub(super) only_renews: bool,
    pub(super) caller: Caller,
    pub(super) meter: Meter,
    /// A stream has a load of its own, with limits. HTTP/2 limits the number of unary calls.
    pub(super) stream: Option<(Arc<Load>, Limits)>,
}

/// How a checked request starts. The rare ways are boxed, because this is moved several times.
pub(super) enum Work {
    Forward(Box<pb::Request>, Box<Hop>),
    /// A transaction that may wait is prepared only when it starts, because its command has the time.
    Prepare(Box<pb::Request>),
    Submit((GroupId, RaftRequest)),
}

type Checked<T> = Result<T, Box<pb::Error>>;

impl Call {
    pub(super) fn load(&self) -> &Arc<Load> {
        self.stream.as_ref().map_or(self.meter.unary_calls(), |(load, _)| load)
    }

    #[inline]
    pub(super) fn open(&self, request: &pb::Request, now: Micros) -> InflightRequest {
        let is_prepaid = self.stream.is_none() || self.load().permits() < PREPAID_REQUESTS;
        let prepaid = if is_prepaid { PREPAID_BYTES } else { 0 };
        InflightRequest {
            id: request.id,
            region: request.region,
            // A missing epoch matches no region.
            epoch: request.epoch.unwrap_or_default(),
            operation: Operation::Write,
            size: Size::default(),
            permit: Permit::new(self.load(), self.meter.account(), prepaid),
            trace: self.series.trace(request, now),
            cold: None,
        }
    }

    #[inline]
    pub(super) fn check(&self, it: &mut InflightRequest, request: pb::Request) -> Checked<Work> {
        let Call { core, caller, meter, .. } = self;
        if core.node.users().state() != State::Off {
            let (node, renews) = (&core.node, access::is_renewal(&request));
            if self.only_renews && !renews {
                let message = "a call with the metadata flotilla-renewals takes only renewals";
                return Err(error(pb::error::Kind::Invalid, message).into());
            }
            if !(renews && node.allows_renewal(caller)) {
                node.count_request(caller).inspect_err(|_| it.trace.is_over_quota = true)?;
            }
            access::check(caller, &request).map_err(pb::Error::from)?;
        }
        if caller.is_audited() {
            wide::request(caller, &request);
        }
        self.check_stream()?;
        let client = self.client.as_ref().filter(|_| request.forward);
        let hop = client.and_then(|client| core.hop(&request, client).map(Box::new));
        let answer = answer_bytes_max(&request, hop.is_some());
        if answer == 0 && hop.is_none() {
            return core.prepare(it, request, caller, meter).map(Work::Submit);
        }
        it.size = request_size(&request, answer);
        let Some(hop) = hop else { return Ok(Work::Prepare(request.into())) };
        Ok(Work::Forward(request.into(), hop))
    }

    fn check_stream(&self) -> Checked<()> {
        let Some((load, Limits { requests_max, bytes_max })) = &self.stream else { return Ok(()) };
        let (limit, unit, count, max) = match (load.permits() - 1, load.bytes()) {
            (count, _) if count >= *requests_max => {
                ("limits.requests_max", "requests", count, requests_max)
            }
            (_, bytes) if bytes >= *bytes_max => ("limits.bytes_max", "bytes", bytes, bytes_max),
            _ => return Ok(()),
        };
        let message = format!("this stream has {count} {unit} in flight, at most {max}");
        Err(self.core.busy(limit, message).into())
    }

    /// Adds the request to `batch` with a `reply`, or returns the future response of another store.
    #[inline]
    pub(super) fn start(
        &self,
        it: &mut InflightRequest,
        work: Work,
        batch: &mut Vec<Request>,
        reply: impl FnOnce() -> Reply,
    ) -> Checked<Option<BoxFuture<'static, pb::Response>>> {
        let grow = |it: &mut InflightRequest| {
            it.permit.grow(it.size).map_err(|why| Box::new(it.busy(why)))
        };
        let (group, request) = match work {
            Work::Submit(prepared) => prepared,
            Work::Prepare(request) => self.core.prepare(it, *request, &self.caller, &self.meter)?,
            Work::Forward(request, hop) => {
                grow(it)?;
                // The other store counts it.
                it.trace = Trace::default();
                return Ok(Some(Box::pin(self.core.forward(*hop, &self.caller, *request))));
            }
        };
        grow(it)?;
        batch.push(match request {
            RaftRequest::Propose { command, frees_space } => {
                Request::Propose { group, command, takes_away: frees_space, reply: reply() }
            }
            RaftRequest::ReadBarrier(mode) => Request::ReadBarrier { group, mode, reply: reply() },
        });
        Ok(None)
    }

    pub(super) fn submit(&self, batch: Vec<Request>) {
        if !batch.is_empty() {
            self.admission.submit(self.meter.connection(), self.load().bytes(), batch);
        }
    }

    #[inline]
    pub(super) fn finish(&self, it: &InflightRequest, now: Micros, response: &pb::Response) {
        let details = || (self.caller.name(), response.encoded_len());
        it.trace.finish(self.core.node.requests(), now, measure::failure(response), details);
    }

    /// Serves the request of a unary call.
    pub(super) async fn answer(&self, request: pb::Request) -> Result<pb::Response, Status> {
        let mut it = self.open(&request, Micros::now());
        let mut work = self.check(&mut it, request);
        let mut cancelled = Timer::new(self.core.node.requests(), it.trace, self.caller.name());
        let memory = it.size.memory + it.size.answer;
        if work.is_ok()
            && it.permit.lacks(memory) > 0
            && let Err(why) = Box::pin(it.permit.wait_for(memory)).await
        {
            work = Err(it.busy(why).into());
        }
        let ((reply, pending), mut batch) = (Reply::pending(), Vec::with_capacity(1));
        let started = work.and_then(|work| self.start(&mut it, work, &mut batch, || reply));
        self.submit(batch);
        let mut response = match started {
            Err(error) => Some(refused(it.id, *error)),
            Ok(Some(forwarded)) => {
                cancelled.discard();
                Some(forwarded.await)
            }
            Ok(None) if it.size.answer == 0 => self.core.outcome(&mut it, pending.await),
            Ok(None) => {
                // The answer is built even if the caller leaves, so the permit lasts until then.
                let outcome;
                (outcome, it) =
                    tokio::spawn(watched(async { (pending.await, it) })).await.map_err(stopping)?;
                self.core.outcome(&mut it, outcome)
            }
        };
        loop {
            if let Some(response) = response {
                cancelled.discard();
                self.finish(&it, Micros::now(), &response);
                return Ok(response);
            } else if it.needs_load() {
                Box::pin(cold::load(self.core.machine.loader(), from_mut(&mut it))).await;
            } else if it.may_block() || it.size.answer > 0 || self.meter.unsent() >= HEAVY_BYTES {
                let read = Box::pin(self.core.clone().read_large(vec![it], self.meter.clone()));
                let (mut reads, mut responses) = read.await?;
                (it, response) = (reads.remove(0), responses.pop());
            } else {
                self.core.read(from_mut(&mut it), |read| response = Some(read));
            }
        }
    }
}

/// The status for a task that the runtime has ended.
pub(super) fn stopping(_: tokio::task::JoinError) -> Status {
    Status::unavailable("the store is stopping")
}
