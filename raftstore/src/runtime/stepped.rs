//! A whole [`Store`] on its caller's thread, for the simulator. It runs the loops of the real threads,
//! each until its queue is empty.

use super::applier::{Applier, ApplyQueue};
use super::snapshots::{SnapshotQueues, SnapshotThread};
use super::start::{Recovered, ShardTask, StoreBuilder};
use super::store::Store;
use super::sync::run_sync;
use super::task_queue::task_queue;
use super::threads::{Queues, Shell, run_destroyer, run_reader, run_shard, tick};
use crate::apply::Callbacks;
use crate::config::Config;
use crate::error::StartError;
use crate::log::LogStore;
use crate::log::writer::LogWriter;
use crate::message::{Applied, FetchTask, SnapshotTask};
use crate::snapshot::RateLimiter;
use crossbeam::channel::{Receiver, bounded, never, unbounded};
use std::sync::Arc;
use std::time::Duration;

/// The work of a store's threads, apart from its shards.
pub(crate) struct Workers {
    shell: Shell,
    apply: Applier,
    log: Arc<dyn LogStore>,
    snapshots: SnapshotThread,
    destroys: Receiver<(usize, Applied)>,
    fetches: Receiver<Vec<FetchTask>>,
    snapshot_tasks: Receiver<SnapshotTask>,
}

impl StoreBuilder {
    /// Starts no thread. The caller runs the shards, and calls the workers.
    pub(crate) fn start_stepped(self) -> Result<(Store, Vec<ShardTask>, Workers), StartError> {
        let Recovered { shards, inboxes, unsynced, registry, shell } = self.recover()?;
        let (log, _) = task_queue(LogWriter::new(Arc::clone(&self.log)), Config::ALWAYS_INLINE);
        let ((destroy, destroys), (fetch, fetches)) = (unbounded(), unbounded());
        let (snapshot, snapshot_tasks) = unbounded();
        let apply = Applier {
            queue: ApplyQueue::new(1, Arc::clone(&shell.router.held)),
            machine: Arc::clone(&self.state_machine),
            callbacks: Arc::new(Callbacks::new(Arc::clone(&self.state_machine))),
            inline_bytes_max: self.config.inline_apply_bytes_max,
            unsynced: Arc::clone(&unsynced),
            destroys: destroy,
            reshaped: bounded(1).0,
        };
        let registry = Arc::new(registry);
        let snapshots = SnapshotThread {
            worker: self.snapshot_worker(),
            registry: Arc::clone(&registry),
            rate: Arc::new(RateLimiter::new(u64::MAX)),
            attempt_interval: Duration::ZERO,
            stopped: never(),
            shell: shell.clone(),
        };
        let (makes, loads) = (snapshot.clone(), snapshot.clone());
        let snapshot_queues = SnapshotQueues { makes, fetches: snapshot, loads, registry };
        let alarms = bounded(1).0;
        let queues =
            Queues { log, apply: apply.clone(), fetch, snapshots: snapshot_queues, alarms };
        let run = |(shard, inbox)| -> ShardTask {
            Box::pin(run_shard(shard, inbox, queues.clone(), shell.clone()))
        };
        let tasks = shards.into_iter().zip(inboxes).map(run).collect();
        let router = Arc::clone(&shell.router);
        let store = Store { router, unsynced, snapshots: self.snapshots, threads: Arc::default() };
        let log = self.log;
        Ok((
            store,
            tasks,
            Workers { shell, apply, log, snapshots, destroys, fetches, snapshot_tasks },
        ))
    }
}

/// A closed queue with what `queue` has now.
fn drained<T>(queue: &Receiver<T>) -> Receiver<T> {
    let (sender, closed) = unbounded();
    queue.try_iter().for_each(|task| _ = sender.send(task));
    closed
}

impl Workers {
    /// Does the queued work.
    pub(crate) fn run(&self) {
        let Workers { shell, apply, .. } = self;
        apply.run_ready_turns(shell);
        shell.router.inboxes.iter().for_each(|inbox| inbox.check_alarm(shell.clock.now()));
        if !self.destroys.is_empty() {
            let destroys = drained(&self.destroys);
            run_destroyer(&*apply.machine, &destroys, &never(), &apply.unsynced, shell);
        }
        if !self.fetches.is_empty() {
            run_reader(&*self.log, &drained(&self.fetches), shell);
        }
        if !self.snapshot_tasks.is_empty() {
            self.snapshots.run(&drained(&self.snapshot_tasks));
        }
    }

    pub(crate) fn tick(&self) {
        tick(&*self.apply.machine, &self.apply.queue, &self.shell);
    }

    /// Makes the state machine durable, as the sync thread does at its end.
    pub(crate) fn sync(&self) {
        let Workers { shell, apply, .. } = self;
        let stop = drained(&never());
        run_sync(&*apply.machine, Duration::ZERO, &stop, never(), &apply.unsynced, shell);
    }
}
