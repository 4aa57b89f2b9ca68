//! What callers use. A client is made by `builder`; its calls are in `client`, many at a time in
//! `pipeline`, ranges in `scan`, and an operator's requests in [`admin`], `recover` and
//! [`scheduling`]. `txn` has transactions and the calls made of one, `many` those made of
//! several, and `session` the leases that records can hang on.

pub mod admin;
pub mod auth;
pub mod backup;
mod builder;
mod check;
mod clear;
mod client;
mod keep;
mod many;
mod members;
mod order_goal;
mod pipeline;
mod placement;
#[cfg(feature = "hosted")]
pub mod recover;
mod scan;
pub mod scheduling;
mod session;
mod txn;
pub mod watch;

pub(crate) use crate::limits::protected::{LOCK, WAITER};
pub use builder::ClientBuilder;
pub use clear::Deleted;
pub use client::{Client, Got, Written};
pub use keep::Keep;
pub use pipeline::{Done, Ended, Pipeline};
pub use scan::{Page, Record, Scanner};
pub use session::{Renewal, Session, SessionHandle, SessionInfo, SessionState};
pub use txn::Expected;
pub use txn::counter;
pub(crate) use txn::{in_task, named};
