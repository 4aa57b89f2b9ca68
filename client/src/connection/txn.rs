//! Transactions and renewals in requests and responses, on a stream as in a unary call.

use std::sync::Arc;

use crate::operation::{Job, OpResponse, Operation, Outcome};
use crate::pb;
use crate::pb::error::Kind;

pub(super) fn add(request: &mut pb::Request, operation: &Operation) {
    match operation {
        Operation::Txn(call) => {
            request.background = call.background;
            request.txns.push(call.to_pb());
        }
        Operation::Renew(renew) => request.renew = Some(renew.clone()),
        _ => {}
    }
}

/// Gives each transaction of a request its outcome.
pub(super) fn answer(jobs: Vec<Option<Job>>, region: u64, response: pb::Response) {
    let (asked, answered) = (jobs.len(), response.results.len());
    if answered != 0 && answered != asked {
        let reason: Arc<str> =
            format!("the store answered {answered} of {asked} transactions").into();
        return jobs.into_iter().flatten().for_each(|job| job.lost(reason.clone()));
    }
    let mut results = response.results.into_iter();
    for job in jobs {
        if let (Some(job), result) = (job, results.next()) {
            job.finish(|operation| outcome(operation, region, result));
        }
    }
}

/// The outcome of a transaction by its part of a response. A refusal of the kind `REFUSED` is a
/// result like any other: it is final, and remembered.
pub(super) fn outcome(operation: Operation, region: u64, result: Option<pb::TxnResult>) -> Outcome {
    let (Operation::Txn(call), Some(mut result)) = (&operation, result) else {
        return too_old(operation);
    };
    if let Some(error) = result.error.take_if(|error| error.kind() != Kind::Refused) {
        return Outcome::Refused(operation, error.into());
    }
    if result.error.is_none() && !call.complete(&mut result) {
        return Outcome::Lost(operation, "the store's results do not match the operations".into());
    }
    Outcome::Done(OpResponse::Txn { region, result })
}

pub(super) fn renewed(operation: Operation, response: pb::Response) -> Outcome {
    match response.renewed {
        Some(renewed) => Outcome::Done(OpResponse::Renewed(renewed)),
        None => too_old(operation),
    }
}

/// An older program skips the fields that it does not know, and answers an empty request.
fn too_old(operation: Operation) -> Outcome {
    let message = "its program is too old for transactions and sessions: upgrade it".to_owned();
    let error = pb::Error { kind: Kind::Refused.into(), message, ..Default::default() };
    Outcome::Refused(operation, Arc::new(error))
}
