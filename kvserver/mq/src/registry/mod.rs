//! Which brokers are alive, and which queues they serve.
//!
//! 1. `mirror` follows all keys into a `view`, from which `routes` are answered. Until it has
//!    reached a majority, the gate of a store answers from its own `replica`. `fingerprints` tells
//!    when a route has changed.
//! 2. A write (`service`) waits until the view is current, lets `set` decide what the brokers of one
//!    name become, and has `store` commit that if nobody else was first. A broker registers at all
//!    gates at once: the one with the `precedence` writes, and the others find nothing to change.
//!    `order` keeps a broker's old request from undoing a newer one.
//! 3. `sweep` removes the brokers whose sessions have expired, and the pages that no set names.
//!
//! The keys are one key group, `/mq-registry/`. Names in them are escaped.
//!
//! | key | value |
//! |---|---|
//! | `set/NAME` | protobuf `SetRecord`: the brokers, and the pages that are current |
//! | `page/NAME/HASH` | protobuf `PageRecord`: a run of its `topics`; never changed |
//! | `alive/NAME/ADDRESS` | milliseconds to live, in digits; ends with the broker's session |
//! | `order/NAME` | protobuf `OrderRecord`: the last recorded request of each broker; outlasts the set |
//! | `config/NAMESPACE/KEY` | text |
//! | `changes` | counts the writes of sets and configuration, so that one read confirms a view |
//! | `purges` | counts the deletions of pages that have left no newer set record |
//! | `drained-rooms` | see [`crate::drained`] |

mod fingerprints;
mod methods;
mod mirror;
#[doc(hidden)]
pub mod order;
mod precedence;
mod replica;
mod routes;
mod service;
pub mod set;
pub mod store;
mod sweep;
mod threads;
pub mod topics;
pub mod view;

pub(crate) use fingerprints::Fingerprints;
pub use mirror::AGE_MAX;
pub use routes::RoutesStatus;
pub use service::{Change, Registry};
pub(crate) use set::Set;
pub use threads::off_thread;
