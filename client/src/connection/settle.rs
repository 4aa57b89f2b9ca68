//! `Settle` in requests and responses, on a stream as in a unary call.

use bytes::Bytes;

use crate::operation::{OpResponse, Operation, Outcome};
use crate::pb;
use crate::simulation::planted;
use crate::stamp::{Settling, Stamped};

pub(super) fn add(request: &mut pb::Request, settling: &Settling<Operation>) {
    let key = Bytes::copy_from_slice(settling.write.key());
    request.background = true;
    request.settle = Some(Box::new(match settling.lost {
        Some(Stamped { stamp, region, version, after }) => {
            pb::Settle { key, stamp: Some(stamp), region, version, after }
        }
        None => pb::Settle { key, ..pb::Settle::default() },
    }));
}

/// Whether one request answers both operations.
pub(super) fn ask_the_same(one: &Operation, other: &Operation) -> bool {
    matches!((one, other), (Operation::Settle(one), Operation::Settle(other)) if one.lost == other.lost)
}

/// Whether a request that has got this error may have been applied.
pub(super) fn leaves_doubt(error: &pb::Error) -> bool {
    error.kind() == pb::error::Kind::Unknown
}

/// The outcome by `Response.settled`.
pub(super) fn outcome(operation: Operation, settled: Option<u64>) -> Outcome {
    let Operation::Settle(settling) = operation else { return Outcome::Ready(operation) };
    planted!("client_ignores_receipt", let settled = settled.and(Some(0)));
    match (settling.lost, settled) {
        (None, _) | (_, Some(0)) => Outcome::Ready(settling.write),
        (Some(Stamped { region, .. }), Some(last)) => {
            let revision = last.saturating_sub(settling.behind);
            planted!("client_settles_with_last_revision", let revision = last);
            Outcome::Done(OpResponse::Written { region, revision })
        }
        (Some(_), None) => {
            Outcome::Lost(Operation::Settle(settling), "the store cannot settle writes".into())
        }
    }
}
