//! The two streams towards one store. Each has its own queue and its own connection.
//!
//! The *control lane* carries the messages that keep a leader in office or elect one. So they never
//! wait behind log entries, neither in a queue nor in a buffer of HTTP/2 or TCP. It is used from
//! feature level 5 on, because an older store accepts only one stream. The *data lane* carries all
//! other messages.

use super::peer::{Lane, Peer};
use super::{GrpcConfig, PeerStatus};
use crate::types::StoreId;
use std::sync::Arc;
use std::sync::atomic::Ordering;

#[derive(Debug)]
pub struct Lanes {
    pub data: Arc<Peer>,
    pub control: Arc<Peer>,
}

impl Lanes {
    pub fn new(store: StoreId, config: &GrpcConfig) -> Self {
        let [data, control] =
            [Lane::Data, Lane::Control].map(|lane| Arc::new(Peer::new(store, lane, config)));
        Lanes { data, control }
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
