//! The connection to one store.
//!
//! 1. [`dial`] opens it, with `hedge` where a name has several addresses, and `channel` makes it a
//!    gRPC channel. `secure_channel` replaces it when the credentials change. With TLS, route
//!    queries and probes share a `recent` one.
//! 2. `stream` sends the operations of all callers in frames, which `batch` packs; `unary` makes a
//!    call for each, on a connection of `calls`. Both use `encode`, `txn` for transactions and renewals,
//!    and `settle` for writes in doubt. `deposed` finds the writes that wait at a former leader.
//! 3. `health` tells the routing whether the store answers, `status` whether a failed call may have
//!    done something, and `denial` whether the caller lacks a right. If a `probe` reaches the store only
//!    through a relay, `detours` sends all calls that way, on `shared` connections. `detector` makes these
//!    decisions for one store, and `contact` knows whether any server answers. A `tunnel` gets more time.
//! 4. `watch` has the stream of changes, on a connection of its own. So has each call of `admin`.

mod admin;
mod batch;
mod calls;
mod channel;
mod contact;
mod denial;
mod deposed;
mod detector;
mod detours;
pub mod dial;
mod encode;
mod frames;
mod health;
mod hedge;
mod probe;
mod recent;
mod secure_channel;
mod settle;
mod shared;
mod status;
mod stream;
mod tunnel;
mod txn;
mod unary;
mod unary_body;
pub(crate) mod watch;

pub(crate) use batch::{InflightRequests, RequestFlags};
pub use calls::CALL_PATH;
pub(crate) use channel::describe;
pub use channel::{CLUSTER_METADATA, INTERNAL_METADATA, RENEWALS_METADATA, Rpc};
pub(crate) use channel::{ClientContext, MESSAGE_BYTES_MAX};
pub(crate) use contact::Contact;
pub use contact::{ConnectionListener, ConnectionState};
pub(crate) use denial::denial;
pub use denial::{USER_METADATA, denied_error, denied_status};
pub(crate) use detector::SUSPECT_AFTER_BREAK;
pub(crate) use detours::Detours;
pub use frames::STREAM_PATH;
pub(crate) use health::Health;
pub(crate) use hedge::Hedged;
pub use secure_channel::{Channel, FORWARD_METADATA};
pub use status::tls_required_status;
pub(crate) use status::{is_settled, is_tls_required, is_wrong_cluster, referred_stores};
pub use status::{refer_to_stores, settled_status, was_not_accepted, wrong_cluster_status};
pub(crate) use stream::StoreConnection;
pub(crate) use tunnel::BYTE_TIME;
pub(crate) use unary::UnaryCall;
pub use unary_body::UnaryBody;
