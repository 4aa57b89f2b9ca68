//! Runs an operation until its deadline: attempts, leader hints, backoff.
//!
//! Retried is everything that a server refused or that was never sent, and every read. A write that
//! was sent without a response is sent again only if the region can tell the copies apart, by their
//! sequence. Any other ends here as [`Error::Unknown`]: a put that was delayed in a paused server's
//! socket would otherwise overwrite a newer one.

use std::sync::Arc;
use std::time::Duration;

use rand::Rng;
use tokio::time::Instant;

use super::attempt::{Attempt, attempt, runtime_shut_down, send, submit, with_region_end};
use super::attempt_errors::AttemptErrors;
use super::region_cache::Region;
use super::router::{Router, Target};
use crate::connection::{ANSWER_FULL, NOT_SENT_IN_TIME, SUSPECT_AFTER_BREAK};
use crate::operation::{OpResponse, Operation, Outcome};
use crate::pb::error::{Kind, Reason};
use crate::{Error, Refusal, Result, Rpc, pb};

/// Limit of hints followed without a pause, so that two stores that name each other cause no busy
/// loop.
const HINTS_FOLLOWED_MAX: usize = 3;
/// The pause after a refusal without a hint: elections take hundreds of milliseconds.
const PAUSE_MS: std::ops::RangeInclusive<u64> = 20..=100;
/// The pause after the first `Busy`; doubles up to the maximum.
const BUSY_PAUSE_MS: u64 = 5;
const BUSY_PAUSE_MS_MAX: u64 = 250;
/// How long after a split or merge a region is expected to serve any moment, where it was. Pauses
/// are a quarter of its age meanwhile.
const YOUNG_FOR: Duration = Duration::from_millis(250);
/// After so many refusals of its epoch that name nothing newer, an earlier epoch is believed: the
/// recovery of a lost majority may have undone a split.
const EPOCH_REFUSALS_MAX: u32 = 6;
/// No retry begins with less time left than this, or than an eighth of a short timeout.
const ANSWER_TIME: Duration = Duration::from_millis(100);

/// The retry state of one operation.
struct RetryState {
    deadline: Instant,
    timeout: Duration,
    attempts: usize,
    /// Hints followed since the last pause.
    hints_followed: usize,
    busy_refusals: u32,
    epoch_refusals: u32,
    looked_up: bool,
    /// What has happened to the first attempt of a write that may have been applied.
    in_doubt: Option<String>,
    /// The region whose budget has paid for the last retry.
    charged: Option<Arc<Region>>,
    /// The suspect store that the next attempt goes to all the same.
    insist_on: Option<Target>,
    errors: AttemptErrors,
}

