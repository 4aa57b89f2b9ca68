//! Metrics and automatic reactions of a store whose disk, state machine or network is blocked or
//! slow.

mod harness;
mod metrics;
mod parked;
mod slow_disk;
