//! Your own state machine, replicated: implement [`Machine`], and start a [`Member`] in each process.
//!
//! For a log of bodies with no state machine, start a member of [`CommitLog`].
//!
//! It needs the Cargo feature `member`. The guide is `docs/reference/state-machine.md`.
//!
//! The life of a member:
//! 1. `run` starts its threads. `identity` locks the data directory, and reads whose it is.
//! 2. With an empty directory, `first_start` creates the cluster or joins it.
//!    `admit` has the other members check that it is no old copy.
//! 3. A [`crate::Store`] runs all groups on one log. `replicas` is its state machine. `encoding`
//!    checks that each command, answer and saved state is decoded as it was.
//! 4. `requests` repeats each write until it has an answer, and `sessions` applies only the first
//!    copy. `forward` sends it over `network` to the `service` of the group's leader.
//! 5. One more Raft group, the `directory`, lists the members and the groups. `upkeep` makes every
//!    group follow that list. `greetings` exchanges addresses and the digests of `compare`.
//! 6. `membership` removes members, and `recover` continues without a majority.
//!    `import` moves a state to another cluster.

mod admit;
mod bodies;
mod commit_log;
mod compare;
mod directory;
mod encoding;
mod error;
mod events;
mod exports;
mod fingerprint;
mod first_start;
mod forward;
mod greetings;
mod handle;
mod identity;
mod import;
mod machine;
mod membership;
mod metrics;
mod network;
mod recover;
mod replica;
mod replicas;
mod requests;
mod run;
mod service;
mod sessions;
mod settings;
#[cfg(feature = "mutants")]
#[doc(hidden)]
pub mod simulated;
mod tls;
mod trim;
mod upkeep;

/// Generated from `proto/member.proto`.
#[allow(missing_docs, clippy::all)]
mod pb {
    include!("../generated/flotilla.raftstore.member.v1.rs");
}

pub use admit::trust;
pub use bodies::retention::Retention;
pub use commit_log::{CommitLog, LogReader};
pub use error::Error;
pub use events::Event;
pub use handle::{Group, GroupStatus, Member};
pub use machine::{Machine, Replicated, digest};
pub use settings::Settings;

/// The tests of documentation build the guide's code as a crate of its own.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/reference/state-machine.md")]
struct Guide;
