//! Many operations in flight for one caller, without a future and a wake-up for each: submit, go
//! on, and collect results in batches.
//!
//! The first attempt of an operation costs one entry in the store's queue and one in the queue of
//! results. Everything beyond that (following a hint, a retry, a unary call) runs as a future
//! inside the pipeline, as for [`Client::put`](crate::Client::put).

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{FuturesUnordered, StreamExt};
use slab::Slab;
use tokio::task::coop::unconstrained;
use tokio::time::Instant;

use super::client::{ClientInner, Got, Written};
use super::txn::in_task;
use crate::connection::StoreConnection;
use crate::consistency::Consistency;
use crate::observer::Observed;
use crate::operation::{Completion, Job, OpResponse, Operation, Outcome, PipelineReply, ReplyTo};
use crate::queue::{self, Receiver, Sender};
use crate::routing::{Target, attempt, retry};
use crate::{Result, Rpc, Txn, pb};

/// Many operations of one caller; made by [`Client::pipeline`](crate::Client::pipeline).
///
/// Operations are sent by the next [`wait`](Self::wait), those submitted before it together. They
/// run concurrently and end in any order: two writes of one key that are in flight at the same time
/// may be applied in either order. Deadlines, retries and outcomes are those of the client's other
/// calls. Dropping the pipeline gives up what is in flight: a write may or may not be applied then.
pub struct Pipeline {
    inner: Arc<ClientInner>,
    timeout: Duration,
    consistency: Consistency,
    /// Operations that were submitted and whose results were not returned yet.
    in_flight: usize,
    /// Start of the current burst of submissions, which reads the clock only once.
    now: Option<Instant>,
    /// Jobs that the next `wait` passes to their connections.
    staged: Vec<Staged>,
    /// First attempts whose outcome has not come yet.
    attempts: Slab<AttemptInfo>,
    results: Sender<Completion>,
    completions: Receiver<Completion>,
    received: VecDeque<Completion>,
    /// Operations that failed before they were sent.
    rejected: Vec<Ended>,
    retries: FuturesUnordered<BoxFuture<'static, Ended>>,
}

struct Staged {
    connection: Arc<StoreConnection>,
    jobs: VecDeque<Job>,
}

/// A finished operation.
#[derive(Debug)]
pub struct Ended {
    /// The tag that the caller gave it.
    pub tag: u64,
    /// How it ended; see [`Client`](crate::Client) for the errors.
    pub result: Result<Done>,
}

/// The result of a successful operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Done {
    /// A put or delete, or an update that has nothing to answer.
    Written(Written),
    /// A get, or what an update answers.
    Got(Got),
}

/// What a retry needs to know of a first attempt.
struct AttemptInfo {
    tag: u64,
    target: Target,
    began: Instant,
    is_read: bool,
}

impl Pipeline {
    pub(crate) fn new(
        inner: Arc<ClientInner>,
        timeout: Duration,
        consistency: Consistency,
    ) -> Self {
        let (results, completions) = queue::queue();
        Pipeline {
            inner,
            timeout,
            consistency,
            in_flight: 0,
            now: None,
            staged: Vec::new(),
            attempts: Slab::new(),
            results,
            completions,
            received: VecDeque::new(),
            rejected: Vec::new(),
            retries: FuturesUnordered::new(),
        }
    }

    /// Number of operations that were submitted and not yet returned by [`wait`](Self::wait).
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Submits a put; see [`Client::put`](crate::Client::put).
    pub fn put(&mut self, tag: u64, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.submit(tag, Operation::Put { key: key.into(), value: value.into() });
    }

    /// Submits a delete; see [`Client::delete`](crate::Client::delete).
    pub fn delete(&mut self, tag: u64, key: impl Into<Bytes>) {
        self.submit(tag, Operation::Delete { key: key.into() });
    }

    /// Submits an update, a write that depends on what is there, of any kind. It is not sent
    /// again after a lost answer; a [`txn`](Self::txn) is.
    pub fn update(&mut self, tag: u64, update: pb::Update) {
        self.submit(tag, Operation::Update(Box::new(update)));
    }

    /// Submits a transaction. It ends as [`Done::Written`] if its conditions hold, else as
    /// [`Done::Got`] with the first record that it answers. [`Client::txn`](crate::Client::txn)
    /// returns all results.
    pub fn txn(&mut self, tag: u64, txn: impl Into<Txn>) {
        self.submit(tag, self.inner.txn(txn.into(), self.consistency));
    }

    /// Submits a get; see [`Client::get`](crate::Client::get).
    pub fn get(&mut self, tag: u64, key: impl Into<Bytes>) {
        self.submit(tag, Operation::Get { key: key.into(), consistency: self.consistency });
    }

    /// Sends what was submitted, waits until at least one operation has finished, and appends all
    /// finished ones to `ended`. Returns at once when nothing is in flight. Dropping the returned
    /// future loses nothing: the next call continues.
    pub fn wait(&mut self, ended: &mut Vec<Ended>) -> impl Future<Output = ()> {
        self.now = None;
        // The router has let go of a store that is gone.
        self.staged.retain(|staged| Arc::strong_count(&staged.connection) > 1);
        for Staged { connection, jobs } in &mut self.staged {
            connection.submit_all(jobs);
        }
        std::future::poll_fn(move |cx| self.poll_wait(cx, ended))
    }

