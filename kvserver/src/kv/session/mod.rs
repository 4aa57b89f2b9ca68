//! Sessions (`Session` and `Once` in `kv.proto`).
//!
//! What is replicated knows no time: for which keys a session holds, its ephemeral records and its
//! remembered results (`state.rs`), stored beside the region (`table.rs`) and divided and joined with it
//! (`reshape.rs`). Only the leader counts the time, in its memory, and proposes expiries (`leases.rs`).
//!
//! A session holds for key ranges, not for regions: it may expire in one half of a split region, and
//! must not come back to life there when the halves merge.

mod leases;
pub(super) mod reshape;
mod state;
pub(super) mod table;

pub use leases::{Expired, Expiry, Leases, TICK};
pub(super) use leases::{Use, Uses};
pub(super) use state::{Recall, SessionState};
pub(super) use table::SessionTable;

/// Most ephemeral records of a session in a region: they are deleted in one step.
pub const KEYS_MAX: u64 = 10_000;
/// Most separate key ranges of a session in a region.
pub const SPANS_MAX: usize = 1_024;
/// Most remembered results of a session in a region.
pub const RESULTS_MAX: usize = 4_096;
/// The same in bytes.
pub const RESULT_BYTES_MAX: u64 = 4 << 20;
/// Most bytes of all sessions of a region: they are in memory, and a split writes them anew.
pub const REGION_BYTES_MAX: u64 = 32 << 20;
/// No ephemeral record is added beyond this, so that there is room for remembered results.
pub const REGION_KEY_BYTES_MAX: u64 = 24 << 20;
