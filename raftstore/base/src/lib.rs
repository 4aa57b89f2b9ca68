//! The small parts that all of Flotilla's crates share. It has no Raft and no storage engine.
//!
//! Programs outside this workspace use these items through `flotilla-raftstore`.
#![deny(missing_docs)]

pub mod clock;
pub mod cores;
#[cfg(feature = "data-dir")]
pub mod data_dir;
pub mod durable;
mod fatal;
pub mod fuzz;
#[cfg(feature = "http2")]
pub mod http2;
mod ids;
pub mod listen;
pub mod mutant;
pub mod pause;
#[doc(hidden)]
pub mod ports;
pub mod private;
pub mod remedy;
pub mod scope;
#[cfg(feature = "settings")]
pub mod settings;
pub mod survivors;
pub mod varint;
#[cfg(feature = "version")]
pub mod version;
pub mod wake_queue;

pub use clock::{Clock, SystemClock};
pub use fatal::Fatal;
pub use ids::{ClusterId, GroupId, Nanos, ReplicaId, StoreId};
