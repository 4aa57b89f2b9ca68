//! Metrics and automatic reactions of a store whose disk, state machine or network is blocked or
//! slow.

#[cfg(feature = "grpc")]
mod blocked_entries;
mod harness;
mod metrics;
mod parked;
mod reads;
mod slow_disk;
