//! Which store gets an operation, and what happens when it does not succeed there.
//!
//! 1. `router` finds the store of the region's leader in the `region_cache`, which `query` fills.
//! 2. `retry` makes an `attempt`, follows the servers' hints, or pauses and asks the router again.
//!    `retry_state` decides which. `attempt_errors` keeps what went wrong for the caller. `hedge`
//!    asks a second replica; `budget` limits that, and the retries at a busy region.
//! 3. An exactly-once write needs a session in its region. If there is none, `retry` first runs
//!    the operation of `join`.
//!
//! `listing` fetches all regions of a range; it and the cache keep their order by `ranges`.
//! `monitor` notices that no server answers any more.

pub(crate) mod attempt;
mod attempt_errors;
mod budget;
mod hedge;
mod join;
mod listing;
mod monitor;
mod query;
mod ranges;
mod region_cache;
pub(crate) mod retry;
mod retry_state;
mod router;

pub(crate) use hedge::hedged_get;
pub(crate) use monitor::monitor;
pub(crate) use ranges::is_before;
pub(crate) use region_cache::RegionCache;
pub(crate) use router::{Router, Target};
