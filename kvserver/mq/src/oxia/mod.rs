//! The Oxia gate: Oxia's client protocol on the KV API (docs/reference/mq/oxia.md).
//!
//! A gate has no durable state and owns no shard, so any gate serves any call.
//!
//! | layer | modules |
//! |---|---|
//! | stored formats | `layout`, `record`, `namespace`, `seal` |
//! | decisions, which the simulator runs through [`kv::Kv`] | `operation`, `round`, `commit`, `contention`, `cache`, `queue`, `read`, `session`, `change_log`, `parts`, `lease` |
//! | tasks of a gate | `shards`, `waves`, `renewals`, `feed`, `upkeep`, `readiness`, `fence` |
//! | Oxia's gRPC | `port`, `calls`, `replies`, `sequence`, `failure`, `client_state`, `index_keys` |
//! | the state and the generation of a namespace | `state`, `generation`, `guard` |
//! | Pulsar's counters | `ledger_ids` |
//! | Flotilla's management calls | `manage`, `creation`, `edit`, `inspect`, `transfer` |

pub mod cache;
mod calls;
pub mod change_log;
mod client_state;
pub mod commit;
mod contention;
mod creation;
mod edit;
pub mod failure;
mod feed;
mod fence;
mod generation;
mod guard;
mod index_keys;
mod inspect;
pub mod kv;
pub mod layout;
pub mod lease;
mod ledger_ids;
mod manage;
mod metrics;
mod namespace;
pub mod operation;
pub mod parts;
pub mod pb;
mod port;
pub mod queue;
pub mod read;
mod readiness;
pub mod record;
mod renewals;
mod replies;
pub mod round;
mod seal;
mod sequence;
pub mod session;
mod shards;
mod state;
mod transfer;
mod upkeep;
mod waves;

pub(crate) use port::start;