    fn poll_wait(&mut self, cx: &mut Context<'_>, ended: &mut Vec<Ended>) -> Poll<()> {
        let before = ended.len();
        ended.append(&mut self.rejected);
        // The queue never ends, because this pipeline holds a sender itself.
        let _ = self.completions.poll_take(cx, &mut self.received);
        while let Some(Completion { attempt, outcome }) = self.received.pop_front() {
            let attempt = self.attempts.remove(attempt);
            match outcome {
                Some(Outcome::Done(answer)) => ended.push(finish(attempt.tag, Ok(answer))),
                outcome => self.retry_rest(attempt, outcome),
            }
        }
        // Within tokio's budget only 128 retries would advance, and all others be polled in vain.
        while let Poll::Ready(Some(one)) = unconstrained(self.retries.next()).poll_unpin(cx) {
            ended.push(one);
        }
        let count = ended.len() - before;
        if count == 0 && self.in_flight > 0 {
            return Poll::Pending;
        }
        self.in_flight -= count;
        self.inner.release_in_flight(count);
        Poll::Ready(())
    }

    fn submit(&mut self, tag: u64, mut operation: Operation) {
        self.in_flight += 1;
        // Counted even when it is refused: `wait` releases one for each result that it returns.
        let allowed = self.inner.acquire_in_flight();
        if self.inner.observer.is_set() {
            return self.submit_observed(tag, operation, allowed);
        }
        if let Err(error) = allowed.and_then(|()| operation.check()) {
            self.rejected.push(Ended { tag, result: Err(error) });
            return;
        }
        let router = &self.inner.router;
        let target = match router.context.rpc {
            Rpc::Stream => router.pick(&operation, 0),
            Rpc::Unary => None,
        };
        let began = *self.now.get_or_insert_with(Instant::now);
        let Some(target) = target.filter(|to| router.prepare(&mut operation, &to.region, began))
        else {
            let (inner, timeout) = (self.inner.clone(), self.timeout);
            let may_join = matches!(operation, Operation::Txn(_));
            self.go_on(tag, may_join, async move {
                retry::run(&inner.router, operation, timeout).await
            });
            return;
        };
        let deadline = began + self.timeout;
        let expires = attempt::expiry(&operation, 0, began, deadline);
        let (region, epoch) = (target.region.region, target.region.epoch);
        let basis = router.basis(&operation, &target.region);
        let connection = target.connection.clone();
        let attempt = AttemptInfo { tag, target, began, is_read: operation.is_read() };
        let reply = PipelineReply::new(self.results.clone(), self.attempts.insert(attempt));
        let job = Job {
            operation,
            region,
            epoch,
            basis,
            expires,
            deadline,
            reply_to: ReplyTo::Pipeline(reply),
        };
        match self.staged.iter_mut().find(|staged| Arc::ptr_eq(&staged.connection, &connection)) {
            Some(staged) => staged.jobs.push_back(job),
            None => self.staged.push(Staged { connection, jobs: VecDeque::from([job]) }),
        }
    }

    /// With an observer, each operation is a future, which counts its own retries.
    #[cold]
    fn submit_observed(&mut self, tag: u64, operation: Operation, allowed: Result<()>) {
        let (name, may_join) = match operation {
            Operation::Put { .. } => ("put", false),
            Operation::Delete { .. } => ("delete", false),
            Operation::Get { .. } => ("get", false),
            Operation::Update(_) => ("update", false),
            _ => ("txn", true),
        };
        let (inner, timeout) = (self.inner.clone(), self.timeout);
        let run = async move {
            allowed?;
            retry::run(&inner.router, operation, timeout).await?.done()
        };
        let run = if may_join { in_task(run).boxed() } else { run.boxed() };
        let observed = Observed(self.inner.observer.begin(name), run);
        self.retries.push(observed.map(move |result| Ended { tag, result }).boxed());
    }

    /// Continues in a future after a first attempt that did not succeed.
    fn retry_rest(&mut self, attempt: AttemptInfo, outcome: Option<Outcome>) {
        let AttemptInfo { tag, target, began, is_read } = attempt;
        let (inner, timeout) = (self.inner.clone(), self.timeout);
        let may_join = matches!(
            outcome,
            Some(Outcome::Refused(Operation::Txn(_), _) | Outcome::Unsent(Operation::Txn(_), _))
        );
        self.go_on(tag, may_join, async move {
            match outcome {
                Some(outcome) => {
                    retry::resume(&inner.router, target, outcome, began + timeout, timeout).await
                }
                None => Err(attempt::runtime_shut_down(is_read)),
            }
        });
    }

    fn go_on(
        &mut self,
        tag: u64,
        may_join: bool,
        rest: impl Future<Output = Result<OpResponse>> + Send + 'static,
    ) {
        let tagged = move |result| finish(tag, result);
        self.retries.push(if may_join {
            in_task(rest).map(tagged).boxed()
        } else {
            rest.map(tagged).boxed()
        });
    }
}

impl Drop for Pipeline {
    fn drop(&mut self) {
        self.inner.release_in_flight(self.in_flight);
    }
}

fn finish(tag: u64, result: Result<OpResponse>) -> Ended {
    Ended { tag, result: result.and_then(OpResponse::done) }
}
