//! Transfer of snapshots between stores: each on its own connection, so that no message waits for
//! one.
//!
//! 1. A snapshot thread of the receiving store requests blocks ([`fetch`]). A task of the runtime
//!    calls the other store and passes on block by block, with at most two in advance.
//! 2. The other store ([`serve`]) checks the handshake, limits the number of concurrent snapshots,
//!    and reads the blocks at a rate that all of them share.
//!
//! Every block has its number and a checksum. After a broken stream the next request begins at the
//! first missing block.

use super::pb::{self, peer_client::PeerClient};
use super::{TransportInner, peer};
use crate::snapshot::SnapshotId;
use crate::transport::{Blocks, Inbound};
use crate::types::{Nanos, StoreId};
use bytes::Bytes;
use flotilla_base::scope::{watched, watched_call};
use futures::Stream;
use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// Blocks that are buffered for the receiver.
const BUFFERED_BLOCKS: usize = 2;
/// The receiver gets `WouldBlock` after this time without a block, so that it can check whether to
/// stop.
const RECV_TIMEOUT: Duration = Duration::from_millis(100);

/// The response of a fetch.
pub type BlockStream = Pin<Box<dyn Stream<Item = Result<pb::Block, Status>> + Send>>;

/// The blocks to fetch.
pub struct SnapshotFetch {
    pub from: StoreId,
    pub id: SnapshotId,
    pub first: u64,
}

fn checksum(number: u64, data: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&number.to_le_bytes()), data)
}

/// Fetches blocks and returns them to the calling thread as they arrive.
pub fn fetch(
    shared: Arc<TransportInner>,
    runtime: &tokio::runtime::Handle,
    address: String,
    target: SnapshotFetch,
) -> Blocks {
    let (sender, mut receiver) = mpsc::channel(BUFFERED_BLOCKS);
    let waiter = runtime.clone();
    runtime.spawn(watched(async move {
        let mut closed = shared.closed();
        let ended = tokio::select! {
            ended = receive(&shared, &address, &target, &sender) => ended,
            _ = closed.wait_for(|closed| *closed) => Ok(()),
        };
        if let Err(error) = ended {
            // The receiver may be gone.
            let _ = sender.send(Err(error)).await;
        }
    }));
    Box::new(std::iter::from_fn(move || {
        let next = waiter.block_on(async { timeout(RECV_TIMEOUT, receiver.recv()).await });
        next.unwrap_or_else(|_| Some(Err(io::Error::from(ErrorKind::WouldBlock))))
    }))
}

async fn receive(
    shared: &TransportInner,
    address: &str,
    target: &SnapshotFetch,
    sender: &mpsc::Sender<io::Result<Bytes>>,
) -> io::Result<()> {
    let block_timeout = Duration::from_millis(shared.config.snapshot_timeout_ms);
    let late = |_| io::Error::new(ErrorKind::TimedOut, "no block in time");
    let failed = |status: Status| io::Error::other(status.message().to_owned());
    let request = pb::FetchRequest {
        hello: Some(peer::hello(shared, target.from)),
        snapshot: target.id.0,
        first: target.first,
    };
    let begin = async {
        let endpoint = peer::endpoint(&shared.config, address).map_err(io::Error::other)?;
        let channel = shared.connector().connect(endpoint).await.map_err(io::Error::other)?;
        PeerClient::new(channel).fetch(request).await.map_err(failed)
    };
    let mut blocks = timeout(block_timeout, begin).await.map_err(late)??.into_inner();
    for number in target.first.. {
        let next = timeout(block_timeout, blocks.message()).await.map_err(late)?;
        let Some(block) = next.map_err(failed)? else { break };
        if block.number != number || block.crc != checksum(number, &block.data) {
            return Err(io::Error::new(
                ErrorKind::InvalidData,
                format!("block {number} is damaged"),
            ));
        }
        if sender.send(Ok(block.data)).await.is_err() {
            break;
        }
    }
    Ok(())
}

/// Sends the requested blocks.
pub fn serve(
    shared: &Arc<TransportInner>,
    request: &pb::FetchRequest,
) -> Result<BlockStream, Status> {
    let Some(inbound) = shared.inbound.read().clone() else {
        return Err(Status::unavailable(format!("store {} is not serving", shared.store)));
    };
    let Ok(permit) = Arc::clone(&shared.send_permits).try_acquire_owned() else {
        return Err(Status::resource_exhausted("as many snapshots are sent as may be: try again"));
    };
    let (id, first) = (SnapshotId(request.snapshot), request.first);
    let (sender, receiver) = mpsc::channel(BUFFERED_BLOCKS);
    let shared = Arc::clone(shared);
    tokio::spawn(watched(async move {
        let _permit = permit;
        for number in first.. {
            let block = read(&inbound, id, number).await;
            let ended = matches!(&block, Err(error) if error.kind() == ErrorKind::NotFound);
            if ended && number > first {
                break;
            }
            let bytes = block.as_ref().map_or(0, Bytes::len);
            let block = block
                .map(|data| pb::Block { number, crc: checksum(number, &data), data })
                .map_err(|error| match error.kind() {
                    ErrorKind::NotFound => Status::not_found(format!("snapshot {id}: {error}")),
                    _ => Status::data_loss(format!("snapshot {id}: {error}")),
                });
            let failed = block.is_err();
            let now = Nanos(shared.started_at.elapsed().as_nanos() as u64);
            sleep(shared.snapshot_rate.take(now, bytes)).await;
            if sender.send(block).await.is_err() || failed {
                break;
            }
        }
    }));
    Ok(Box::pin(ReceiverStream::new(receiver)))
}

async fn read(inbound: &Arc<dyn Inbound>, id: SnapshotId, number: u64) -> io::Result<Bytes> {
    let inbound = Arc::clone(inbound);
    let read = spawn_blocking(watched_call(move || inbound.snapshot_block(id, number)));
    read.await.unwrap_or_else(|error| Err(io::Error::other(error)))
}
