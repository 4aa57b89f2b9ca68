//! Entry points for micro-benchmarks: the client's work on an operation without tasks and network.
//! Not part of the API.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::connection::{InflightRequests, RequestFlags};
use crate::operation::{Job, Operation, Outcome, ReplyTo};
use crate::pb;
use crate::routing::RegionCache;

/// Longer than any benchmark.
const PATIENCE: Duration = Duration::from_secs(3600);

/// A region cache and the request packing of one stream.
pub struct Packing {
    region_cache: RegionCache,
    inflight: InflightRequests,
    waiting: Vec<oneshot::Receiver<Outcome>>,
}

impl Packing {
    /// For `regions`, with at most `ops_max` operations in a frame.
    #[must_use]
    pub fn new(regions: &[pb::Region], ops_max: usize) -> Self {
        let region_cache = RegionCache::default().updated(regions, None).unwrap_or_default();
        Packing { region_cache, inflight: InflightRequests::new(ops_max), waiting: Vec::new() }
    }

    /// The region that holds `key`; 0 = none.
    #[must_use]
    pub fn route(&self, key: &[u8]) -> u64 {
        self.region_cache.find(key).map_or(0, |region| region.region)
    }

    /// Routes the puts and packs them into frames.
    ///
    /// # Panics
    /// When no region holds a key.
    pub fn pack(&mut self, puts: &[(Bytes, Bytes)]) -> Vec<pb::RequestFrame> {
        let mut queue = self.queue(puts);
        std::iter::from_fn(|| self.inflight.pack_decoded(&mut queue)).collect()
    }

    /// [`Self::pack`] and [`Self::answer`], without decoding the frames.
    pub fn pack_and_answer(&mut self, puts: &[(Bytes, Bytes)], chunk: &mut Vec<u8>) -> usize {
        let (mut queue, first) = (self.queue(puts), self.inflight.next_id());
        while !queue.is_empty() {
            self.inflight.pack(&mut queue, RequestFlags::default(), chunk);
        }
        self.answer_ids(first..self.inflight.next_id())
    }

    fn queue(&mut self, puts: &[(Bytes, Bytes)]) -> VecDeque<Job> {
        let expires = Instant::now() + PATIENCE;
        let mut queue: VecDeque<Job> = VecDeque::with_capacity(puts.len());
        for (key, value) in puts {
            let region = self.region_cache.find(key).expect("the regions cover the key");
            let (answer, outcome) = oneshot::channel();
            self.waiting.push(outcome);
            let operation = Operation::Put { key: key.clone(), value: value.clone() };
            let basis = Some(region.basis.clone());
            let (region, epoch, reply_to) = (region.region, region.epoch, ReplyTo::Call(answer));
            queue.push_back(Job {
                operation,
                region,
                epoch,
                basis,
                expires,
                deadline: expires,
                reply_to,
            });
        }
        queue
    }

    /// Answers every request of `frames` and returns how many puts succeeded.
    pub fn answer(&mut self, frames: &[pb::RequestFrame]) -> usize {
        self.answer_ids(frames.iter().flat_map(|frame| &frame.requests).map(|request| request.id))
    }

    fn answer_ids(&mut self, ids: impl Iterator<Item = u64>) -> usize {
        for id in ids {
            let revision = 1 << 20;
            self.inflight.answer(pb::Response {
                id,
                revision,
                fences: Some(0),
                ..Default::default()
            });
        }
        let done = |outcome: &mut oneshot::Receiver<Outcome>| {
            matches!(outcome.try_recv(), Ok(Outcome::Done(_)))
        };
        self.waiting.drain(..).filter_map(|mut waiting| done(&mut waiting).then_some(())).count()
    }
}
