//! The first step of a start: the directory gets an identity, or is checked for one that may run.

use super::NodeError;
use crate::config::Settings;
use crate::data_dir::{Identity, LockedDir, MemberDir};
use crate::members::join::{Newcomer, find_original};
use crate::members::peers::newcomer_greeting;
use crate::recover::{self, RecoveredState};
use flotilla_placement::pb::Greeting;
use flotilla_raftstore::ClusterId;
use flotilla_server::context::NodeContext;
use flotilla_server::health::Health;
use std::time::UNIX_EPOCH;

/// Gives an empty directory its identity: as a member of a cluster that runs, or as the first of one
/// that is new or rebuilt. Also returns what the stores know, if the map is to be rebuilt from that.
pub(super) async fn open_data_dir(
    node: &NodeContext,
    settings: &Settings,
    locked: LockedDir,
    newcomer: &Newcomer,
    health: &Health,
) -> Result<(MemberDir, Option<RecoveredState>), NodeError> {
    let known = match locked.found().copied() {
        Some(identity) => Some(identity),
        None => newcomer.find_cluster(health).await,
    };
    let recovered = match settings.recover_from.as_slice() {
        [] => None,
        _ if known.is_some_and(|identity| !identity.recovering) => {
            tracing::warn!("--recover-from is ignored: this data directory has a state");
            None
        }
        stores => Some(recover::collect_state(node, stores).await?),
    };
    let cluster = recovered.as_ref().map(|state| state.cluster);
    let identity = known.unwrap_or_else(|| {
        Identity::of_founder(
            cluster.unwrap_or_else(|| ClusterId(rand::random())),
            cluster.is_some(),
        )
    });
    if identity.removed {
        return Err(NodeError::Removed { member: identity.member });
    }
    let mismatch = |what: &str| {
        NodeError::Mismatch(format!("data directory {}: {what}", settings.dir.display()))
    };
    if identity.recovering && recovered.is_none() {
        return Err(mismatch(
            "it was begun with --recover-from, and has not learned yet what the stores know: give the flag again",
        ));
    }
    if let Some(other) = cluster.filter(|cluster| *cluster != identity.cluster) {
        return Err(mismatch(&format!(
            "it was begun with --recover-from stores of cluster {}, and these are of cluster {other}: name the same \
             ones, or choose a new --dir",
            identity.cluster
        )));
    }
    let files = locked.files().clone();
    let data_dir = MemberDir::open(locked, identity)?;
    // Only a founder begins without a lineage.
    let founds = identity.lineage.is_none() && !identity.recovering && !data_dir.log_dir().exists();
    // The store of a peer has already saved its mark.
    if founds || !settings.in_stores {
        node.users().save_first_mark(founds).map_err(files.failed("writing", "roles"))?;
    }
    if !settings.in_stores {
        crate::hold::log_effect(settings.hold_feature_level, data_dir.format_file().prepared());
    }
    if let Some(address) = find_original(node, &greeting(settings, &data_dir)).await {
        return Err(NodeError::Copy { member: identity.member, address });
    }
    Ok((data_dir, recovered))
}

/// The part of a member's greeting that never changes.
pub(super) fn greeting(settings: &Settings, data_dir: &MemberDir) -> Greeting {
    let Identity { cluster, member, .. } = data_dir.identity();
    let started_us = UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64;
    let (cluster, lineage) = (cluster.to_string(), data_dir.lineage());
    Greeting { cluster, member, lineage, started_us, ..newcomer_greeting(settings) }
}
