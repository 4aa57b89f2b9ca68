//! How a call of a metadata service fails, and how that travels as a gRPC status.

use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use super::pb;
use crate::observer::Failure;
use crate::{Error, KvError, Refusal};

const KIND_METADATA: &str = "flotilla-kind";
const TRANSIENT_METADATA: &str = "flotilla-transient";
const FINAL_METADATA: &str = "flotilla-final";
/// A status travels in a header, of which gRPC libraries take 8 KiB, and a byte may become three.
const STATUS_BYTES_MAX: usize = 2_000;
const NO_SUCH_SERVICE: &str =
    "it has no such metadata service: name a store or an mqgate of this release";

/// The result of a call of a metadata service.
pub type MqResult<T> = Result<T, MqError>;

/// Why a call failed. Nothing was applied, unless the kind is [`ErrorKind::Unknown`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}: {message}", kind.name())]
#[non_exhaustive]
pub struct MqError {
    /// For programs.
    pub kind: ErrorKind,
    /// For people.
    pub message: String,
    pub(super) repeat: Repeat,
}

/// Whether a client repeats a failed call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Repeat {
    /// The kind and the method decide.
    ByKind,
    WhileTimeIsLeft,
    /// The server has finished the call, and applied a part.
    Never,
}

impl MqError {
    /// Fails unless every master has confirmed a change.
    #[doc(hidden)]
    pub fn check_masters(outcomes: &[pb::BrokerOutcome]) -> MqResult<()> {
        let (confirmed, failed): (Vec<_>, Vec<_>) =
            outcomes.iter().partition(|outcome| outcome.error.is_empty());
        if failed.is_empty() {
            return Ok(());
        }
        let mut parts =
            Vec::from_iter(failed.iter().map(|it| format!("{}: {}", it.broker, it.error)));
        parts.extend(
            confirmed.iter().map(|it| format!("{}: confirmed by {}", it.broker, it.address)),
        );
        let message = format!(
            "{} of {} brokers failed; repeat the change to complete it. {}",
            failed.len(),
            outcomes.len(),
            parts.join("; ")
        );
        Err(MqError { kind: ErrorKind::Unknown, message, repeat: Repeat::Never })
    }

    /// Marks a refusal that only says that a third party was silent during this attempt. Clients
    /// repeat the call while they have time, and then return the refusal.
    #[doc(hidden)]
    #[must_use]
    pub fn transient(self) -> Self {
        MqError { repeat: Repeat::WhileTimeIsLeft, ..self }
    }

    /// Whether the server does not have the method.
    #[doc(hidden)]
    pub fn is_unimplemented(&self) -> bool {
        self.kind == ErrorKind::Unavailable && self.message.ends_with(NO_SUCH_SERVICE)
    }
}

macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident, $name:ident, $code:ident;)*) => {
        /// What the caller should make of an error.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum ErrorKind {
            $($(#[$doc])* $kind,)*
        }

        /// In the order of the variants.
        const KINDS: &[(ErrorKind, &str, Code)] =
            &[$((ErrorKind::$kind, stringify!($name), Code::$code),)*];

        impl MqError {
            $($(#[$doc])*
            pub fn $name(message: impl Into<String>) -> Self {
                MqError { kind: ErrorKind::$kind, message: message.into(), repeat: Repeat::ByKind }
            })*
        }
    };
}

kinds! {
    /// The request is wrong.
    Invalid, invalid, InvalidArgument;
    /// What it names does not exist.
    NotFound, not_found, NotFound;
    /// The state is not as the request expects.
    Conflict, conflict, Aborted;
    /// The caller's epoch, term or generation is over.
    Fenced, fenced, FailedPrecondition;
    /// It cannot be done as things are.
    Refused, refused, FailedPrecondition;
    /// The credentials or rules do not allow it.
    Denied, denied, PermissionDenied;
    /// A queue is full: call again later.
    Busy, busy, ResourceExhausted;
    /// No server or no leader answered in time.
    Unavailable, unavailable, Unavailable;
    /// A write got no answer: it may have been applied, or may still be.
    Unknown, unknown, Unknown;
}

impl ErrorKind {
    /// The stable name that scripts see in `kv --json`.
    pub fn name(self) -> &'static str {
        KINDS[self as usize].1
    }
}

impl Failure for MqError {
    fn outcome(&self) -> &'static str {
        self.kind.name()
    }
}

impl From<Error> for MqError {
    fn from(error: Error) -> Self {
        let kind = match error {
            Error::Invalid { .. } => ErrorKind::Invalid,
            _ if error.is_denied() => ErrorKind::Denied,
            Error::NotApplied { kind: Refusal::Busy, .. } => ErrorKind::Busy,
            Error::NotApplied { kind: Refusal::DiskFull | Refusal::Refused, .. } => {
                ErrorKind::Refused
            }
            Error::NotApplied { .. } | Error::Unavailable { .. } => ErrorKind::Unavailable,
            Error::Unknown { .. } => ErrorKind::Unknown,
        };
        MqError { kind, message: error.message().to_owned(), repeat: Repeat::ByKind }
    }
}

impl From<KvError> for MqError {
    fn from(error: KvError) -> Self {
        match error {
            KvError::Conflict { message, .. } => MqError::conflict(message),
            other => Error::from(other).into(),
        }
    }
}

impl From<MqError> for Status {
    fn from(MqError { kind, mut message, repeat }: MqError) -> Self {
        message.truncate(message.floor_char_boundary(STATUS_BYTES_MAX));
        let mut status = Status::new(KINDS[kind as usize].2, message);
        status.metadata_mut().insert(KIND_METADATA, MetadataValue::from_static(kind.name()));
        let mark = match repeat {
            Repeat::ByKind => return status,
            Repeat::WhileTimeIsLeft => TRANSIENT_METADATA,
            Repeat::Never => FINAL_METADATA,
        };
        status.metadata_mut().insert(mark, MetadataValue::from_static("1"));
        status
    }
}

impl From<Status> for MqError {
    fn from(status: Status) -> Self {
        let named = status.metadata().get(KIND_METADATA);
        if let Some((kind, ..)) = KINDS.iter().find(|kind| named.is_some_and(|name| name == kind.1))
        {
            let repeat = match status.metadata() {
                marks if marks.contains_key(FINAL_METADATA) => Repeat::Never,
                marks if marks.contains_key(TRANSIENT_METADATA) => Repeat::WhileTimeIsLeft,
                _ => Repeat::ByKind,
            };
            return MqError { kind: *kind, message: status.message().to_owned(), repeat };
        }
        let message = crate::connection::describe(&status);
        match status.code() {
            Code::Unimplemented => MqError::unavailable(NO_SUCH_SERVICE),
            // A server that starts names its phase.
            _ if crate::was_not_accepted(&status)
                || status.metadata().contains_key("flotilla-phase") =>
            {
                MqError::unavailable(message)
            }
            _ => MqError::unknown(message),
        }
    }
}
