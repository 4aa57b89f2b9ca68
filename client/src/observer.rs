//! The hook that sees every call of a client.
//!
//! Each public call runs inside [`observed!`]. With an observer, that sets a task-local counter of
//! retries while the call is polled. A call that finds the counter set is a step of another call, or
//! background work, and is not reported. Without an observer, nothing is allocated and no clock is read.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::Instant;

use crate::{Error, KvError};

tokio::task_local! {
    static RETRIES: Option<Arc<AtomicU32>>;
}

/// A call that has ended; see [`ClientBuilder::observer`](crate::ClientBuilder::observer).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CallReport {
    /// The name of the method, such as `get`, `txn` or `put_topic`. Administrative methods
    /// have a prefix, as in `auth_grant`. A page of a scanner is a `scan`.
    pub operation: &'static str,
    /// From its start to its end, with all retries and waits.
    pub duration: Duration,
    /// 1, and one more for each retry of any of its requests.
    pub attempts: u32,
    /// `ok`, the [kind](Error::kind) of its error, or `cancelled` if its future was dropped.
    pub outcome: &'static str,
}

/// A hook is `UnwindSafe` here, so that a builder with one keeps that trait.
type Hook = AssertUnwindSafe<Box<dyn Fn(&CallReport) + Send + Sync>>;

/// The hook of a client, if it has one.
#[derive(Clone, Default)]
pub(crate) struct Observer(Option<Arc<Hook>>);

impl Observer {
    pub(crate) fn new(hook: impl Fn(&CallReport) + Send + Sync + 'static) -> Observer {
        Observer(Some(Arc::new(AssertUnwindSafe(Box::new(hook)))))
    }

    /// `None` if the call is not to be reported.
    #[inline]
    pub(crate) fn begin(&self, operation: &'static str) -> Option<Box<Call>> {
        Call::begin(self.0.as_ref()?, operation)
    }

    #[inline]
    pub(crate) fn is_set(&self) -> bool {
        self.0.is_some()
    }
}

impl fmt::Debug for Observer {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("Observer").field(&self.is_set()).finish()
    }
}

/// A running call. It is reported when this is dropped.
pub(crate) struct Call {
    hook: Arc<Hook>,
    operation: &'static str,
    began: Instant,
    retries: Arc<AtomicU32>,
    outcome: &'static str,
}

impl Call {
    #[inline(never)]
    fn begin(hook: &Arc<Hook>, operation: &'static str) -> Option<Box<Call>> {
        RETRIES.try_with(|_| ()).err()?;
        let (hook, began, retries) = (hook.clone(), Instant::now(), Arc::default());
        Some(Box::new(Call { hook, operation, began, retries, outcome: "cancelled" }))
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let (operation, outcome, duration) = (self.operation, self.outcome, self.began.elapsed());
        let attempts = self.retries.load(Ordering::Relaxed).saturating_add(1);
        let report = CallReport { operation, duration, attempts, outcome };
        // Calls that the hook makes itself are not reported, since that would never end.
        let run = || RETRIES.sync_scope(None, || (self.hook.0)(&report));
        if catch_unwind(AssertUnwindSafe(run)).is_err() {
            tracing::warn!(operation, "the observer of calls has panicked");
        }
    }
}

/// An error with a stable name.
pub(crate) trait Failure {
    fn outcome(&self) -> &'static str;
}

impl Failure for Error {
    fn outcome(&self) -> &'static str {
        self.kind()
    }
}

impl Failure for KvError {
    fn outcome(&self) -> &'static str {
        self.kind()
    }
}

/// The future of a call, which reports its end.
pub(crate) struct Observed<F>(pub(crate) Option<Box<Call>>, pub(crate) F);

impl<T, E: Failure, F: Future<Output = Result<T, E>> + Unpin> Future for Observed<F> {
    type Output = F::Output;

    #[inline]
    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let Observed(call, future) = self.get_mut();
        match call {
            None => Pin::new(future).poll(context),
            Some(_) => poll_observed(call, Pin::<&mut F>::new(future), context),
        }
    }
}

#[cold]
fn poll_observed<T, E: Failure>(
    call: &mut Option<Box<Call>>,
    future: Pin<&mut (dyn Future<Output = Result<T, E>> + '_)>,
    context: &mut Context<'_>,
) -> Poll<Result<T, E>> {
    let retries = call.as_ref().map(|call| call.retries.clone());
    let result = ready!(RETRIES.sync_scope(retries, || future.poll(context)));
    if let Some(mut call) = call.take() {
        call.outcome = result.as_ref().map_or_else(E::outcome, |_| "ok");
    }
    Poll::Ready(result)
}

/// Runs a block, or awaits a future, as the call `operation` of a client.
macro_rules! observed {
    ($client:expr, $operation:expr, $body:block) => {
        $crate::observer::observed!($client, $operation, async move { $body })
    };
    ($client:expr, $operation:expr, $future:expr) => {{
        let call = $client.observer().begin($operation);
        $crate::observer::Observed(call, ::std::pin::pin!($future)).await
    }};
}
pub(crate) use observed;

/// Counts a retry of the current call.
pub(crate) fn note_retry() {
    let _ = RETRIES.try_with(|all| all.as_ref().map(|all| all.fetch_add(1, Ordering::Relaxed)));
}

/// For the client's own work, also in other tasks: the calls of `future` are not reported. Their
/// retries count for the current call, if there is one.
pub(crate) fn unreported<F: Future>(future: F) -> impl Future<Output = F::Output> {
    RETRIES.scope(RETRIES.try_with(Clone::clone).ok().flatten(), future)
}
