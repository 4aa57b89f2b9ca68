//! Start and stop of a store: recovery, threads, and the order in which they end.

use super::applier::{Applier, ApplyQueue, worker_count};
use super::inbox::{InboxReceiver, inbox};
use super::metrics::{Gauges, Metrics};
use super::router::Router;
use super::snapshots::{ATTEMPT_INTERVAL, SnapshotQueues, SnapshotThread};
use super::store::Store;
use super::sync::{Unsynced, run_sync};
use super::task_queue::task_queue;
use super::threads::{Queues, Shell, run_alarms, run_destroyer, run_reader, run_shard, run_ticker};
use crate::apply::{Callbacks, StateMachine};
use crate::clock::Clock;
use crate::config::Config;
use crate::error::{Fatal, StartError};
use crate::log::LogStore;
use crate::log::writer::LogWriter;
use crate::message::{ShardMessage, SnapshotTask};
use crate::recovery::{RecoveredGroup, recover_groups};
use crate::shard::{Shard, ShardConfig};
use crate::snapshot::{RateLimiter, SnapshotRegistry, SnapshotStore, SnapshotWorker};
use crate::transport::Transport;
use crate::types::StoreId;
use crossbeam::channel::{Receiver, Sender, bounded, unbounded};
use flotilla_base::pause;
use flotilla_base::scope::{self, spawn_thread};
use parking_lot::Mutex;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

/// Niceness of the threads that make, install and destroy whole states.
const BACKGROUND_NICENESS: i32 = 5;

/// A running shard; completes when its store stops.
pub type ShardTask = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The parts of a store.
pub struct StoreBuilder {
    /// Settings.
    pub config: Config,
    /// This store's id.
    pub store: StoreId,
    /// Time.
    pub clock: Arc<dyn Clock>,
    /// Sends messages to other stores. Pass the started [`Store`] to it as [`crate::Inbound`].
    pub transport: Arc<dyn Transport>,
    /// The log of all groups.
    pub log: Arc<dyn LogStore>,
    /// Where snapshots are kept.
    pub snapshots: Arc<dyn SnapshotStore>,
    /// The state machine of all groups.
    pub state_machine: Arc<dyn StateMachine>,
    /// Called once by the thread that has a fatal error; it should end the process. The thread ends
    /// when it returns.
    pub on_fatal: Arc<dyn Fn(Fatal) + Send + Sync>,
    /// Seed of the randomized election timeouts: random in production.
    pub seed: u64,
}

/// A store whose groups are loaded, and whose threads have not started.
pub(super) struct Recovered {
    pub shards: Vec<Shard>,
    pub inboxes: Vec<InboxReceiver>,
    pub unsynced: Arc<Mutex<Unsynced>>,
    pub registry: SnapshotRegistry,
    pub shell: Shell,
}

impl StoreBuilder {
    /// Recovers every group from the log and the state machine and starts the threads, among them
    /// one for each shard. Blocks during the recovery.
    pub fn start(self) -> Result<Store, StartError> {
        self.start_with(&|shard| spawn_thread("shard", move || pause::block_on(shard)).map(drop))
    }

    /// As [`Self::start`], but `spawn` decides where the shards run: on threads of their own, or as
    /// tasks of an executor.
    ///
    /// A shard that shares its thread with the connections that it serves needs no hand-off between
    /// threads. It does small log writes ([`Config::inline_bytes_max`]) and applies
    /// ([`Config::inline_apply_bytes_max`]) itself, so it blocks that thread for about one sync.
    ///
    /// A shard paces its rounds only if its executor makes the pauses of [`flotilla_base::pause`].
    pub fn start_with(
        self,
        spawn: &dyn Fn(ShardTask) -> std::io::Result<()>,
    ) -> Result<Store, StartError> {
        let recovered = self.recover()?;
        let (router, unsynced) =
            (Arc::clone(&recovered.shell.router), Arc::clone(&recovered.unsynced));
        let threads = Arc::new(Mutex::new(Some(self.spawn(recovered, spawn)?)));
        let store = Store { router, unsynced, snapshots: self.snapshots, threads };
        let own = store.clone();
        scope::defer(move || own.shutdown());
        Ok(store)
    }

    pub(super) fn recover(&self) -> Result<Recovered, StartError> {
        self.config.validate().map_err(StartError::Config)?;
        // The recovered state counts as durable from here on, so it must be synced: after a kill
        // the page cache may hold data that the disk does not.
        self.state_machine.sync()?;
        let worker = self.snapshot_worker();
        let groups = recover_groups(&*self.log, &*self.state_machine, &worker)?;
        let config = Arc::new(self.config.clone());
        let (inboxes, ends): (Vec<_>, Vec<_>) = (0..config.shards).map(|_| inbox()).unzip();
        let log = Arc::clone(&self.log);
        let router = Arc::new(Router::new(Arc::clone(&config), inboxes, log, Metrics::new()));
        let shell = Shell {
            router: Arc::clone(&router),
            transport: Arc::clone(&self.transport),
            clock: Arc::clone(&self.clock),
            on_fatal: Arc::clone(&self.on_fatal),
        };
        let unsynced = unsynced(&groups);
        let registry = SnapshotRegistry::new(config.snapshot_disk_bytes_max);
        for manifest in groups.iter().flat_map(|group| &group.snapshots) {
            registry.found(manifest.id, manifest.content.bytes);
        }
        let mut shards = self.shards(&config, groups)?;
        for shard in &mut shards {
            shard.follow_health(&router.health.lock());
            shard.follow_held_groups(Arc::clone(&router.held));
            router.publish(shard.views());
            router.retract(&shard.tombstones());
        }
        Ok(Recovered { shards, inboxes: ends, unsynced, registry, shell })
    }

