//! Unary calls: one `Kv.Call` per operation, on the store's cached connection.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

use super::calls::Calls;
use super::channel::{self, ClientContext};
use super::health::{Health, SUSPECT_AFTER_BREAK, SUSPECT_AFTER_SILENCE};
use super::status::was_not_accepted;
use super::{encode, txn};
use crate::operation::{OpResponse, Operation, Outcome};
use crate::pb;

/// A store's connection for unary calls, opened by the first call.
#[derive(Default)]
pub(crate) struct UnaryClient {
    calls: ArcSwapOption<Calls>,
    opening: Mutex<()>,
}

impl UnaryClient {
    /// Runs one attempt of an operation until its response or `expires`.
    pub(crate) async fn call(
        &self,
        health: &Health,
        context: &ClientContext,
        operation: Operation,
        target: (u64, pb::Epoch),
        expires: Instant,
    ) -> Outcome {
        let (region, epoch) = target;
        let mut request = encode::single_request(&operation, region, epoch);
        request.forward = context.is_relayed(&health.address);
        let last = self.calls.load_full();
        let response = match last.as_ref().and_then(|calls| calls.send(&request)) {
            Some(response) => response,
            None => match timeout_at(expires, Box::pin(self.open(health, context, last))).await {
                Ok(opened) => {
                    let closed = || format!("{} closes the connection", health.address);
                    match opened.and_then(|calls| calls.send(&request).ok_or_else(closed)) {
                        Ok(response) => response,
                        Err(reason) => {
                            health.mark_suspect(SUSPECT_AFTER_BREAK);
                            return Outcome::Unsent(operation, reason.into());
                        }
                    }
                }
                Err(_) => {
                    let reason = format!("{} does not answer", health.address);
                    return Outcome::Unsent(operation, reason.into());
                }
            },
        };
        match timeout_at(expires, response).await {
            Ok(Ok(response)) => {
                health.clear_suspect();
                outcome(operation, region, response)
            }
            Ok(Err(status)) => {
                if let Some(denial) = super::denial::denial_in(&status) {
                    return Outcome::Refused(operation, Arc::new(denial));
                }
                health.mark_suspect(SUSPECT_AFTER_BREAK);
                self.calls.store(None);
                let reason: Arc<str> =
                    format!("{}: {}", health.address, channel::describe(&status)).into();
                match was_not_accepted(&status) {
                    true => Outcome::Unsent(operation, reason),
                    false => Outcome::Lost(operation, reason),
                }
            }
            Err(_) => {
                health.mark_suspect(SUSPECT_AFTER_SILENCE);
                Outcome::Lost(operation, "sent, but no answer came in time".into())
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
        let calls = Arc::new(Calls::open(context, &health.address).await?);
        self.calls.store(Some(Arc::clone(&calls)));
        Ok(calls)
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
