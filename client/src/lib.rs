//! The Rust client of Flotilla, a key-value store of many Raft groups.
//!
//! ```no_run
//! # async fn example() -> Result<(), flotilla_client::Error> {
//! use flotilla_client::{Client, Error};
//!
//! let client = Client::connect(&["127.0.0.1:7100"]).await?;
//! let written = client.put("greeting", "hello").await?;
//! println!("region {} at revision {}", written.region, written.revision);
//! assert_eq!(client.get("greeting").await?.value.as_deref(), Some(&b"hello"[..]));
//! match client.put("greeting", "goodbye").await {
//!     Err(Error::Unknown { message }) => println!("read before writing again: {message}"),
//!     other => println!("certain: {other:?}"),
//! }
//! # Ok(()) }
//! ```
//!
//! | for | see |
//! |---|---|
//! | conditional writes, counters, sequences, many keys | [`Client`] |
//! | transactions in one region | [`Txn`] |
//! | records that end with their owner | [`Session`] |
//! | changes as they happen | [`watch`] |
//! | a copy of some keys in memory | [`Cache`] |
//! | outages, metrics and traces | [`ConnectionState`], [`ClientBuilder::observer`] |
//! | all records at one moment | [`backup`] |
//! | coordination | [`Lock`], [`Election`], [`Queue`], [`Barrier`] |
//! | topics, offsets, brokers, credentials of a message queue | [`mq`] |
//! | TLS, certificates and tokens | [`Credentials`] |
//! | programs without async | [`blocking`] |
//!
//! The default Cargo feature `tls` gives connections with TLS, and brings rustls's provider `ring`. If
//! your program has another provider, turn the default features off, and add `tls-without-ring`.
//!
//! # What a caller may rely on
//!
//! - Every call has **one deadline** (5 s unless [`ClientBuilder::timeout`] or
//!   [`Client::with_timeout`] say otherwise) that covers routing, all attempts and the answer.
//! - A call ends in one of three ways: **ok**; **not applied** ([`Error::NotApplied`],
//!   [`Error::Invalid`], [`Error::Unavailable`]); **unknown** ([`Error::Unknown`]). [`KvError`]
//!   adds the refusals of transactions, sessions and locks.
//! - No write is **applied twice**. A transaction whose answer is lost is sent again, and gets the
//!   first result. A plain put or delete is sent again only if its region says that it was not
//!   applied and never will be; below feature level 5 it ends as unknown. A write that a server refused, or that
//!   never left the process, is retried until the deadline. Reads are retried whatever happens.
//! - A client belongs to **one cluster**: the one that [`ClientBuilder::cluster`] names, or that it
//!   finds at its start. Addresses of two clusters are refused, and a server that has taken over an
//!   address of another cluster gets no operation.
//! - Reads are linearizable, unless [`Client::with_consistency`] says otherwise. A
//!   [scan](Client::scan) is so page by page, each page lying in one region; it is *not* one moment
//!   across pages.
//!
//! # How a call travels
//!
//! 1. `api`: [`Client`] checks limits and passes the operation on.
//! 2. `routing`: `retry` owns it until the deadline; `router` finds the region of the key, the store
//!    that leads it, and the connection to that store.
//! 3. `connection`: `stream` (one task, one connection and one gRPC stream for each store) takes
//!    everything that is queued; `batch` packs it into frames, one request for each region, and
//!    matches the responses.
//! 4. `retry` handles the outcome: it follows leader hints at once and otherwise backs off with
//!    jitter.
//!
//! A caller with thousands of operations in flight uses a [`Pipeline`], which works the same way
//! and returns many results at a time.
//!
//! All tasks run on the tokio runtime that [`ClientBuilder::connect`] was called on. Dropping the
//! last clone of a [`Client`], and all that was made from it, ends them.

#![deny(missing_docs)]

mod address;
mod api;
#[doc(hidden)]
pub mod background;
#[doc(hidden)]
pub mod bench;
pub mod blocking;
mod connection;
mod consistency;
mod error;
#[doc(hidden)]
pub mod hosted;
mod key_value;
mod kv_error;
pub mod limits;
pub mod mq;
mod observer;
mod once;
mod operation;
mod queue;
mod recipes;
mod routing;
pub mod security;
#[doc(hidden)]
pub mod simulation;
mod stamp;
mod txn;
mod warnings;

#[doc(hidden)]
pub use address::member_address;
pub use address::{Address, Addresses};
#[doc(hidden)]
pub use api::counter;
#[cfg(feature = "hosted")]
#[doc(hidden)]
pub use api::recover;
pub use api::{Client, ClientBuilder, Got, Written, admin, scheduling};
pub use api::{Deleted, Keep};
pub use api::{Done, Ended, Page, Pipeline, Record, Scanner};
pub use api::{Expected, Renewal, Session, SessionHandle, SessionInfo, SessionState};
pub use api::{auth, backup, watch};
#[doc(hidden)]
pub use connection::{
    CALL_PATH, Channel, STREAM_PATH, UnaryBody, tls_required_status, wrong_cluster_status,
};
#[doc(hidden)]
pub use connection::{
    CLUSTER_METADATA, INTERNAL_METADATA, RENEWALS_METADATA, USER_METADATA, denied_error,
    denied_status,
};
pub use connection::{ConnectionListener, ConnectionState, Rpc, dial};
pub use connection::{FORWARD_METADATA, refer_to_stores, settled_status, was_not_accepted};
pub use consistency::Consistency;
pub use error::{Error, Refusal, Result};
#[doc(hidden)]
pub use flotilla_proto::escape;
#[doc(inline)]
pub use flotilla_proto::{KeyRange, kv as pb};
pub use key_value::{Holder, KeyValue};
pub use kv_error::{KvError, KvResult};
pub use limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
pub use observer::CallReport;
pub use recipes::{Barrier, Cache, CacheListener, Election, Lock, LockGuard, Queue, Taken};
pub use security::Credentials;
pub use txn::{Condition, Op, OpResult, Txn, TxnResult};
#[doc(hidden)]
pub use warnings::warnings;
