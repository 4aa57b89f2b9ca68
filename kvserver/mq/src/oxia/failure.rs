//! Why a call fails, and the gRPC status that Oxia's clients expect for it.

use flotilla_client::mq::MqError;
use flotilla_client::{Error, KvError, Refusal};
use flotilla_server::access::Denial;
use flotilla_server::budget::Busy;
use flotilla_server::requests::Reason;
use prost::Message;
use tonic::{Code, Status};

/// A status travels in a header, and its message is in it twice.
const MESSAGE_BYTES_MAX: usize = 500;

pub type OxiaResult<T> = Result<T, Failure>;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// The client should repeat the call. A write may have been applied.
    #[error("{0}")]
    Unavailable(String),
    /// The client should repeat the put later. Deletes still succeed.
    #[error("{0}")]
    DiskFull(String),
    #[error("{0}")]
    Invalid(String),
    #[error("there is no namespace {0:?}: see `kv oxia namespace list`")]
    NamespaceNotFound(String),
    #[error("there is no shard {0}")]
    ShardNotFound(i64),
    #[error("the session has ended")]
    SessionNotFound,
    #[error("a session timeout of {0} ms is not valid: use 2 s to 5 min")]
    InvalidSessionTimeout(u32),
    /// A stored record cannot be decoded.
    #[error("{0}")]
    Damaged(String),
    #[error("{0}")]
    Unauthenticated(String),
    #[error("{0}")]
    Forbidden(String),
}

impl Failure {
    pub(super) fn cancelled_upload() -> Failure {
        Failure::Unavailable("the upload of a large value was cancelled".to_owned())
    }

    /// The label `reason` in the request metrics.
    pub(super) fn reason(&self) -> Reason {
        match self {
            Failure::Unavailable(message) => Reason::Unavailable.or_quota(message),
            Failure::DiskFull(_) => Reason::Unavailable,
            Failure::Invalid(_) | Failure::InvalidSessionTimeout(_) => Reason::Invalid,
            Failure::Unauthenticated(_) | Failure::Forbidden(_) => Reason::Denied,
            Failure::Damaged(_) => Reason::Unknown,
            Failure::NamespaceNotFound(_)
            | Failure::ShardNotFound(_)
            | Failure::SessionNotFound => Reason::Refused,
        }
    }
}

/// `google.rpc.Status`.
#[derive(Clone, PartialEq, Message)]
struct RpcStatus {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
    #[prost(message, repeated, tag = "3")]
    details: Vec<Detail>,
}

/// A `google.protobuf.Any` that holds an [`ErrorInfo`].
#[derive(Clone, PartialEq, Message)]
struct Detail {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(message, optional, tag = "2")]
    value: Option<ErrorInfo>,
}

/// `google.rpc.ErrorInfo`.
#[derive(Clone, PartialEq, Message)]
struct ErrorInfo {
    #[prost(string, tag = "1")]
    reason: String,
    #[prost(string, tag = "2")]
    domain: String,
}

/// The reason in the details of `status`, by which clients decide.
pub fn reason_of(status: &Status) -> Option<String> {
    Some(RpcStatus::decode(status.details()).ok()?.details.pop()?.value?.reason)
}

impl From<Failure> for Status {
    fn from(failure: Failure) -> Status {
        let (code, reason) = match failure {
            Failure::Unavailable(_) | Failure::DiskFull(_) => {
                (Code::Unavailable, Some("RESOURCE_UNAVAILABLE"))
            }
            Failure::NamespaceNotFound(_) => (Code::NotFound, Some("NAMESPACE_NOT_FOUND")),
            Failure::ShardNotFound(_) => (Code::NotFound, Some("SHARD_NOT_FOUND")),
            Failure::SessionNotFound => (Code::NotFound, Some("SESSION_NOT_FOUND")),
            Failure::InvalidSessionTimeout(_) => {
                (Code::InvalidArgument, Some("INVALID_SESSION_TIMEOUT"))
            }
            Failure::Invalid(_) => (Code::InvalidArgument, None),
            Failure::Damaged(_) => (Code::DataLoss, None),
            Failure::Unauthenticated(_) => (Code::Unauthenticated, None),
            Failure::Forbidden(_) => (Code::PermissionDenied, None),
        };
        let mut message = failure.to_string();
        message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        let Some(reason) = reason else { return Status::new(code, message) };
        let details = vec![Detail {
            type_url: "type.googleapis.com/google.rpc.ErrorInfo".to_owned(),
            value: Some(ErrorInfo { reason: reason.to_owned(), domain: "oxia.io".to_owned() }),
        }];
        let status = RpcStatus { code: code.into(), message: message.clone(), details };
        Status::with_details(code, message, status.encode_to_vec().into())
    }
}

/// An error while a request is received.
impl From<Status> for Failure {
    fn from(status: Status) -> Failure {
        match status.code() {
            Code::OutOfRange | Code::InvalidArgument | Code::Internal => {
                Failure::Invalid(status.message().to_owned())
            }
            _ => Failure::Unavailable(status.message().to_owned()),
        }
    }
}

/// The gate checks its limits before it calls a store, so every error of a store may pass.
impl From<KvError> for Failure {
    fn from(error: KvError) -> Failure {
        match error {
            KvError::Call(Error::NotApplied { kind: Refusal::DiskFull, .. }) => {
                Failure::DiskFull(error.to_string())
            }
            _ => Failure::Unavailable(error.to_string()),
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Unavailable(error.to_string())
    }
}

impl From<Busy> for Failure {
    fn from(busy: Busy) -> Failure {
        Failure::Unavailable(busy.to_string())
    }
}

impl From<Denial> for Failure {
    fn from(denial: Denial) -> Failure {
        match denial {
            Denial::Unauthenticated(message) => Failure::Unauthenticated(message),
            Denial::Forbidden(message) => Failure::Forbidden(message),
            Denial::Undecided(message) => Failure::Unavailable(message.to_owned()),
        }
    }
}

impl From<Failure> for MqError {
    fn from(failure: Failure) -> MqError {
        let message = failure.to_string();
        match failure {
            Failure::Unavailable(_) => MqError::unavailable(message),
            Failure::NamespaceNotFound(_) | Failure::ShardNotFound(_) => {
                MqError::not_found(message)
            }
            Failure::Invalid(_) => MqError::invalid(message),
            _ => MqError::refused(message),
        }
    }
}
