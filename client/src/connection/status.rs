//! What the gRPC status of a failed call says about its requests.

use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

/// In the metadata of a status: requests without a response were not accepted.
const SETTLED_METADATA: &str = "flotilla-settled";

/// In the metadata of a status: a cluster's id, and addresses of its stores, separated by commas.
const REFERRAL_METADATA: [&str; 2] = ["flotilla-cluster", "flotilla-stores"];

/// For placement: names `stores` that give the routes which it cannot.
pub fn refer_to_stores(status: &mut Status, cluster: &str, stores: &[String]) {
    for (name, text) in REFERRAL_METADATA.into_iter().zip([cluster, &stores.join(",")]) {
        if let Ok(value) = text.parse() {
            status.metadata_mut().insert(name, value);
        }
    }
}

/// The stores that `status` refers to, each with its cluster's id.
pub(crate) fn referred_stores(status: &Status) -> Vec<(String, String)> {
    let [cluster, stores] = REFERRAL_METADATA
        .map(|name| status.metadata().get(name).and_then(|v| v.to_str().ok()).unwrap_or_default());
    stores.split_terminator(',').map(|store| (store.to_owned(), cluster.to_owned())).collect()
}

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
