//! The deterministic simulator: the product's own core on simulated disks, network and time.
//!
//! 1. `swarm.rs` draws a plan from the seed: cluster, limits, faults and their rates.
//! 2. `world.rs` holds the one event heap; `node.rs` a store with its disks and its process.
//! 3. `effects.rs` runs one unit of work (a shard's round, a log write) and carries out its effects, as
//!    the product's threads do; `applies.rs`, `sync.rs` and `destroy.rs` stand for the threads that
//!    apply, sync and destroy states.
//! 4. `net.rs`, `disk.rs`, `engine.rs` and `clock.rs` simulate what the product gets from the
//!    machine; `table.rs` puts the product's table over the simulated engine; `watched.rs` records
//!    what the real KV state machine is given. `snapshots.rs` is the disk of snapshots and their
//!    transfer from store to store.
//! 5. `faults.rs` injects faults, `storage.rs` fills and wipes disks, `room.rs` nearly fills them,
//!    `damage.rs` corrupts single states, `older.rs` restores old copies of store folders, and
//!    `lost.rs` loses quorums for good and recovers the groups; `changes.rs` changes the
//!    membership; `clients.rs` and `requests.rs` are the workload. `scenarios/` are fault scripts
//!    that have a name. `planted.rs` plants bugs in what goes into a shard or comes out of it.
//! 6. `reshape.rs` splits and merges regions, and `routes.rs` has the clients follow them;
//!    `placement/` puts the cluster under the product's schedulers and their Raft group. `api/` adds
//!    clients with transactions, sessions and watches. `real/` adds the client library and the gRPC
//!    services. `mq/` is a simulation of its own: the services of message queues over an ideal log.
//! 7. `run.rs` takes one seed from start to verdict; `sweep.rs` runs many, `counts.rs` sums up what
//!    happened, `ledger.rs` keeps the sums of many runs.
//!
//! A log write and an engine sync each have two events: submitted, and done. A
//! crash between them may or may not keep their effect.

mod api;
mod applies;
mod calm;
mod changes;
pub mod clients;
pub mod clock;
pub mod codec;
pub mod counts;
mod damage;
mod destroy;
pub mod disk;
mod effects;
pub mod engine;
mod faults;
pub mod invariants;
pub mod ledger;
mod lost;
pub mod mq;
pub mod net;
pub mod node;
pub mod older;
pub mod placement;
mod planted;
#[cfg(feature = "mutants")]
mod real;
mod refusals;
mod requests;
mod reshape;
mod room;
mod routes;
pub mod run;
pub mod scenarios;
pub mod snapshots;
mod stale_replicas;
mod starts;
mod storage;
pub mod swarm;
pub mod sweep;
pub mod sync;
pub mod table;
pub mod trace;
pub mod watched;
pub mod world;
