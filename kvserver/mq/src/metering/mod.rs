//! API metering, on two [commit logs](crate::log) under `/mq-metering/`.
//!
//! 1. `service` appends each report to the log `reports`, exactly once.
//! 2. On the elected server `closer` sums consecutive reports into a `window`, and appends that to the
//!    log `windows`, fenced by its term. A clock says when, never which reports count.
//! 3. On every server with a folder `files` follows that log, and writes a file for each window.
//!
//! An entry of `reports` is a `UsageWindow` with only counters, one of `windows` is a whole one. The
//! head of `windows` also has:
//!
//! | key | value |
//! |---|---|
//! | `closer#lock` | the name of the elected server |
//! | `last` | the last window, without its counters |
//! | `window-ms` | decimal digits; absent until it is configured |

mod closer;
mod files;
mod ledger;
mod service;
mod window;

pub use ledger::Ledger;
pub use service::Metering;
