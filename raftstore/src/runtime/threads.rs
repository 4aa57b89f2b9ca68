//! The loops of a store's threads, each around a `round` or a `run_once`. Only these, `sync.rs`
//! and `snapshots.rs` block.

use super::inbox::InboxReceiver;
use super::router::Router;
use super::snapshots::SnapshotQueues;
use super::sync::{Unsynced, replay_time};
use super::task_queue::{TaskRunner, TaskSender};
use crate::apply::StateMachine;
use crate::apply::worker::{ApplyDone, ApplyWorker, Begun};
use crate::clock::Clock;
use crate::commands;
use crate::completion::{Answer, Reply};
use crate::effects::Round;
use crate::error::Fatal;
use crate::log::writer::LogWriter;
use crate::log::{LogStore, reader};
use crate::message::{Applied, ApplyTask, FetchTask, LogTask, ShardMessage};
use crate::reshape::Reshape;
use crate::shard::Shard;
use crate::transport::Transport;
use crate::types::Nanos;
use crossbeam::channel::{Receiver, Sender, TryRecvError};
use parking_lot::Mutex;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

/// The number of tasks that a message passes on its way from the transport's queue to the socket,
/// each woken by the one before: the stream, the request's body, the connection.
const SEND_STEPS: usize = 3;

/// With more commands in a log write there are many callers, who would all wait for a shard that
/// syncs.
const INLINE_COMMANDS_MAX: usize = 2;

/// The I/O around the shards: what every thread of a store uses.
#[derive(Clone)]
pub(crate) struct Shell {
    pub(crate) router: Arc<Router>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) on_fatal: Arc<dyn Fn(Fatal) + Send + Sync>,
}

/// The queues from a shard to the workers.
#[derive(Clone)]
pub(crate) struct Queues {
    pub(crate) log: TaskSender<LogWriter>,
    pub(crate) apply: TaskSender<Applier>,
    pub(crate) fetch: Sender<Vec<FetchTask>>,
    pub(crate) snapshots: SnapshotQueues,
}

/// A shard's loop: takes the waiting messages, runs a round, and carries out its effects. Ends when
/// the store stops. Runs on its own thread, or as a task among those of the network.
pub(crate) async fn run_shard(
    mut shard: Shard,
    mut inbox: InboxReceiver,
    queues: Queues,
    shell: Shell,
) {
    while !shard.stopped() {
        let messages = inbox.take().await;
        inbox.take_refusals().into_iter().for_each(|store| shard.connection_refused(store));
        shard.raise_feature_level(shell.transport.feature_level());
        let metrics = &shell.router.metrics;
        metrics.rounds.inc();
        metrics.inbox_messages.inc_by(messages.len() as u64);
        let done = match shard.round(messages, shell.clock.moment()) {
            Ok(round) => carry_out(round, &queues, &shell).await,
            Err(fatal) => Err(fatal),
        };
        if let Err(fatal) = done {
            return (shell.on_fatal)(fatal);
        }
        // On a shared thread, network tasks run between two rounds, so the next round has more
        // messages to handle.
        yield_now().await;
    }
}

/// Applies come before the round's own log writes, because callers wait for them.
async fn carry_out(round: Round, queues: &Queues, shell: &Shell) -> Result<(), Fatal> {
    shell.router.publish(round.views);
    shell.router.retract(&round.gone);
    shell.router.metrics.count_reads(&round.reads);
    shell.router.metrics.observe_round(&round.seen, shell.router.disk_is_slow());
    let sends = !round.sends.is_empty();
    for (store, envelopes) in round.sends {
        shell.router.metrics.envelopes_sent.inc_by(envelopes.len() as u64);
        shell.transport.send(store, envelopes);
    }
    if sends && !round.log.is_empty() {
        // The write below may block this thread, so the network tasks send the messages first.
        for _ in 0..SEND_STEPS {
            yield_now().await;
        }
    }
    queues.apply.submit(round.apply, shell)?;
    queues.log.submit(round.log, shell)?;
    if !round.fetch.is_empty() {
        // The reader thread ends after the shards, so its queue is open.
        let _ = queues.fetch.send(round.fetch);
    }
    queues.snapshots.schedule(round.snapshots);
    Ok(())
}

