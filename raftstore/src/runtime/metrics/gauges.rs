//! Gauges: queue lengths, bytes in memory, hibernating replicas. They are computed when metrics are
//! gathered, so they cost nothing in between; the shards are asked as for
//! [`crate::Store::describe`].

use crate::message::ShardMessage;
use crate::runtime::router::Router;
use crate::status::{QueueStatus, ShardGauges};
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{IntGauge, Registry};
use std::sync::{Arc, Weak, mpsc};
use std::time::Duration;

/// Shards that take longer to answer are left out.
const SHARD_TIMEOUT: Duration = Duration::from_secs(1);

/// All values at one moment.
struct Sample {
    shards: ShardGauges,
    queues: QueueStatus,
    /// Rounds that wait for the log thread, and groups that wait for an apply worker.
    queued: [u64; 2],
    held_groups: u64,
}

/// A gauge's name, its help, and how to compute it.
type GaugeDef = (&'static str, &'static str, fn(&Sample) -> u64);

const GAUGES: &[GaugeDef] = &[
    ("flotilla_raft_replicas", "Replicas that take part", |m| m.shards.replicas),
    ("flotilla_raft_failed_replicas", "Replicas damaged, or stopped by their state machine", |m| {
        m.shards.failed
    }),
    ("flotilla_raft_asleep_replicas", "Replicas that sleep", |m| m.shards.asleep),
    ("flotilla_raft_leased_groups", "Groups whose leader here has a lease", |m| m.shards.leased),
    ("flotilla_raft_changing_groups", "Groups led here whose members change", |m| {
        m.shards.changing
    }),
    ("flotilla_raft_transferring_groups", "Groups that are being handed over", |m| {
        m.shards.transferring
    }),
    ("flotilla_raft_paused_followers", "Followers to which leaders here send nothing more", |m| {
        m.shards.paused
    }),
    ("flotilla_raft_snapshots_under_way", "Snapshots made, received or installed now", |m| {
        m.shards.snapshots
    }),
    ("flotilla_raft_waiting_proposals", "Callers that wait for their command", |m| {
        m.shards.waiting_proposals
    }),
    ("flotilla_raft_waiting_reads", "Callers that wait for a read barrier", |m| {
        m.shards.waiting_reads
    }),
    ("flotilla_raft_proposal_bytes", "Bytes of commands admitted and not answered", |m| {
        m.queues.proposal_bytes as u64
    }),
    ("flotilla_raft_entry_cache_bytes", "Bytes of entries in memory", |m| m.shards.cache_bytes),
    ("flotilla_raft_apply_queue_bytes", "Bytes handed to apply and not applied", |m| {
        m.shards.apply_bytes
    }),
    ("flotilla_raft_apply_parked_groups", "Groups that wait for space in the apply queue", |m| {
        m.shards.parked
    }),
    ("flotilla_raft_inbox_messages", "Messages of other stores that wait for a shard", |m| {
        m.queues.inbox_messages as u64
    }),
    ("flotilla_raft_log_queue_rounds", "Rounds whose log writes wait or are written", |m| {
        m.queued[0]
    }),
    ("flotilla_raft_apply_queue_rounds", "Groups whose entries wait or are applied", |m| {
        m.queued[1]
    }),
    ("flotilla_raft_apply_held_groups", "Groups that lag behind a disk read or a long step", |m| {
        m.held_groups
    }),
    ("flotilla_raft_log_bytes", "Bytes of live log", |m| m.queues.log_bytes),
    ("flotilla_raft_log_disk_slow", "1 while the disk of the log is slow", |m| {
        u64::from(m.queues.disk_slow)
    }),
];

/// The collector of all gauges.
pub(crate) struct Gauges {
    router: Weak<Router>,
    queued: Box<dyn Fn() -> [usize; 2] + Send + Sync>,
    gauges: Vec<IntGauge>,
}

impl Gauges {
    /// Adds the gauges to the registry of the router's metrics. `queued` counts the rounds
    /// that wait for the log thread, and the groups that wait for an apply worker.
    pub(crate) fn register(
        router: &Arc<Router>,
        queued: impl Fn() -> [usize; 2] + Send + Sync + 'static,
    ) {
        let gauge = |(name, help, _): &GaugeDef| IntGauge::new(*name, *help).expect("a valid name");
        let gauges = GAUGES.iter().map(gauge).collect();
        let all = Gauges { router: Arc::downgrade(router), queued: Box::new(queued), gauges };
        let registry: &Registry = &router.metrics.registry;
        registry.register(Box::new(all)).expect("every metric has a name of its own");
    }

    fn read(&self, router: &Router) -> Sample {
        // The queues come first: a shard with a long inbox answers late.
        let queues = router.queues();
        let queued = (self.queued)().map(|count| count as u64);
        let (sender, receiver) = mpsc::channel();
        router.broadcast(|| ShardMessage::Measure(sender.clone()));
        drop(sender);
        let mut shards = ShardGauges::default();
        while let Ok(part) = receiver.recv_timeout(SHARD_TIMEOUT) {
            shards.add(&part);
        }
        Sample { shards, queues, queued, held_groups: router.held.count() as u64 }
    }
}

impl Collector for Gauges {
    fn desc(&self) -> Vec<&Desc> {
        self.gauges.iter().flat_map(IntGauge::desc).collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        if let Some(router) = self.router.upgrade() {
            let sample = self.read(&router);
            for ((_, _, value), gauge) in GAUGES.iter().zip(&self.gauges) {
                gauge.set(i64::try_from(value(&sample)).unwrap_or(i64::MAX));
            }
        }
        self.gauges.iter().flat_map(IntGauge::collect).collect()
    }
}