    pub(super) fn snapshot_worker(&self) -> SnapshotWorker {
        let (store, machine) = (Arc::clone(&self.snapshots), Arc::clone(&self.state_machine));
        SnapshotWorker::new(store, machine, self.config.snapshot_block_bytes)
    }

    /// The snapshot threads, and the queues to them.
    fn spawn_snapshots(
        &self,
        registry: SnapshotRegistry,
        shell: &Shell,
        stopped: &Receiver<()>,
        threads: &mut Threads,
    ) -> Result<SnapshotQueues, StartError> {
        let registry = Arc::new(registry);
        let mut pool = |name: &str, count: usize| -> Result<Sender<SnapshotTask>, StartError> {
            let (sender, queue) = unbounded();
            let rate = Arc::new(RateLimiter::new(self.config.snapshot_bytes_per_second));
            threads.snapshot_rates.push(Arc::clone(&rate));
            let own = SnapshotThread {
                worker: self.snapshot_worker(),
                registry: Arc::clone(&registry),
                rate,
                attempt_interval: ATTEMPT_INTERVAL,
                stopped: stopped.clone(),
                shell: shell.clone(),
            };
            for _ in 0..count {
                let (own, queue) = (own.clone(), queue.clone());
                let run = move || {
                    lower_thread_priority();
                    own.run(&queue);
                };
                threads.snapshots.push(spawn_thread(name, run)?);
            }
            Ok(sender)
        };
        let makes = pool("snapshot-save", self.config.snapshot_makes_max)?;
        let fetches = pool("snapshot-fetch", self.config.snapshot_receives_max)?;
        let loads = pool("snapshot-load", 1)?;
        Ok(SnapshotQueues { makes, fetches, loads, registry })
    }

    fn shards(
        &self,
        config: &Arc<Config>,
        groups: Vec<RecoveredGroup>,
    ) -> Result<Vec<Shard>, Fatal> {
        let mut parts: Vec<Vec<RecoveredGroup>> = vec![Vec::new(); config.shards];
        for group in groups {
            parts[(group.log.group.0 % config.shards as u64) as usize].push(group);
        }
        let build = |(shard, groups)| {
            let parts = ShardConfig {
                config: Arc::clone(config),
                shard,
                store: self.store,
                seed: self.seed,
                log: Arc::clone(&self.log),
            };
            let mut shard = Shard::new(parts, groups)?;
            shard.watch(Arc::clone(&self.state_machine));
            Ok(shard)
        };
        parts.into_iter().enumerate().map(build).collect()
    }

