//! The loops of a store's threads, each around a `round` or a `run_once`. Only these, `sync.rs`
//! and `snapshots.rs` block.

use super::applier::{Applier, ApplyQueue};
use super::idle_time::IdleTime;
use super::inbox::InboxReceiver;
use super::pace::{Pace, Served};
use super::router::Router;
use super::snapshots::SnapshotQueues;
use super::sync::Unsynced;
use super::task_queue::{TaskRunner, TaskSender};
use crate::apply::StateMachine;
use crate::clock::Clock;
use crate::commands;
use crate::completion::Answer;
use crate::effects::{ReadCounts, Round};
use crate::error::Fatal;
use crate::health::Report;
use crate::log::writer::LogWriter;
use crate::log::{LogStore, reader};
use crate::message::{Applied, FetchTask, LogTask, ShardMessage};
use crate::replica::READ_QUORUM_WAIT;
use crate::shard::Shard;
use crate::transport::Transport;
use crate::types::Nanos;
use crossbeam::channel::{Receiver, Sender, TryRecvError};
use flotilla_base::{pause, scope};
use parking_lot::Mutex;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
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
    pub(crate) apply: Applier,
    pub(crate) fetch: Sender<Vec<FetchTask>>,
    pub(crate) snapshots: SnapshotQueues,
    /// Tells [`run_alarms`] that a shard has set an alarm. It holds one message.
    pub(crate) alarms: Sender<()>,
}

/// A shard's loop: takes the waiting messages, runs a round, and carries out its effects. Ends when
/// the store stops. Runs on its own thread, or as a task among those of the network.
pub(crate) async fn run_shard(
    mut shard: Shard,
    mut inbox: InboxReceiver,
    queues: Queues,
    shell: Shell,
) {
    let mut idle_time = IdleTime::new(shell.clock.now());
    let mut pace = Pace::default();
    while !shard.stopped() {
        let wait_start = shell.clock.now();
        let messages = inbox.take().await;
        pause::request(None);
        if scope::is_halted() {
            return;
        }
        inbox.take_refusals().into_iter().for_each(|store| shard.connection_refused(store));
        let metrics = &shell.router.metrics;
        metrics.rounds.inc();
        metrics.inbox_messages.inc_by(messages.len() as u64);
        let moment = shell.clock.moment();
        shard.set_has_idle_time(idle_time.record_wait(wait_start, moment.now));
        let requests = messages.iter().map(count_requests).sum();
        let round = match shard.round(messages, moment) {
            Ok(round) => round,
            Err(fatal) => return (shell.on_fatal)(fatal),
        };
        inbox.set_alarm(shard.alarm());
        if shard.alarm().is_some() {
            // If the queue is full, the thread will look again anyway.
            let _ = queues.alarms.try_send(());
        }
        let has_answers = !round.apply.is_empty() || round.reads != ReadCounts::default();
        let wait = pace.record_round(moment.now, Served { requests, has_answers });
        metrics.paced_rounds.inc_by(u64::from(wait.is_some()));
        if let Err(fatal) = carry_out(round, &queues, &shell).await {
            return (shell.on_fatal)(fatal);
        }
        let worked = || Duration::from_nanos(shell.clock.now().0.saturating_sub(moment.now.0));
        pause::request(wait.map(|wait| wait.saturating_sub(worked())));
        // On a shared thread, network tasks run between two rounds, so the next round has more
        // messages to handle.
        yield_now().await;
    }
}

fn count_requests(message: &ShardMessage) -> u64 {
    match message {
        ShardMessage::Requests(requests) => requests.len() as u64,
        _ => 0,
    }
}

/// Applies come before the round's own log writes, because callers wait for them.
async fn carry_out(round: Round, queues: &Queues, shell: &Shell) -> Result<(), Fatal> {
    shell.router.publish(round.views);
    shell.router.retract(&round.gone);
    shell.router.metrics.count_reads(&round.reads);
    shell.router.metrics.observe_round(&round.seen);
    for moves in round.moves.chunk_by(|a, b| a.1 == b.1) {
        let (group, reason) = moves[0];
        tracing::info!(group = group.0, groups = moves.len(), %reason, "a leader gives way");
        shell.router.health.lock().record_move(round.now, group, reason);
    }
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

    fn may_wait(&self, shell: &Shell) -> bool {
        !shell.router.inline_syncs.lock().are_allowed()
    }

    fn run_tasks(&mut self, tasks: Vec<LogTask>, shell: &Shell) -> Result<(), Fatal> {
        if scope::is_halted() {
            return Ok(());
        }
        let metrics = &shell.router.metrics;
        metrics.log_write_tasks.observe(tasks.len() as f64);
        let bytes: usize = tasks.iter().map(Self::bytes).sum();
        let start = shell.clock.now();
        shell.router.health.lock().log.begin(start);
        let done = self.run_once(tasks)?;
        let end = shell.clock.now();
        shell.router.health.lock().log.end(end, done.synced);
        if done.synced {
            shell.router.inline_syncs.lock().record(start, end);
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

/// The alarm thread's loop. Most alarms are withdrawn long before their time, so a timer for each would cost
/// more than this polling. Ends when `alarms` closes.
#[allow(clippy::disallowed_methods)] // A driver may wait.
pub(crate) fn run_alarms(alarms: &Receiver<()>, shell: &Shell) {
    while alarms.recv().is_ok() {
        std::thread::sleep(Duration::from_nanos(READ_QUORUM_WAIT.0));
        let now = shell.clock.now();
        shell.router.inboxes.iter().for_each(|inbox| inbox.check_alarm(now));
    }
}

/// The ticker thread's loop. Ends when `stop` closes.
pub(crate) fn run_ticker(
    state_machine: &dyn StateMachine,
    applies: &ApplyQueue,
    interval: Duration,
    stop: &Receiver<()>,
    shell: &Shell,
) {
    while stop.recv_timeout(interval) == Err(crossbeam::channel::RecvTimeoutError::Timeout) {
        tick(state_machine, applies, shell);
    }
}

/// Judges the health of the store, and wakes its shards.
pub(super) fn tick(state_machine: &dyn StateMachine, applies: &ApplyQueue, shell: &Shell) {
    let write = shell.router.health.lock().log.writing_since().map(|began| began.0);
    let report = Report {
        write,
        apply: applies.short_turn().filter(|_| !state_machine.is_computing()),
        read: state_machine.read_progress(),
        links: shell.transport.links(),
        bytes_in_flight: shell.router.proposal_bytes.load(Ordering::Relaxed) as u64,
    };
    let (before, after) = shell.router.health.lock().tick(shell.clock.now(), report);
    for change in [(before.stall, after.stall), (before.impairment, after.impairment)] {
        match change {
            (None, Some(reason)) => tracing::warn!(%reason, "leaders go to other stores"),
            (Some(from), None) => tracing::info!(%from, "the store has recovered"),
            _ => {}
        }
    }
    shell.router.broadcast(|| ShardMessage::Tick);
}
