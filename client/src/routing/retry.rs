//! Runs an operation until its deadline: attempts, leader hints, backoff.
//!
//! Retried is everything that a server refused or that was never sent, and every read. A write that
//! was sent without a response is sent again only if the region can tell the copies apart, by their
//! sequence, or has settled its stamp. Any other ends here as [`Error::Unknown`]: a put that was delayed
//! in a paused server's socket would otherwise overwrite a newer one.

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::time::{Instant, timeout_at};

use super::attempt::{Attempt, expiry, runtime_shut_down, send, submit, with_region_end};
use super::join;
use super::region_cache::Region;
use super::retry_state::{NextAttempt, RetryState};
use super::router::{Router, Target};
use crate::observer::note_retry;
use crate::operation::{OpResponse, Operation, Outcome};
use crate::simulation::planted;
use crate::stamp::Settling;
use crate::txn::{TxnCall, new_session_id};
use crate::{Error, KeyRange, KvResult, Result, Rpc, once, pb};

/// Runs the operation until it succeeds, fails for good, has an unknown outcome, or runs out of
/// time.
///
/// Most operations need only the first attempt. Its future is kept small and flat, because callers
/// hold thousands of them; everything after it is boxed.
pub(crate) async fn run(
    router: &Router,
    mut operation: Operation,
    timeout: Duration,
) -> Result<OpResponse> {
    operation.check()?;
    let now = Instant::now();
    let deadline = now + timeout;
    let last = if router.context.rpc == Rpc::Unary {
        Box::pin(attempt(router, operation, (0, 0), deadline)).await?
    } else {
        match router.pick(&operation, 0) {
            None => Attempt::NoRoute(operation),
            Some(target) if !router.prepare(&mut operation, &target.region, now) => {
                Box::pin(attempt(router, operation, (0, 0), deadline)).await?
            }
            Some(target) => {
                let is_read = operation.is_read();
                let expires = expiry(&operation, 0, now, deadline);
                let answer = submit(router, &target, operation, expires, deadline);
                match answer.await {
                    Ok(outcome) => Attempt::Finished(target, outcome),
                    Err(_) => return Err(runtime_shut_down(is_read)),
                }
            }
        }
    };
    if let Attempt::Finished(target, Outcome::Done(answer)) = last {
        return Ok(with_region_end(&target, answer));
    }
    Box::pin(retry_until_done(router, RetryState::new(deadline, timeout), last)).await
}

/// Continues after a first attempt that the pipeline made and that ended with `outcome`.
pub(crate) async fn resume(
    router: &Router,
    target: Target,
    outcome: Outcome,
    deadline: Instant,
    timeout: Duration,
) -> Result<OpResponse> {
    retry_until_done(router, RetryState::new(deadline, timeout), Attempt::Finished(target, outcome))
        .await
}

/// Retries until the operation has ended. Only the region's own result settles a lost attempt.
async fn retry_until_done(
    router: &Router,
    mut state: RetryState,
    last: Attempt,
) -> Result<OpResponse> {
    planted!("client_forgets_lost_attempt", return retry(router, &mut state, last).await);
    retry(router, &mut state, last).await.map_err(|error| match &state.in_doubt {
        Some(lost) => Error::unknown(format!("{lost}; repeated in vain: {}", error.message())),
        None => error,
    })
}