/// Lets every other ready task of this thread run once.
async fn yield_now() {
    let mut yielded = false;
    poll_fn(|context| {
        if std::mem::replace(&mut yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

impl TaskRunner for LogWriter {
    type Task = LogTask;

    fn bytes(task: &LogTask) -> usize {
        task.write.append.iter().map(|e| e.data.len()).sum()
    }

    fn shows_load(tasks: &[LogTask]) -> bool {
        let entries = tasks.iter().flat_map(|task| &task.write.append);
        entries.map(|entry| commands::count(&entry.data)).sum::<usize>() > INLINE_COMMANDS_MAX
    }

    /// A normal sync may block the shard, but not a slow one: the shard must be able to transfer
    /// leadership away from the slow disk.
    fn may_wait(&self, shell: &Shell) -> bool {
        shell.router.log_may_wait()
    }

    fn run_tasks(&mut self, tasks: Vec<LogTask>, shell: &Shell) -> Result<(), Fatal> {
        let metrics = &shell.router.metrics;
        metrics.log_write_tasks.observe(tasks.len() as f64);
        let bytes: usize = tasks.iter().map(Self::bytes).sum();
        let start = shell.clock.now();
        shell.router.disk.lock().begin(start);
        let done = self.run_once(tasks)?;
        let end = shell.clock.now();
        shell.router.disk.lock().end(end, done.synced);
        if done.synced {
            metrics.log_write_seconds.observe(seconds(Nanos(end.0 - start.0)));
            metrics.log_bytes.inc_by(bytes as u64);
        }
        for (shard, persisted) in done.persisted {
            shell.router.inboxes[shard].push(ShardMessage::Persisted(persisted));
        }
        for (store, envelopes) in done.held {
            metrics.envelopes_sent.inc_by(envelopes.len() as u64);
            shell.transport.send(store, envelopes);
        }
        for reply in done.created {
            reply.send(Ok(Answer::Accepted));
        }
        Ok(())
    }
}

/// The apply worker, with what it reports to the sync thread.
pub(crate) struct Applier {
    pub(crate) worker: ApplyWorker,
    pub(crate) unsynced: Arc<Mutex<Unsynced>>,
    /// To the thread that destroys states; each with its shard.
    pub(crate) destroys: Sender<(usize, Applied)>,
    /// Wakes the sync thread.
    pub(crate) reshaped: Sender<()>,
    /// An apply that a shard has begun, and that needs the disk or much time.
    pub(crate) suspended: Option<RunningApply>,
}

/// An apply from its start to its replies.
pub(crate) struct RunningApply {
    begun: Begun,
    start: Nanos,
    replay: Duration,
    proposed: Vec<Nanos>,
    shapes: Option<u64>,
}

impl TaskRunner for Applier {
    type Task = ApplyTask;

    fn bytes(task: &ApplyTask) -> usize {
        task.bytes
    }

    fn may_wait(&self, _shell: &Shell) -> bool {
        self.suspended.is_some() || self.worker.may_wait()
    }

    fn run_tasks(&mut self, tasks: Vec<ApplyTask>, shell: &Shell) -> Result<(), Fatal> {
        if let Some(mut running) = self.suspended.take() {
            self.worker.apply(&mut running.begun)?;
            self.finish(running, shell)?;
        }
        if tasks.is_empty() {
            return Ok(());
        }
        let mut running = self.begin(tasks, shell);
        self.worker.apply(&mut running.begun)?;
        self.finish(running, shell)
    }

    fn try_tasks(&mut self, tasks: Vec<ApplyTask>, shell: &Shell) -> Result<bool, Fatal> {
        let mut running = self.begin(tasks, shell);
        if self.worker.try_apply(&mut running.begun)? {
            return self.finish(running, shell).map(|()| true);
        }
        self.suspended = Some(running);
        Ok(false)
    }
}

impl Applier {
    fn begin(&self, tasks: Vec<ApplyTask>, shell: &Shell) -> RunningApply {
        let metrics = &shell.router.metrics;
        metrics.apply_tasks.observe(tasks.len() as f64);
        let start = shell.clock.now();
        let replay = tasks.iter().map(replay_time).sum();
        let proposed: Vec<Nanos> = tasks.iter().filter_map(|task| task.proposed).collect();
        let shapes = self.worker.reshape().map(Reshape::changes);
        RunningApply { begun: self.worker.begin(tasks), start, replay, proposed, shapes }
    }

    fn finish(&mut self, running: RunningApply, shell: &Shell) -> Result<(), Fatal> {
        let RunningApply { begun, start, replay, proposed, shapes } = running;
        let metrics = &shell.router.metrics;
        let ApplyDone { replies, applied, destroys } = self.worker.finish(begun)?;
        let end = shell.clock.now();
        metrics.apply_seconds.observe(seconds(Nanos(end.0 - start.0)));
        for at in proposed {
            metrics.answer_seconds.observe(seconds(Nanos(end.0.saturating_sub(at.0))));
        }
        {
            // Before the replies: a caller that has its answer may read the entry from the log.
            let mut unsynced = self.unsynced.lock();
            unsynced.replay += replay;
            applied.iter().for_each(|(_, applied)| unsynced.note(applied));
        }
        Reply::send_all(replies);
        for (shard, applied) in applied {
            shell.router.inboxes[shard].push(ShardMessage::Applied(applied));
        }
        if self.worker.reshape().map(Reshape::changes) != shapes {
            // Any shard may own a child, and looks for news in its next round.
            shell.router.broadcast(|| ShardMessage::Applied(Vec::new()));
            // If the queue is full, the sync thread is about to wake.
            let _ = self.reshaped.try_send(());
        }
        for destroy in destroys {
            // That thread ends when this queue closes, or with the process.
            let _ = self.destroys.send(destroy);
        }
        Ok(())
    }
}

/// The loop of the thread that destroys states. A large state takes seconds, and other groups'
/// applies must not wait for it. Ends when the queue closes, or with a fatal error.
pub(crate) fn run_destroyer(
    state_machine: &dyn StateMachine,
    queue: &Receiver<(usize, Applied)>,
    stopped: &Receiver<()>,
    unsynced: &Mutex<Unsynced>,
    shell: &Shell,
) {
    while let Ok((shard, note)) = queue.recv() {
        // A stop does not wait until gigabytes are deleted: the next start finds the tombstones.
        if stopped.try_recv() == Err(TryRecvError::Disconnected) {
            return;
        }
        if let Err(fatal) = state_machine.destroy(note.group) {
            return (shell.on_fatal)(fatal);
        }
        let applied = vec![note];
        unsynced.lock().note(&applied);
        shell.router.inboxes[shard].push(ShardMessage::Applied(applied));
    }
}

pub(crate) fn seconds(time: Nanos) -> f64 {
    time.0 as f64 / 1e9
}

pub(crate) fn seconds_since(start: Nanos, shell: &Shell) -> f64 {
    seconds(Nanos(shell.clock.now().0 - start.0))
}

/// The reader thread's loop.
pub(crate) fn run_reader(log: &dyn LogStore, queue: &Receiver<Vec<FetchTask>>, shell: &Shell) {
    while let Ok(tasks) = queue.recv() {
        shell.router.metrics.fetches.inc_by(tasks.len() as u64);
        for (shard, fetched) in reader::fetch(log, tasks) {
            shell.router.inboxes[shard].push(ShardMessage::Fetched(fetched));
        }
    }
}

/// The ticker thread's loop. Ends when `stop` closes.
pub(crate) fn run_ticker(
    state_machine: &dyn StateMachine,
    interval: Duration,
    stop: &Receiver<()>,
    shell: &Shell,
) {
    let mut last_read = None;
    while stop.recv_timeout(interval) == Err(crossbeam::channel::RecvTimeoutError::Timeout) {
        let now = shell.clock.now();
        shell.router.watch_disk(now);
        let read = state_machine.read_progress();
        let is_stuck = std::mem::replace(&mut last_read, read) == read;
        shell.router.watch_progress(now, read.filter(|_| is_stuck), state_machine.is_computing());
        shell.router.broadcast(|| ShardMessage::Tick);
    }
}
