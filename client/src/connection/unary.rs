//! Unary calls: one `Kv.Call` per operation, on the store's cached connection.

use std::pin::pin;
use std::sync::Arc;

use arc_swap::ArcSwapOption;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

use super::calls::Calls;
use super::channel::{self, ClientContext};
use super::detector::{CHECK_AFTER, SUSPECT_AFTER_BREAK, SUSPECT_AFTER_SILENCE};
use super::health::Health;
use super::status::was_not_accepted;
use super::{encode, settle, txn};
use crate::operation::{OpResponse, Operation, Outcome};
use crate::pb;
use crate::simulation;
use crate::stamp::{BASIS_FRESH_FOR, Basis, Stamped};

/// What an attempt needs besides its operation.
pub(crate) struct UnaryCall {
    /// The region, with its epoch.
    pub(crate) at: (u64, pb::Epoch),
    pub(crate) basis: Option<Arc<Basis>>,
    pub(crate) stamped: Option<Stamped>,
    pub(crate) expires: Instant,
}

/// A store's connection for unary calls, opened by the first call.
#[derive(Default)]
pub(crate) struct UnaryClient {
    calls: ArcSwapOption<Calls>,
    opening: Mutex<()>,
}

impl UnaryClient {
    /// Runs one attempt of an operation until its response, or until it expires.
    pub(crate) async fn call(
        &self,
        health: &Arc<Health>,
        context: &ClientContext,
        operation: Operation,
        UnaryCall { at: (region, epoch), basis, stamped, expires }: UnaryCall,
    ) -> Outcome {
        let mut request = encode::single_request(&operation, region, epoch);
        if basis.is_some() && operation.is_plain_write() {
            request.stamp = Some(stamped.map(|it| it.stamp).unwrap_or_default());
        }
        request.restore = context.restores;
        let mut send = |calls: &Calls| {
            request.forward = calls.relayed;
            calls.send(&request)
        };
        let (last, now) = (self.calls.load_full(), Instant::now());
        let (response, calls) = match last.as_deref().and_then(&mut send) {
            Some(response) => (response, last),
            None => {
                let opening = Box::pin(self.open(health, context, last));
                let Some(opened) = Box::pin(checked(health, now, expires, true, opening)).await
                else {
                    let reason = format!("{} does not answer", health.address);
                    return Outcome::Unsent(operation, reason.into());
                };
                let closed = || format!("{} closes the connection", health.address);
                match opened.and_then(|calls| Ok((send(&calls).ok_or_else(closed)?, Some(calls)))) {
                    Ok(sent) => sent,
                    Err(reason) => {
                        health.mark_suspect(SUSPECT_AFTER_BREAK);
                        return Outcome::Unsent(operation, reason.into());
                    }
                }
            }
        };
        let may_leave = stamped.is_some() || operation.is_read();
        match checked(health, now, expires, may_leave, pin!(response)).await {
            Some(Ok(response)) => {
                health.note_answers(std::slice::from_ref(&response));
                basis.inspect(|basis| basis.learn(&response, Instant::now() + BASIS_FRESH_FOR));
                let lost =
                    stamped.filter(|_| response.error.as_ref().is_some_and(settle::leaves_doubt));
                outcome(operation.in_doubt(lost, 0), region, response)
            }
            Some(Err(status)) => {
                if let Some(denial) = super::denial::denial_in(&status) {
                    return Outcome::Refused(operation, Arc::new(denial));
                }
                health.mark_suspect(SUSPECT_AFTER_BREAK);
                self.calls.store(None);
                let reason: Arc<str> =
                    format!("{}: {}", health.address, channel::describe(&status)).into();
                match was_not_accepted(&status) {
                    true => Outcome::Unsent(operation, reason),
                    false => Outcome::Lost(operation.in_doubt(stamped, 0), reason),
                }
            }
            None => {
                // Silence on a way that was left says nothing about the new one.
                if calls.is_some_and(|calls| calls.relayed == context.is_relayed(&health.address)) {
                    health.mark_suspect(SUSPECT_AFTER_SILENCE);
                }
                Outcome::Lost(
                    operation.in_doubt(stamped, 0),
                    "sent, but no answer came in time".into(),
                )
            }
        }
    }

    /// Opens a connection in the place of `ended`. Callers that come meanwhile wait for the same one.
    async fn open(
        &self,
        health: &Health,
        context: &ClientContext,
        ended: Option<Arc<Calls>>,
    ) -> Result<Arc<Calls>, String> {
        let _alone = self.opening.lock().await;
        let is_newer = |calls: &Arc<Calls>| ended.as_ref().is_none_or(|it| !Arc::ptr_eq(it, calls));
        if let Some(calls) = self.calls.load_full().filter(is_newer) {
            return Ok(calls);
        }
        let calls = Arc::new(Calls::open(context, health).await?);
        self.calls.store(Some(Arc::clone(&calls)));
        Ok(calls)
    }
}

/// Waits for `step` until `expires`, and has the store checked if that takes long. A caller that
/// `may_leave` also stops waiting when the check finds another way.
async fn checked<T>(
    health: &Arc<Health>,
    started: Instant,
    expires: Instant,
    may_leave: bool,
    mut step: impl Future<Output = T> + Unpin,
) -> Option<T> {
    if let Ok(done) = timeout_at(expires.min(started + CHECK_AFTER), &mut step).await {
        return Some(done);
    }
    let rerouted = Box::pin(health.rerouted());
    health.check();
    simulation::select! {
        done = timeout_at(expires, step) => done.ok(),
        () = rerouted, if may_leave => None,
    }
}

fn outcome(operation: Operation, region: u64, response: pb::Response) -> Outcome {
    let revision = response.revision;
    if let Some(error) = response.error {
        return Outcome::Refused(operation, Arc::new(error));
    }
    let answer = match &operation {
        Operation::Put { .. } | Operation::Delete { .. } => {
            OpResponse::Written { region, revision }
        }
        Operation::Update(_) => match OpResponse::updated(region, response) {
            Ok(answer) => answer,
            Err(reason) => return Outcome::Lost(operation, reason),
        },
        Operation::Txn(_) => {
            return txn::outcome(operation, region, response.results.into_iter().next());
        }
        Operation::Settle(_) => return settle::outcome(operation, response.settled),
        Operation::Renew(_) => return txn::renewed(operation, response),
        Operation::Get { .. } => match <[pb::Record; 1]>::try_from(response.records) {
            Ok([record]) => OpResponse::Got { region, revision, record },
            Err(records) => {
                let reason = format!("the store answered {} records to one get", records.len());
                return Outcome::Lost(operation, reason.into());
            }
        },
        Operation::Scan(_) => OpResponse::page(region, response),
    };
    Outcome::Done(answer)
}
