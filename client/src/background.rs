//! Background reads: those of monitoring, which stores do not count as load. Not part of the API.
//!
//! The mark belongs to a future, not to a client. An MQ service can therefore serve a call of the
//! console with its usual code and its usual client. The mark applies to scans, read-only
//! transactions, `get_record` and read-only calls of the MQ services. It does not apply to writes, to
//! a plain `get`, or to tasks that the future spawns.

/// The gRPC metadata that marks a call of the MQ services.
pub const METADATA: &str = "flotilla-background";

tokio::task_local! {
    static ACTIVE: bool;
}

/// Runs `future`, and marks its reads.
pub fn run<F: Future>(future: F) -> impl Future<Output = F::Output> {
    run_if(true, future)
}

/// Runs `future`, and marks its reads if `active` is set.
pub fn run_if<F: Future>(active: bool, future: F) -> impl Future<Output = F::Output> {
    ACTIVE.scope(active, future)
}

/// Whether the reads of the current future are marked.
pub fn is_active() -> bool {
    ACTIVE.try_with(|active| *active).unwrap_or(false)
}
