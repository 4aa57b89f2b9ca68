//! What the gRPC status of a failed call says about its requests.

use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

/// In the metadata of a status: requests without a response were not accepted.
const SETTLED_METADATA: &str = "flotilla-settled";

/// For servers: the status that ends a call whose requests were answered or not accepted.
#[must_use]
pub fn settled_status(message: impl Into<String>) -> Status {
    let mut status = Status::unavailable(message);
    status.metadata_mut().insert(SETTLED_METADATA, MetadataValue::from_static("1"));
    status
}

pub(crate) fn is_settled(status: &Status) -> bool {
    status.metadata().contains_key(SETTLED_METADATA)
}

/// Whether a unary call that failed with `status` has surely done nothing.
pub fn was_not_accepted(status: &Status) -> bool {
    // Services return these codes before they look at the request.
    let refused = [Code::FailedPrecondition, Code::InvalidArgument, Code::Unimplemented];
    let mut causes = std::iter::successors(std::error::Error::source(status), |c| c.source());
    refused.contains(&status.code())
        || is_settled(status)
        || causes.any(|cause| cause.is::<tonic::ConnectError>())
}
