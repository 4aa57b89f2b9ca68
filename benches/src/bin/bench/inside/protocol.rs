//! The protocol between the parent process and a store: one JSON object per line, a command on
//! standard input and its answer on standard output. `benches/peers/dragonboat` speaks it, too.

use serde::{Deserialize, Serialize};

/// What the load submits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Work {
    /// Puts of 16 bytes to 16-byte keys, each as a command with its own answer.
    Puts,
    /// Read barriers (ReadIndex) without a read.
    Barriers,
}

/// A command to a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
pub enum StoreCommand {
    /// List the groups; answered with [`Groups`].
    Groups,
    /// Submit until the window ends; answered with [`Tally`].
    Run {
        /// What to submit.
        work: Work,
        /// Number of requests that this store keeps in flight.
        in_flight: usize,
        /// The window's start, in nanoseconds of the boot clock.
        start_ns: u64,
        /// Its end.
        end_ns: u64,
    },
}

/// A store's groups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Groups {
    /// Number of replicas on this store.
    pub all: usize,
    /// The groups that it leads.
    pub led: Vec<u64>,
}

/// The counts of one store for the window.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Tally {
    /// Operations that succeeded.
    pub ops: u64,
    /// Operations that were refused, or have an unknown outcome.
    pub errors: u64,
    /// The first error's text.
    pub error: Option<String>,
    /// Latencies of successful operations: microseconds, and how many operations had them.
    pub latency_us: Vec<(u64, u64)>,
    /// The groups that it led at the beginning and at the end of the load.
    pub led: [Vec<u64>; 2],
}
