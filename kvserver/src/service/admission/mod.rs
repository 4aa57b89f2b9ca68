//! Bounds the queues behind a store by time. Writes wait here, where they can still be refused and
//! where no heartbeat or read waits behind them.
//!
//! A sender is a connection. While it has little in flight, its writes pass at once, and so do all
//! reads and renewals. Other writes need space in the `window`, and take turns in the `queue`.
//!
//! Network threads submit. The threads of the Raft groups deliver outcomes, and wake one task. That
//! task runs while writes wait, and submits or refuses them.

mod queue;
mod window;

use super::pause::{WritePause, write_bytes};
use bytes::Bytes;
use flotilla_base::scope::watched;
use flotilla_client::simulation;
use flotilla_raftstore::{Completion, Error, GroupId, Outcome, Outcomes, Reply, Request, Store};
use parking_lot::Mutex;
pub use queue::{FULL, Queue, WAITED, Write, is_light};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::Instant;

const SHED_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct Admission {
    store: Store,
    pause: Arc<WritePause>,
    /// Held from a decision until its requests are submitted, so that a sender's writes keep their
    /// order. An outcome does not need it, because a submit can deliver one.
    order: Mutex<()>,
    /// Whether the task runs. Written under `order`.
    has_task: AtomicBool,
    shared: Arc<Shared>,
}

/// The part that outcomes reach.
struct Shared {
    queue: Mutex<Queue<Proposal>>,
    /// A write has left the window.
    answered: Notify,
    /// Outcomes come from outside the runtime, which in the simulator has the clock.
    clock: Option<Handle>,
}

struct Proposal {
    group: GroupId,
    /// Empty once it is submitted.
    command: Bytes,
    takes_away: bool,
    reply: Reply,
}

impl Admission {
    pub(super) fn new(store: Store, pause: Arc<WritePause>) -> Arc<Admission> {
        let clock = simulation::is_active().then(Handle::current);
        let shared = Arc::new(Shared { queue: Mutex::default(), answered: Notify::new(), clock });
        let listener = Arc::downgrade(&shared);
        store.held_groups().listen(move || {
            listener.upgrade().inspect(|shared| shared.answered.notify_one());
        });
        Arc::new(Admission { store, pause, order: Mutex::new(()), has_task: false.into(), shared })
    }

    /// Submits `requests` now or later. With them, `sender` has `backlog` bytes in flight.
    #[inline]
    pub(super) fn submit(self: &Arc<Self>, sender: u64, backlog: usize, requests: Vec<Request>) {
        let has_waiting = self.has_task.load(Ordering::Acquire);
        // A backup's pause has limits of its own, and its delay is no sign of an overload.
        let may_pass =
            is_light(backlog, self.store.proposal_bytes(), has_waiting) || self.pause.is_running();
        match may_pass && !has_waiting {
            true => self.pause.submit(requests),
            false => self.submit_in_turn(sender, may_pass, requests),
        }
    }

    fn submit_in_turn(self: &Arc<Self>, sender: u64, may_pass: bool, requests: Vec<Request>) {
        let _order = self.order.lock();
        let (mut queue, since) = (self.shared.queue.lock(), Instant::now());
        if may_pass && !queue.is_waiting(sender) {
            drop(queue);
            return self.pause.submit(requests);
        }
        let mut passed = Vec::with_capacity(requests.len());
        for request in requests {
            match (write_bytes(&request), request) {
                (Some(bytes), Request::Propose { group, command, takes_away, reply }) => {
                    let proposal = Proposal { group, command, takes_away, reply };
                    queue.push(Write { sender, group, bytes, since }, proposal);
                }
                (_, other) => passed.push(other),
            }
        }
        drop(queue);
        if self.submit_admitted(passed) && !self.has_task.swap(true, Ordering::Release) {
            tokio::spawn(watched(Arc::clone(self).serve_waiting()));
        }
    }

    /// Submits `requests`, and the writes that fit into the window. Returns whether others still wait.
    fn submit_admitted(&self, mut requests: Vec<Request>) -> bool {
        let mut queue = self.shared.queue.lock();
        queue.set_held(self.store.held_groups().list());
        queue.admit(Instant::now(), |ticket, proposal| {
            requests.push(Request::Propose {
                group: proposal.group,
                command: std::mem::take(&mut proposal.command),
                takes_away: proposal.takes_away,
                reply: Reply::new(self.shared.clone(), ticket),
            });
        });
        let has_waiting = queue.has_waiting();
        drop(queue);
        self.pause.submit(requests);
        has_waiting
    }

    async fn serve_waiting(self: Arc<Self>) {
        let mut ticks = tokio::time::interval(SHED_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            simulation::select! {
                _ = ticks.tick() => self.shed(),
                () = self.shared.answered.notified() => {}
            }
            let _order = self.order.lock();
            if !self.submit_admitted(Vec::new()) {
                return self.has_task.store(false, Ordering::Release);
            }
        }
    }

    fn shed(&self) {
        let refused = self.shared.queue.lock().shed(Instant::now());
        let refuse =
            |(Proposal { group, reply, .. }, what)| (reply, Err(Error::Busy { group, what }));
        Reply::send_all(refused.into_iter().map(refuse));
    }
}

impl Completion for Shared {
    fn complete(&self, ticket: u64, outcome: Outcome) {
        self.complete_all(&mut vec![(ticket, outcome)]);
    }

    fn complete_all(&self, outcomes: &mut Outcomes) {
        let mut queue = self.queue.lock();
        let now = (self.clock.as_ref().map(Handle::enter), Instant::now()).1;
        let finish = |(ticket, outcome): (u64, Outcome)| {
            (queue.finish(ticket, outcome.is_ok(), now).reply, outcome)
        };
        let replies: Vec<_> = outcomes.drain(..).map(finish).collect();
        drop(queue);
        self.answered.notify_one();
        Reply::send_all(replies);
    }
}
