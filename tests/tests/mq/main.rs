//! The metadata services of message queues, on real processes.

mod auth;
mod auth_faults;
mod faults;
mod harness;
mod log;
mod log_set;
mod metering;
mod network;
mod servers;
