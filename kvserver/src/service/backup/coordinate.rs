//! Makes the steps Arm, Pause and Capture at several stores, with the caller's rights. Runs on a
//! network thread.

use crate::service::core::Core;
use flotilla_client::Channel;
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
use tonic::{Request, Status};

const TIMEOUT: Duration = Duration::from_secs(30);
/// A list of regions has two keys for each region.
const ANSWER_BYTES_MAX: usize = 256 << 20;

/// Returns the captured regions, or the first store that has failed and its reason.
pub(super) async fn capture(
    core: &Core,
    caller: &Caller,
    pb::CoordinateRequest { moment, stores }: pb::CoordinateRequest,
) -> Result<Vec<pb::BackupRegion>, (u64, String)> {
    let mut channels = BTreeMap::new();
    for store in stores {
        let address = core.directory.address(StoreId(store));
        let address = address.filter(|address| core.directory.has_store_at(address));
        let address = address.ok_or((store, "the coordinator does not know it".to_owned()))?;
        let channel = Channel::lazy(&address, core.node.credentials());
        channels.insert(store, channel.map_err(|why| (store, why))?);
    }
    let request = &|| core.request_for(caller, MomentRequest { moment });
    let (all_answered, mut calls) = (&Barrier::new(channels.len()), Vec::new());
    for (store, channel) in channels {
        calls.push(async move {
            match timeout(TIMEOUT, capture_at(channel, request, all_answered)).await {
                Ok(answer) => answer.map_err(|status| (store, status.message().to_owned())),
                Err(_) => Err((store, format!("the steps have not ended in {TIMEOUT:?}"))),
            }
        });
    }
    Ok(try_join_all(calls).await?.into_iter().flatten().collect())
}

async fn capture_at(
    channel: Channel,
    request: impl Fn() -> Request<MomentRequest>,
    all_answered: &Barrier,
) -> Result<Vec<pb::BackupRegion>, Status> {
    let mut store = BackupClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX);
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
