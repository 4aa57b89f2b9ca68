//! The public gRPC services of a store (`client/proto/kv.proto` and `admin.proto`).
//!
//! 1. A message comes in by `Call` (`unary.rs`, `kv.rs`) or on a `Stream` (`stream.rs`). `call.rs` has its life cycle.
//! 2. `access.rs` checks the grants. `prepare.rs` checks limits, region and epoch, and says what to submit to the store.
//! 3. The outcome comes back through a completion; `read.rs` reads then, in a view of that moment.
//! 4. `refuse.rs` converts errors to those of the API, with hints from the directory.
//!
//! `answers.rs` has the sizes for the memory budget. `forward.rs` passes a request on to its leader.
//! `admin.rs` serves operators in the same way; `not_serving.rs` refuses all calls until the store
//! serves. `watch` streams changes and snapshots. `backup` takes one moment of all regions, for which
//! `pause.rs` holds writes. `admission` lets the writes of heavy senders take turns.
//!
//! All of it runs on network threads, except long reads and the decoding of large messages. A read
//! that needs the disk waits for the loader (`cold.rs`).

mod access;
mod actor;
mod admin;
#[doc(hidden)]
pub mod admission;
mod answers;
mod backup;
mod call;
mod check;
mod cold;
mod core;
mod forward;
mod frames;
mod kv;
mod measure;
mod not_serving;
mod pause;
mod prepare;
mod read;
mod refuse;
mod repeated;
mod request;
mod restore;
mod settle;
mod stream;
mod txn;
mod unary;
mod watch;

pub use admin::AdminService;
pub(crate) use admin::{record_to_pb, shape_to_pb};
pub use backup::{BackupControlService, BackupService};
pub use check::CheckService;
pub use flotilla_client::pb::admin_server::SERVICE_NAME as ADMIN_SERVICE;
pub use flotilla_client::pb::kv_server::SERVICE_NAME as KV_SERVICE;
pub use kv::KvService;
pub use not_serving::NotServingKv;
pub use restore::raise_restored;
pub use stream::ClientStreams;
pub use txn::expire_sessions;
pub use watch::WatchService;

use crate::config::MESSAGE_BYTES_MAX;
use crate::directory::Directory;
use flotilla_client::pb::admin_server::AdminServer;
use flotilla_client::pb::kv_server::KvServer;
use flotilla_client::pb::recovery_server::RecoveryServer;
use flotilla_raftstore::Store;
use flotilla_server::context::NodeContext;
use flotilla_store::kv::KvStateMachine;
use std::sync::Arc;

/// The routes of `service`.
#[must_use]
pub fn kv_service(service: KvService) -> KvServer<KvService> {
    KvServer::new(service)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

/// The operator's service over a running store.
#[must_use]
pub fn admin_service(
    node: &Arc<NodeContext>,
    store: Store,
    machine: Arc<KvStateMachine>,
    directory: Arc<Directory>,
) -> AdminServer<AdminService> {
    AdminServer::new(AdminService::new(node, store, machine, directory))
}

/// The service that resumes recovered regions.
#[must_use]
pub fn recovery_service(
    node: &Arc<NodeContext>,
    store: Store,
    machine: Arc<KvStateMachine>,
    directory: Arc<Directory>,
) -> RecoveryServer<AdminService> {
    RecoveryServer::new(AdminService::new(node, store, machine, directory))
}

#[cfg(test)]
#[path = "service_test.rs"]
mod tests;
