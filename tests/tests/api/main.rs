//! The API against real processes.

mod client;
mod key_groups;
mod watch;
