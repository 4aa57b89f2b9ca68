//! Data directories and running clusters below [`LEVEL_MIN`]. This version serves no such cluster.
//!
//! 1. A server whose directory is empty or below that level first asks the servers that it knows for
//!    their routes. Only an older program answers with a lower level. The server then exits, before it
//!    has touched its directory.
//! 2. Otherwise a store raises its own directory to [`LEVEL_MIN`]. It waits for nobody, so it also starts
//!    while other stores or placement are lost. Its transport rejects older programs from then on.
//! 3. Placement takes that level from the first such store (`service/levels.rs`). Until then it refuses
//!    clients and older stores, and its directory keeps its format.

use crate::client::channel;
use crate::config::Settings;
use crate::data_dir::Identity;
use crate::hold::LEVEL_MIN;
use flotilla_client::pb::RoutesRequest;
use flotilla_client::pb::kv_client::KvClient;
use flotilla_placement::state_machine;
use flotilla_raftstore::ClusterId;
use flotilla_raftstore::host::identity::peek;
use flotilla_server::context::NodeContext;
use futures::StreamExt;
use std::collections::BTreeSet;
use std::time::Duration;

/// For connecting and answering together. A server that is silent for so long counts as stopped.
const TIMEOUT: Duration = Duration::from_secs(1);
const ASKED_AT_ONCE: usize = 64;

/// What to do about a running cluster below [`LEVEL_MIN`].
pub(crate) const REMEDY: &str = "upgrade all servers to version 0.5 and remove hold_feature_level \
    first, or stop all servers and start them with this version";

/// The cluster runs older programs, and this server must not join it.
#[derive(Debug, thiserror::Error)]
#[error(
    "{server} serves a cluster below feature level {LEVEL_MIN}, which this version cannot join: \
     {REMEDY}"
)]
pub struct OldCluster {
    /// Who has answered.
    pub server: String,
}

/// The servers that a server asks before it starts. The default asks nobody.
#[derive(Debug, Default)]
pub struct Probe {
    /// `None` for an empty data directory, which would join any cluster.
    pub cluster: Option<ClusterId>,
    /// Of stores and placement members.
    pub addresses: BTreeSet<String>,
}

impl Probe {
    /// For the placement member with these settings. It only reads the directory. If that fails, the
    /// start reports the error.
    #[must_use]
    pub fn of_member(settings: &Settings) -> Probe {
        let Ok(identity) = peek::<Identity>(&settings.dir) else { return Probe::default() };
        if identity.is_some_and(|identity| identity.prepared() > LEVEL_MIN) {
            return Probe::default();
        }
        let map = state_machine::read_dump(&settings.dir).unwrap_or_default();
        if map.level >= LEVEL_MIN {
            return Probe::default();
        }
        let listed = settings.members.iter().chain(&settings.recover_from).map(ToString::to_string);
        let stores = map.stores.values().filter(|it| !it.lost).map(|it| it.address.clone());
        Probe {
            cluster: identity.map(|identity| identity.cluster),
            addresses: listed.chain(stores).chain(map.members.values().cloned()).collect(),
        }
    }

    /// Fails if one of the servers serves the cluster below [`LEVEL_MIN`]. Blocks. Call it
    /// before the ports are bound: servers that start together would wait for each other.
    pub fn run(&self, node: &NodeContext) -> Result<(), OldCluster> {
        if self.addresses.is_empty() {
            return Ok(());
        }
        // The start needs a runtime too, and reports this error.
        let Ok(runtime) = flotilla_server::runtime::build("probe", 1) else { return Ok(()) };
        let asked = futures::stream::iter(&self.addresses).map(|address| self.ask(node, address));
        let found = asked.buffer_unordered(ASKED_AT_ONCE).filter_map(std::future::ready);
        let found = runtime.block_on(std::pin::pin!(found).next());
        // The lookup of a name may still run.
        runtime.shutdown_background();
        found.map_or(Ok(()), Err)
    }

    /// Every release has this call. Those that name no level in the answer are below [`LEVEL_MIN`] too.
    async fn ask(&self, node: &NodeContext, address: &str) -> Option<OldCluster> {
        let mut client = KvClient::new(channel(address, node.credentials()).ok()?);
        let request = RoutesRequest { limit: 1, ..RoutesRequest::default() };
        let routes = tokio::time::timeout(TIMEOUT, client.routes(request)).await.ok()?.ok()?;
        let (cluster, level) = (&routes.get_ref().cluster, routes.get_ref().feature_level);
        let is_ours = self.cluster.is_none_or(|ours| ours.to_string() == *cluster);
        (is_ours && level < LEVEL_MIN).then(|| OldCluster { server: address.to_owned() })
    }
}