    fn spawn(
        &self,
        recovered: Recovered,
        spawn: &dyn Fn(ShardTask) -> std::io::Result<()>,
    ) -> Result<Threads, StartError> {
        let Recovered { shards, inboxes, ref unsynced, registry, ref shell } = recovered;
        let writer = LogWriter::new(Arc::clone(&self.log));
        let (log, log_end) = task_queue(writer, self.config.inline_bytes_max);
        let (destroys, destroy_queue) = unbounded();
        let (reshaped, reshapes) = bounded(1);
        let apply_workers = worker_count(&*self.state_machine, flotilla_base::cores::count());
        let applies = ApplyQueue::new(apply_workers, Arc::clone(&shell.router.held));
        let apply = Applier {
            queue: Arc::clone(&applies),
            machine: Arc::clone(&self.state_machine),
            callbacks: Arc::new(Callbacks::new(Arc::clone(&self.state_machine))),
            inline_bytes_max: self.config.inline_apply_bytes_max,
            unsynced: Arc::clone(unsynced),
            destroys,
            reshaped,
        };
        let (log_rounds, groups) = (log.waiting(), Arc::clone(&applies));
        Gauges::register(&shell.router, move || {
            [log_rounds.load(Ordering::Acquire), groups.busy_groups()]
        });
        let (fetch, fetch_queue) = unbounded();
        let (stop, stopped) = unbounded::<()>();
        let mut threads = Threads { stop, ..Threads::default() };

        let own = shell.clone();
        threads.workers.push(spawn_thread("log", move || log_end.run(&own))?);
        let applies_open = Arc::new(CloseOnDrop(Arc::clone(&applies)));
        for _ in 0..apply_workers {
            let (own, worker) = (shell.clone(), apply.clone());
            threads.workers.push(spawn_thread("apply", move || worker.run_worker(&own))?);
        }
        let (own, own_unsynced) = (shell.clone(), Arc::clone(unsynced));
        let state_machine = Arc::clone(&self.state_machine);
        let (stop_background, background_stopped) = unbounded();
        threads.stop_background = stop_background;
        let own_stopped = background_stopped.clone();
        let run = move || {
            lower_thread_priority();
            run_destroyer(&*state_machine, &destroy_queue, &own_stopped, &own_unsynced, &own);
        };
        threads.workers.push(spawn_thread("destroy", run)?);
        let (own, own_log) = (shell.clone(), Arc::clone(&self.log));
        let run = move || run_reader(&*own_log, &fetch_queue, &own);
        threads.workers.push(spawn_thread("reader", run)?);

        let snapshots = self.spawn_snapshots(registry, shell, &background_stopped, &mut threads)?;
        let ((alarms, alarm_queue), own) = (bounded(1), shell.clone());
        threads.workers.push(spawn_thread("alarm", move || run_alarms(&alarm_queue, &own))?);
        let queues = Queues { log, apply, fetch, snapshots, alarms };
        for (shard, inbox) in shards.into_iter().zip(inboxes) {
            let run = run_shard(shard, inbox, queues.clone(), shell.clone());
            let ((running, ended), applies_open) = (unbounded::<()>(), Arc::clone(&applies_open));
            spawn(Box::pin(async move {
                // Dropped at the end, or when the executor drops the task.
                let _running = (running, applies_open);
                run.await;
            }))?;
            threads.shards.push(ended);
        }
        drop(queues);

        let interval = Duration::from_millis(self.config.tick_interval_ms);
        let (own, own_stopped) = (shell.clone(), stopped.clone());
        let machine = Arc::clone(&self.state_machine);
        let run = move || run_ticker(&*machine, &applies, interval, &own_stopped, &own);
        threads.timers.push(spawn_thread("ticker", run)?);
        let interval = Duration::from_millis(self.config.sync_interval_ms);
        let (own, unsynced) = (shell.clone(), Arc::clone(unsynced));
        let state_machine = Arc::clone(&self.state_machine);
        let run = move || run_sync(&*state_machine, interval, &stopped, reshapes, &unsynced, &own);
        threads.sync.push(spawn_thread("sync", run)?);
        Ok(threads)
    }
}

/// The shards share it, so the apply workers end after the last shard.
struct CloseOnDrop(Arc<ApplyQueue>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close();
    }
}

fn unsynced(groups: &[RecoveredGroup]) -> Arc<Mutex<Unsynced>> {
    let applied = groups.iter().filter(|g| g.damage.is_none() && g.applied > 0);
    let applied = applied.map(|g| (g.log.group, (g.log.record.replica, g.applied)));
    Arc::new(Mutex::new(Unsynced::new(applied.collect())))
}

/// Lowers the priority of the calling thread, whose work is not urgent and needs much CPU: with few
/// cores all other threads would wait for it.
fn lower_thread_priority() {
    // On Linux, `None` means the calling thread.
    if let Err(error) = rustix::process::setpriority_process(None, BACKGROUND_NICENESS) {
        tracing::debug!(%error, "a thread that has time is as quick as any other");
    }
}

/// The threads of a store, in the order in which they end.
pub(crate) struct Threads {
    stop: Sender<()>,
    timers: Vec<JoinHandle<()>>,
    /// Each closes when its shard has ended.
    shards: Vec<Receiver<()>>,
    workers: Vec<JoinHandle<()>>,
    stop_background: Sender<()>,
    snapshots: Vec<JoinHandle<()>>,
    /// One for each queue of the snapshot threads.
    pub(crate) snapshot_rates: Vec<Arc<RateLimiter>>,
    sync: Vec<JoinHandle<()>>,
}

impl Default for Threads {
    fn default() -> Self {
        let (stop, _) = unbounded();
        Threads {
            stop,
            timers: Vec::new(),
            shards: Vec::new(),
            workers: Vec::new(),
            stop_background: unbounded().0,
            snapshots: Vec::new(),
            snapshot_rates: Vec::new(),
            sync: Vec::new(),
        }
    }
}

impl Threads {
    /// Shards answer their callers and end. That closes the queues of the workers, which finish the
    /// queued work and end. Background threads (snapshots, states to be destroyed) abandon their
    /// work. The sync thread, last, makes everything durable.
    pub(crate) fn stop(self, router: &Router) {
        router.broadcast(|| ShardMessage::Stop);
        for ended in self.shards {
            // Nothing is ever sent: `recv` fails when the shard has ended.
            let _ = ended.recv();
        }
        drop(self.stop_background);
        join(self.workers);
        join(self.snapshots);
        drop(self.stop);
        join(self.timers);
        join(self.sync);
    }
}

fn join(threads: Vec<JoinHandle<()>>) {
    for thread in threads {
        if thread.join().is_err() {
            tracing::error!("a thread of the store ended by a panic");
        }
    }
}
