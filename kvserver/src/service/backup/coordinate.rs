//! Makes the steps Arm, Pause and Capture at several stores, with the caller's rights. Runs on a
//! network thread.

use crate::service::core::Core;
use crate::service::forward::Hop;
use flotilla_client::pb::backup_client::BackupClient;
use flotilla_client::pb::{self, MomentRequest};
use flotilla_raftstore::StoreId;
use flotilla_raftstore::planted;
use flotilla_server::access::Caller;
use futures::future::try_join_all;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::Barrier;
use tokio::time::timeout;
use tonic::Status;

const TIMEOUT: Duration = Duration::from_secs(30);
/// A list of regions has two keys for each region.
const ANSWER_BYTES_MAX: usize = 256 << 20;

/// Returns the captured regions, or the first store that has failed and its reason.
pub(super) async fn capture(
    core: &Core,
    caller: &Caller,
    pb::CoordinateRequest { moment, stores }: pb::CoordinateRequest,
) -> Result<Vec<pb::BackupRegion>, (u64, String)> {
    let mut hops = BTreeMap::new();
    for store in stores {
        let hop = core.directory.address(StoreId(store)).and_then(|address| core.hop_to(&address));
        hops.insert(store, hop.ok_or((store, "the coordinator does not know it".to_owned()))?);
    }
    let (all_answered, mut calls) = (&Barrier::new(hops.len()), Vec::new());
    for (store, hop) in hops {
        calls.push(async move {
            match timeout(TIMEOUT, capture_at(&hop, caller, moment, all_answered)).await {
                Ok(answer) => answer.map_err(|status| (store, status.message().to_owned())),
                Err(_) => Err((store, format!("the steps have not ended in {TIMEOUT:?}"))),
            }
        });
    }
    Ok(try_join_all(calls).await?.into_iter().flatten().collect())
}

async fn capture_at(
    hop: &Hop,
    caller: &Caller,
    moment: u64,
    all_answered: &Barrier,
) -> Result<Vec<pb::BackupRegion>, Status> {
    let mut store =
        BackupClient::new(hop.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX);
    let request = || hop.request(caller, MomentRequest { moment });
    store.arm(request()).await?;
    all_answered.wait().await;
    store.pause(request()).await?;
    planted!(
        "backup_before_all_have_paused",
        return Ok(store.capture(request()).await?.into_inner().regions)
    );
    all_answered.wait().await;
    Ok(store.capture(request()).await?.into_inner().regions)
}
