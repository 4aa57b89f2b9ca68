//! The parts of a store that all services use, and the checks of a call's metadata.

use super::cold::Pacer;
use super::measure::CallSeries;
use super::pause::WritePause;
use super::request::error;
use crate::directory::Directory;
use flotilla_client::pb::{self, error::Kind};
use flotilla_client::{CLUSTER_METADATA, wrong_cluster_status};
use flotilla_raftstore::Store;
use flotilla_server::budget::{Budget, Meter};
use flotilla_server::connections::ConnectionHandle;
use flotilla_server::context::NodeContext;
use flotilla_server::relay::{Stores, Ways};
use flotilla_store::kv::KvStateMachine;
use flotilla_store::kv::reader::Reader;
use std::sync::Arc;
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Status};

/// What all requests need.
pub struct Core {
    pub(super) node: Arc<NodeContext>,
    pub(super) series: CallSeries,
    pub(super) store: Store,
    pub(super) machine: Arc<KvStateMachine>,
    pub(super) directory: Arc<Directory>,
    pub(super) ways: Arc<Ways>,
    pub(super) pause: Arc<WritePause>,
    pub(super) pacer: Pacer,
    /// As requests name it.
    pub(super) cluster: String,
    pub(super) reader: Reader,
}

impl Core {
    pub(super) fn new(
        node: &Arc<NodeContext>,
        store: Store,
        machine: Arc<KvStateMachine>,
        directory: Arc<Directory>,
    ) -> Arc<Self> {
        let reader = Reader::new(machine.clone());
        let cluster = directory.cluster().to_string();
        let pause = Arc::new(WritePause::new(store.clone()));
        let node = Arc::clone(node);
        let (series, ways, pacer) = Default::default();
        Arc::new(Core {
            node,
            series,
            store,
            machine,
            directory,
            ways,
            pause,
            pacer,
            cluster,
            reader,
        })
    }

    pub(super) fn budget(&self) -> &Arc<Budget> {
        &self.machine.resources().budget
    }

    /// A call from inside the process also counts in this node's budget.
    pub(super) fn meter(&self, call: &Extensions) -> Meter {
        match call.get::<ConnectionHandle>() {
            Some(connection) => Meter::new(connection.link(), call.get()),
            None => Meter::local(self.budget()),
        }
    }

    /// A refusal by `limit`, which is counted under that name.
    pub(super) fn busy(&self, limit: &str, message: impl Into<String>) -> pb::Error {
        self.budget().count_busy(limit);
        error(Kind::Busy, message)
    }

    /// A request for another cluster is not served.
    pub(super) fn check_cluster(&self, metadata: &MetadataMap) -> Result<(), Status> {
        let Some(named) = metadata.get(CLUSTER_METADATA) else {
            return Ok(());
        };
        let own = &self.cluster;
        if named.as_bytes() == own.as_bytes() {
            return Ok(());
        }
        let named = String::from_utf8_lossy(named.as_bytes());
        let store = self.directory.store();
        Err(wrong_cluster_status(format!(
            "the request is for cluster {named}, store {store} belongs to cluster {own}"
        )))
    }

    /// What an older program would misread is not proposed while one may be in the cluster.
    pub(super) fn check_level(&self, needed: u32) -> Result<(), Box<pb::Error>> {
        let level = self.directory.features().level();
        if needed <= level {
            return Ok(());
        }
        let message = format!(
            "the operation needs feature level {needed}, the cluster has {level}: it rises when all \
             stores and placement run a program that knows the operation, and none of them has the \
             setting hold_feature_level"
        );
        Err(Box::new(error(Kind::Refused, message)))
    }
}

impl Stores for Directory {
    fn has(&self, address: &str) -> bool {
        self.has_store_at(address)
    }

    fn own(&self) -> Option<String> {
        self.address(self.store())
    }
}
