//! Everything with threads and queues: it runs the shards, and carries out what their rounds hand
//! out.
//!
//! 1. A [`Store`] (`store.rs`) is what a program holds. Its requests, and what the network
//!    delivers, go through the router (`router.rs`) into the inbox (`inbox.rs`) of the group's
//!    shard.
//! 2. The loop of the shard (`threads.rs`) takes the whole inbox, runs a round, and passes on its
//!    effects: messages to the transport, everything else to the queues of the other threads.
//! 3. Log writer, reader and the thread that destroys states (`threads.rs`, `task_queue.rs`), the apply
//!    workers (`applier.rs`), the sync thread (`sync.rs`) and the snapshot threads (`snapshots.rs`)
//!    answer into the inbox.
//!
//! `inline_syncs.rs` decides whether a shard may sync the log itself, `idle_time.rs` whether it has
//! idle time, and `pace.rs` whether it pauses between rounds. `start.rs` starts all of them, and ends them in their order.

mod applier;
#[cfg(feature = "mutants")]
pub(crate) mod detached;
mod idle_time;
mod inbox;
mod inline_syncs;
mod metrics;
mod pace;
mod router;
mod snapshots;
mod start;
#[cfg(all(feature = "mutants", feature = "member-without-ring"))]
mod stepped;
mod store;
mod sync;
mod task_queue;
mod threads;

pub use start::{ShardTask, StoreBuilder};
pub use store::Store;