/// When to start the next attempt.
enum NextAttempt {
    Immediately,
    /// The route is missing or wrong. Only the first look-up goes without a pause.
    AfterLookup,
    After(Duration),
    /// After as many pauses as it takes for this region's budget to allow it.
    WithinBudget(Arc<Region>),
    AfterPause {
        refresh: bool,
    },
}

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
        Box::pin(attempt(router, operation, 0, deadline)).await?
    } else {
        match router.pick(&operation, 0) {
            None => Attempt::NoRoute(operation),
            Some(target) if !operation.number(&target.region.once, now) => {
                Box::pin(attempt(router, operation, 0, deadline)).await?
            }
            Some(target) => {
                let is_read = operation.is_read();
                let answer = submit(&target, operation, now, deadline);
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
    retry(router, &mut state, last).await.map_err(|error| match &state.in_doubt {
        Some(lost) => Error::unknown(format!("{lost}; repeated in vain: {}", error.message())),
        None => error,
    })
}

async fn retry(router: &Router, state: &mut RetryState, mut last: Attempt) -> Result<OpResponse> {
    loop {
        let mut left_store = None;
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
            Attempt::Finished(target, Outcome::Unsent(mut operation, reason)) => {
                if let Operation::Txn(call) = &mut operation {
                    call.losses += u32::from(reason.starts_with(NOT_SENT_IN_TIME));
                }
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
        // Routes that lag behind have named the same store again.
        if let Some(Target { region, connection }) = left_store {
            region.forget_leader(connection.health.store);
        }
        last = match state.insist_on.take() {
            Some(target) => {
                let outcome = send(router, &target, operation, state.deadline).await?;
                Attempt::Finished(target, outcome)
            }
            None => attempt(router, operation, state.attempts, state.deadline).await?,
        };
        state.attempts += 1;
    }
}

/// Programs that know no updates take one for a write without a key, and transactions for
/// an empty request. No client sends either.
fn is_too_old(operation: &Operation, error: &pb::Error) -> bool {
    match operation {
        Operation::Update(_) => error.message.contains("key: empty"),
        Operation::Txn(_) => error.message.contains("neither gets nor scan"),
        _ => false,
    }
}

/// Whether a retry after `Busy` needs no budget: sessions must outlive an overload, and a full response
/// is none.
fn is_free(operation: &Operation, error: &pb::Error) -> bool {
    matches!(operation, Operation::Renew(_))
        || error.message == ANSWER_FULL
        || error.message.contains("the request's limits")
}

impl RetryState {
    /// The state after the first attempt.
    fn new(deadline: Instant, timeout: Duration) -> Self {
        RetryState {
            deadline,
            timeout,
            attempts: 1,
            hints_followed: 0,
            busy_refusals: 0,
            epoch_refusals: 0,
            looked_up: false,
            in_doubt: None,
            charged: None,
            insist_on: None,
            errors: AttemptErrors::default(),
        }
    }

    /// Handles a refusal. `Err` when a retry is useless or not allowed.
    fn on_refused(
        &mut self,
        router: &Router,
        target: &Target,
        operation: &mut Operation,
        error: &pb::Error,
    ) -> Result<NextAttempt> {
        let store = target.connection.health.store;
        let with_store = || format!("store {store}: {}", error.message);
        let Some(kind) = Refusal::from_pb(error.kind()) else {
            return match error.kind() {
                Kind::Invalid if is_too_old(operation, error) => Err(Error::NotApplied {
                    kind: Refusal::Refused,
                    message: format!("store {store}: its program is too old for this operation"),
                }),
                Kind::Invalid => Err(Error::invalid(with_store())),
                _ if error.reason() != Reason::None => self.on_forgotten(operation, with_store()),
                _ => self.on_lost(target, operation, &with_store()),
            };
        };
        if kind == Refusal::Refused {
            return Err(Error::NotApplied { kind, message: with_store() });
        }
        let message = error.message.clone();
        self.errors.record(target, Error::NotApplied { kind, message });
        let age = target.region.changed_at.map_or(YOUNG_FOR, |at| at.elapsed());
        let soon = NextAttempt::After(Duration::from_millis(1).max(age / 4));
        let next = match kind {
            Refusal::NotLeader if age < YOUNG_FOR && error.leader.is_none() => soon,
            Refusal::NotLeader => {
                target.region.forget_leader(store);
                match &error.leader {
                    Some(leader) if router.follow_hint(&target.region, leader) => {
                        NextAttempt::Immediately
                    }
                    // A leader that is slow to answer writes still lets sessions expire.
                    Some(leader) if matches!(operation, Operation::Renew(_)) => {
                        let (region, connection) =
                            (target.region.clone(), router.connection(leader.store));
                        self.insist_on = connection.map(|connection| Target { region, connection });
                        NextAttempt::AfterPause { refresh: self.insist_on.is_none() }
                    }
                    _ => NextAttempt::AfterPause { refresh: self.attempts.is_multiple_of(4) },
                }
            }
            Refusal::EpochNotMatch => {
                if router.follow_regions(&target.region, operation.key(), &error.regions) {
                    (self.hints_followed, self.busy_refusals, self.epoch_refusals) = (0, 0, 0);
                    NextAttempt::Immediately
                } else if age < YOUNG_FOR {
                    soon
                } else {
                    // The region has left this store, or the store lags behind.
                    target.region.forget_leader(store);
                    self.epoch_refusals += 1;
                    if self.epoch_refusals.is_multiple_of(EPOCH_REFUSALS_MAX) {
                        target.region.doubt();
                    }
                    NextAttempt::AfterLookup
                }
            }
            Refusal::TooOld => NextAttempt::AfterPause { refresh: false },
            Refusal::Busy | Refusal::DiskFull | Refusal::Refused => {
                self.busy_refusals += 1;
                if self.busy_refusals == 1 || is_free(operation, error) {
                    NextAttempt::AfterPause { refresh: false }
                } else {
                    NextAttempt::WithinBudget(target.region.clone())
                }
            }
            Refusal::Closed => {
                target.region.forget_leader(store);
                target.connection.health.mark_suspect(SUSPECT_AFTER_BREAK);
                NextAttempt::AfterPause { refresh: true }
            }
        };
        Ok(match next {
            NextAttempt::Immediately if self.hints_followed >= HINTS_FOLLOWED_MAX => {
                NextAttempt::AfterPause { refresh: true }
            }
            next => next,
        })
    }

    /// The region has not applied this attempt, and cannot tell of earlier ones. If none of them was
    /// lost, the write begins anew in another session.
    fn on_forgotten(&mut self, operation: &mut Operation, message: String) -> Result<NextAttempt> {
        if let Operation::Txn(call) = operation
            && let Some(sequence) = call.sequence.take()
        {
            sequence.expire_session();
            if self.in_doubt.is_none() {
                return Ok(NextAttempt::After(Duration::from_millis(1)));
            }
        }
        Err(Error::unknown(message))
    }

    /// Handles an attempt that was sent without a response. `Err` when it must not be repeated.
    fn on_lost(
        &mut self,
        target: &Target,
        operation: &mut Operation,
        reason: &str,
    ) -> Result<NextAttempt> {
        let health = &target.connection.health;
        let sent = || format!("sent to store {} at {}: {reason}", health.store, health.address);
        let is_read = operation.is_read();
        match operation {
            Operation::Txn(call) if call.may_repeat() => call.losses += 1,
            _ if is_read => {}
            _ => return Err(Error::unknown(sent())),
        }
        if !is_read {
            self.in_doubt.get_or_insert_with(sent);
        }
        self.errors.record(target, Error::unavailable(reason));
        Ok(NextAttempt::AfterPause { refresh: true })
    }

    /// Waits before the next attempt. `Err` when the deadline has passed.
    async fn pause(&mut self, router: &Router, key: &[u8], next: NextAttempt) -> Result<()> {
        let now = Instant::now();
        let (pause, refresh) = match next {
            NextAttempt::Immediately => (Duration::ZERO, false),
            NextAttempt::AfterLookup if !self.looked_up => (Duration::ZERO, true),
            NextAttempt::AfterLookup => (self.backoff(), true),
            NextAttempt::After(pause) => (pause, false),
            NextAttempt::WithinBudget(_) => (self.backoff(), false),
            NextAttempt::AfterPause { refresh } => (self.backoff(), refresh),
        };
        // An attempt in the last moment would get no answer, and make "not applied" into "unknown".
        let last_start = self.deadline - ANSWER_TIME.min(self.timeout / 8);
        if now + pause >= last_start {
            tokio::time::sleep_until(self.deadline).await;
            return Err(self.deadline_exceeded(router));
        }
        if pause.is_zero() {
            self.hints_followed += 1;
        } else {
            self.hints_followed = 0;
            tokio::time::sleep(pause).await;
        }
        if let NextAttempt::WithinBudget(region) = next {
            let rate = router.context.retry_budget;
            while Instant::now() < self.deadline && !region.budget.take(rate, Instant::now()) {
                self.busy_refusals += 1;
                tokio::time::sleep_until(self.deadline.min(Instant::now() + self.backoff())).await;
            }
            self.charged = Some(region);
        }
        if refresh {
            self.looked_up = true;
            // If this fails, the cached routes may still be right; the next attempt will show.
            self.errors.record_refresh(router.refresh(key, self.deadline).await);
        }
        if Instant::now() >= last_start {
            tokio::time::sleep_until(self.deadline).await;
            return Err(self.deadline_exceeded(router));
        }
        Ok(())
    }

    /// Exponential backoff with jitter, so that callers which failed together do not retry
    /// together.
    fn backoff(&self) -> Duration {
        let mut random = rand::rng();
        let milliseconds = match self.busy_refusals {
            0 => random.random_range(PAUSE_MS),
            times => {
                let most = (BUSY_PAUSE_MS << times.min(16)).min(BUSY_PAUSE_MS_MAX);
                random.random_range(most / 2..=most)
            }
        };
        Duration::from_millis(milliseconds)
    }

    fn deadline_exceeded(&mut self, router: &Router) -> Error {
        self.errors.record_suspects(router);
        let spent = format!(" ({} attempts in {:?})", self.attempts, self.timeout);
        std::mem::take(&mut self.errors).into_error(&spent)
    }
}