async fn retry(router: &Router, state: &mut RetryState, mut last: Attempt) -> Result<OpResponse> {
    loop {
        let mut left_store = None;
        // A look-up and the preparation of a stamp belong to the attempt that follows them.
        let has_failed =
            matches!(&last, Attempt::Finished(_, outcome) if !matches!(outcome, Outcome::Ready(_)));
        let (operation, next) = match last {
            Attempt::NoRoute(operation) => (operation, NextAttempt::AfterLookup),
            Attempt::Finished(target, Outcome::Done(answer)) => {
                state.charged.iter().for_each(|region| region.budget.reward());
                return Ok(with_region_end(&target, answer));
            }
            Attempt::Finished(target, Outcome::Refused(mut operation, error)) => {
                let next = state.on_refused(router, &target, &mut operation, &error)?;
                left_store = matches!(next, NextAttempt::AfterLookup).then_some(target);
                (operation, next)
            }
            Attempt::Finished(target, Outcome::Ready(write)) => {
                target.region.set_leader(target.connection.health.store);
                state.in_doubt = None;
                (write, NextAttempt::Immediately)
            }
            Attempt::Finished(target, Outcome::Unsent(operation, reason)) => {
                target.region.forget_leader(target.connection.health.store);
                state.errors.record(&target, Error::unavailable(&*reason));
                (operation, NextAttempt::AfterPause { refresh: true })
            }
            Attempt::Finished(target, Outcome::Lost(mut operation, reason)) => {
                target.region.forget_leader(target.connection.health.store);
                let next = state.on_lost(&target, &mut operation, &reason)?;
                (operation, next)
            }
        };
        state.pause(router, operation.key(), next).await?;
        if has_failed {
            note_retry();
        }
        // Routes that lag behind have named the same store again.
        if let Some(Target { region, connection }) = left_store {
            region.forget_leader(connection.health.store);
        }
        last = match state.insist_on.take() {
            Some(target) => {
                let outcome =
                    send(router, &target, operation, state.losses, state.deadline).await?;
                Attempt::Finished(target, outcome)
            }
            None => {
                // An attempt that starts at the deadline would turn a refusal into a lost answer.
                let leaves_time = |wait: &Duration| Instant::now() + 2 * *wait < state.deadline;
                if let Some(wait) = router.probe_replicas(operation.key()).filter(leaves_time) {
                    tokio::time::sleep(wait).await;
                }
                attempt(router, operation, (state.attempts, state.losses), state.deadline).await?
            }
        };
        state.attempts += 1;
    }
}

/// One attempt at one store.
async fn attempt(
    router: &Router,
    mut operation: Operation,
    (attempts, losses): (usize, u32),
    deadline: Instant,
) -> Result<Attempt> {
    let target = loop {
        let Some(target) = router.pick(&operation, attempts) else {
            return Ok(Attempt::NoRoute(operation));
        };
        match (router.prepare(&mut operation, &target.region, Instant::now()), &mut operation) {
            (false, Operation::Txn(call)) => {
                open_once(router, &target.region, call, deadline).await?
            }
            (false, _) => {
                operation = Operation::Settle(Box::new(Settling {
                    write: operation,
                    lost: None,
                    behind: 0,
                }));
                break target;
            }
            _ => break target,
        }
    };
    let outcome = send(router, &target, operation, losses, deadline).await?;
    Ok(Attempt::Finished(target, outcome))
}

/// Lets a session join the keys of `range` in the region that has `key`.
pub(crate) async fn join(
    router: &Router,
    session: (u64, Duration),
    key: &Bytes,
    range: KeyRange,
    joining: Option<KeyRange>,
    deadline: Instant,
) -> KvResult<pb::Joined> {
    let from_key = KeyRange::new(key.clone(), range.end.clone());
    // The get of `key` needs a grant. Without it, the start of the range selects the region.
    let without_get = join::operation(session, &Bytes::new(), from_key, joining.clone());
    let answer = if router.region_of(key).is_some_and(|region| region.start == *key) {
        run(router, without_get, deadline - Instant::now()).await
    } else {
        let with_get = join::operation(session, key, range, joining);
        match Box::pin(run(router, with_get, deadline - Instant::now())).await {
            Err(error) if error.is_denied() => {
                Box::pin(run(router, without_get, deadline - Instant::now())).await
            }
            answer => answer,
        }
    };
    join::joined(key, answer)
}

/// Gives `call` a sequence of a new session, which all callers that wait meanwhile share; none if
/// the key has another route by then. Boxed, since the join is an operation itself.
fn open_once<'a>(
    router: &'a Router,
    region: &'a Region,
    call: &'a mut TxnCall,
    deadline: Instant,
) -> BoxFuture<'a, Result<()>> {
    async move {
        let _joining = timeout_at(deadline, region.once.joining.lock()).await.map_err(|_| {
            Error::unavailable(format!("region {} has opened no session in time", region.region))
        })?;
        let next = timeout_at(deadline, region.once.next_in_turn(&call.key)).await;
        call.sequence = next.map_err(|_| {
            Error::unavailable(format!(
                "region {} has not answered earlier writes in time",
                region.region
            ))
        })?;
        let is_current = router.region_of(&call.key).is_some_and(|now| std::ptr::eq(&*now, region));
        if call.sequence.is_none() && is_current {
            let id = new_session_id();
            let joined = join(router, (id, once::TTL), &call.key, KeyRange::all(), None, deadline);
            region.once.open(id, joined.await?);
            call.sequence = region.once.next(&call.key, Instant::now());
        }
        Ok(())
    }
    .boxed()
}
