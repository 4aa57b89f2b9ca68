//! The error that a process must not survive.

/// An error after which the process must end, because memory and disk may differ.
///
/// A failed sync is one. It is never retried: the kernel may have dropped the dirty pages, and the
/// next sync would succeed without them.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("fatal: {what}: {reason}")]
pub struct Fatal {
    /// The operation that failed.
    pub what: String,
    /// The cause.
    pub reason: String,
    /// The data read is not the data written. If only one group is affected, its replica is
    /// quarantined and the process continues.
    pub damage: bool,
}

impl Fatal {
    /// A fatal error of operation `what` with its cause.
    pub fn new(what: impl Into<String>, reason: impl std::fmt::Display) -> Self {
        let mut reason = reason.to_string();
        // The disk is not the cause then, whatever the operation was.
        if let Some(remedy) = crate::remedy::of_open_files(&reason) {
            reason = format!("{reason}: {remedy}");
        }
        Fatal { what: what.into(), reason, damage: false }
    }

    /// The same for damaged data.
    pub fn damage(what: impl Into<String>, reason: impl std::fmt::Display) -> Self {
        Fatal { damage: true, ..Fatal::new(what, reason) }
    }
}
