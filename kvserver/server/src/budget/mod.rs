//! The memory that a node spends on its callers: requests, answers and subscriptions.
//!
//! - `account` has the [`Budget`], the [`Account`] of each connection or user, and the rule that
//!   decides on a [`Charge`]. A [`Permit`] is the charge of one KV request.
//! - `size` chooses the default budget, and `metrics` reports its use.
//! - `layer` applies the budget to every call of a port. `intake` charges a request message before
//!   it arrives, and `items` estimates its decoded size before it is decoded.
//! - `link` counts the answers that a connection has not sent yet. `socket` closes a connection
//!   whose caller does not read them.

mod account;
mod intake;
mod items;
mod layer;
mod link;
mod metrics;
mod permit;
mod size;
mod socket;

pub use account::{Account, Budget, Busy, Charge, Retries};
pub use intake::{Intake, Received};
pub use items::{Method, add_descriptors};
pub use layer::{HEAVY_BYTES, Prepaid};
pub(crate) use layer::{Unread, serve};
pub use link::{Blocked, Link, Meter, Paused};
pub use permit::{Load, Permit, Size};
pub use size::{MIB, check_mib, limit_bytes, process_memory};
pub(crate) use socket::guard;
