//! The metadata services of message queues, on real processes.

mod harness;
mod servers;
