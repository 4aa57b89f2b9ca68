//! Bugs that users have reported for the apply and the thread pools of other systems. All servers
//! have their default settings. Nothing is timed.

mod cores;
mod parked_follower;
mod parked_leader;
mod stage;
