//! The two streams towards one store. Each has its own queue and its own connection.
//!
//! The *control lane* carries the messages that keep a leader in office or elect one. So they never
//! wait behind log entries, neither in a queue nor in a buffer of HTTP/2 or TCP. The *data lane* carries
//! all other messages.
//!
//! Acknowledgements and the heartbeats of reads are frequent, and cost less in the frames of the data
//! lane. But behind large entries they would delay the Raft groups that the other store leads. So they
//! change to the control lane while such entries flow.

use super::peer::{Lane, Peer};
use super::{GrpcConfig, PeerStatus};
use crate::health::leader::LINK_BYTES_PER_MS;
use crate::transport::Envelope;
use crate::types::StoreId;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// Beside a message of this size, the cost of another frame does not matter.
const LARGE_BYTES: usize = 32 << 10;
/// A large message may be on its way for the time of its bytes, within these bounds.
const LARGE_TIME_MIN: Duration = Duration::from_secs(3);
const LARGE_TIME_MAX: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub struct Lanes {
    pub data: Arc<Peer>,
    pub control: Arc<Peer>,
    /// When the last frame of the store's own control lane arrived here.
    pub heard_at: Mutex<Option<Instant>>,
    /// Until when large messages may be on their way, unless that is over.
    busy_until: Mutex<Option<Instant>>,
}

impl Lanes {
    pub fn new(store: StoreId, config: &GrpcConfig) -> Self {
        let [data, control] =
            [Lane::Data, Lane::Control].map(|lane| Arc::new(Peer::new(store, lane, config)));
        Lanes { data, control, heard_at: Mutex::default(), busy_until: Mutex::default() }
    }

    /// Removes the envelopes for the control lane from `envelopes`.
    pub fn take_control(&self, envelopes: &mut Vec<Envelope>) -> Vec<Envelope> {
        let large = envelopes.iter().map(Envelope::size).filter(|size| *size >= LARGE_BYTES).sum();
        let mut busy_until = self.busy_until.lock();
        if large > 0 || busy_until.is_some() {
            *busy_until = extend(*busy_until, large, Instant::now());
        }
        let is_busy = busy_until.is_some();
        drop(busy_until);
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

/// The time until which the narrowest link is busy, after it has taken `bytes` of large messages.
fn extend(busy_until: Option<Instant>, bytes: usize, now: Instant) -> Option<Instant> {
    let busy_until = busy_until.filter(|until| *until > now);
    if bytes == 0 {
        return busy_until;
    }
    let end = busy_until.unwrap_or(now) + Duration::from_millis(bytes as u64 / LINK_BYTES_PER_MS);
    Some(end.clamp(now + LARGE_TIME_MIN, now + LARGE_TIME_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn confirmations_avoid_the_data_lane_as_long_as_a_leader_waits_for_its_bytes() {
        let now = Instant::now();
        let seconds = |sizes: &[usize]| {
            let until = sizes.iter().fold(None, |until, bytes| extend(until, *bytes, now));
            until.map(|until| (until - now).as_secs())
        };
        let sizes = [&[0][..], &[40_000], &[1_000_000, 0], &[1_000_000; 2], &[1 << 30]];
        assert_eq!(sizes.map(seconds), [None, Some(3), Some(8), Some(16), Some(60)]);
        assert_eq!(extend(Some(now), 0, now + LARGE_TIME_MIN), None);
    }
}
