//! The two streams towards one store. Each has its own queue and its own connection.
//!
//! The *control lane* carries the messages that keep a leader in office or elect one. So they never
//! wait behind log entries, neither in a queue nor in a buffer of HTTP/2 or TCP. It is used from
//! feature level 5 on, because an older store accepts only one stream. The *data lane* carries all
//! other messages.
//!
//! Acknowledgements and the heartbeats of reads are frequent, and cost less in the frames of the data
//! lane. But behind large entries they would delay the Raft groups that the other store leads. So they
//! change to the control lane while such entries flow.

use super::peer::{Lane, Peer};
use super::{GrpcConfig, PeerStatus};
use crate::transport::Envelope;
use crate::types::StoreId;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// Beside a message of this size, the cost of another frame does not matter.
const LARGE_BYTES: usize = 32 << 10;
/// For so long a large message may still be on its way.
const LARGE_TIME: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub struct Lanes {
    pub data: Arc<Peer>,
    pub control: Arc<Peer>,
    /// When the last large message was queued, unless that is long ago.
    large_at: Mutex<Option<Instant>>,
}

impl Lanes {
    pub fn new(store: StoreId, config: &GrpcConfig) -> Self {
        let [data, control] =
            [Lane::Data, Lane::Control].map(|lane| Arc::new(Peer::new(store, lane, config)));
        Lanes { data, control, large_at: Mutex::default() }
    }

    /// Removes the envelopes for the control lane from `envelopes`.
    pub fn take_control(&self, envelopes: &mut Vec<Envelope>) -> Vec<Envelope> {
        let mut large_at = self.large_at.lock();
        if envelopes.iter().any(|envelope| envelope.size() >= LARGE_BYTES) {
            *large_at = Some(Instant::now());
        }
        large_at.take_if(|at| at.elapsed() > LARGE_TIME);
        let is_busy = large_at.is_some();
        drop(large_at);
        envelopes
            .extract_if(.., |it| it.is_control() || (is_busy && it.is_confirmation()))
            .collect()
    }

    pub fn both(&self) -> impl Iterator<Item = &Arc<Peer>> {
        [&self.data, &self.control].into_iter()
    }

    /// Whether a lane has messages, but no connection.
    pub fn lack_connection(&self) -> bool {
        self.both().any(|lane| lane.lacks_connection())
    }

    pub fn status(&self) -> PeerStatus {
        let is_open = |lane: &Arc<Peer>| lane.connected.load(Ordering::Relaxed);
        PeerStatus {
            store: self.data.store,
            address: self.data.address(),
            connected: self.both().any(is_open) && !self.lack_connection(),
            queued_bytes: self.both().map(|lane| lane.queue.totals().0).sum(),
            dropped_envelopes: self.both().map(|lane| lane.queue.totals().1).sum(),
            frames_sent: self.both().map(|lane| lane.frames_sent.load(Ordering::Relaxed)).sum(),
        }
    }
}
