//! Errors that end a measurement. Errors of single operations are counted instead.

/// Why a run ended without a result.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Invalid or contradictory settings.
    #[error("{0}")]
    Invalid(String),
    /// The cluster did not start, answer or stop as expected.
    #[error("{0}")]
    Cluster(String),

    /// A system call failed.
    #[error("{what}: {source}")]
    System {
        /// What failed.
        what: String,
        /// The system's error.
        source: std::io::Error,
    },
    /// `/proc` did not have the expected content.
    #[error("cannot read /proc: {0}")]
    Proc(#[from] procfs::ProcError),
}

impl From<flotilla_client::Error> for Error {
    fn from(error: flotilla_client::Error) -> Self {
        Error::Cluster(error.to_string())
    }
}

impl From<flotilla_client::KvError> for Error {
    fn from(error: flotilla_client::KvError) -> Self {
        Error::Cluster(error.to_string())
    }
}

impl From<flotilla_client::mq::MqError> for Error {
    fn from(error: flotilla_client::mq::MqError) -> Self {
        Error::Cluster(error.to_string())
    }
}

impl From<flotilla_harness::Error> for Error {
    fn from(error: flotilla_harness::Error) -> Self {
        Error::Cluster(error.to_string())
    }
}

impl Error {
    /// For `map_err`: wraps a system error with a description of what failed.
    pub fn system(what: impl Into<String>) -> impl FnOnce(std::io::Error) -> Error {
        let what = what.into();
        move |source| Error::System { what, source }
    }
}
