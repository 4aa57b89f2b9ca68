//! Several placement members as real processes: leaders that are lost, members that change.

mod changes;
mod copies;
mod failover;
mod greetings;
mod harness;
