//! The API against real processes.

mod client;
mod watch;
