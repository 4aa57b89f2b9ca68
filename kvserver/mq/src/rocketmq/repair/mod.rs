//! Decides what a RocketMQ master gets from the stored copy. It has no socket, clock or storage, so a
//! simulation runs the same code as a gate (`follow`).
//!
//! 1. `log` recognises a message store by its messages. `survivors` finds the messages that a copy counts.
//! 2. `evidence` compares the copy's `records` with the master's, and asks the master about each difference.
//! 3. [`plan()`] turns that evidence into steps, with the rules of `configs` and `offsets`.
//!
//! `marks` has what is remembered about single records: confirmed changes, and doubts.

mod configs;
mod evidence;
mod log;
mod marks;
mod offsets;
mod plan;
mod records;
mod survivors;
mod verdict;
mod versions;

pub use evidence::{Age, Case, Evidence, Jar, Occasion, Store};
pub use log::{Identity, Log, Master, Message, Queue, Status};
pub use marks::{Doubt, Doubts, Mark, Marks};
pub use plan::{Step, plan};
pub use records::{
    BROADCAST_SUFFIX, Difference, Records, SetName, json, number, offset_value, text,
};
pub use survivors::Reference;
pub(crate) use survivors::Survivors;
pub use verdict::{Action, Reason};
