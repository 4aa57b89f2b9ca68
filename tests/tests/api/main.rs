//! The API against real processes.

mod watch;
