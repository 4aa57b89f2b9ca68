//! Whether the client reaches its cluster at all. Connections report answers and failures here. The
//! monitor of `routing` decides when the cluster is lost, and any answer ends that.

use std::fmt;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, broadcast};
use tokio::time::Instant;

/// So many changes wait for a listener.
const EVENTS_MAX: usize = 64;
/// An answer of another cluster counts so long, so that one slow round does not change the state.
const FOREIGN_FOR: Duration = Duration::from_secs(10);

/// Whether a [`Client`](crate::Client) reaches its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ConnectionState {
    /// A server of the cluster answers. A region can still be without a leader.
    Connected,
    /// No server of the cluster has answered for a few seconds. The client keeps trying.
    Disconnected,
    /// Only servers of another cluster answer. The client keeps looking for its own.
    OtherCluster,
    /// The client and all that was made from it were dropped, or its runtime was shut down.
    Closed,
}

impl ConnectionState {
    /// The name that the state has in all clients, such as `other_cluster`.
    pub fn name(self) -> &'static str {
        match self {
            ConnectionState::Connected => "connected",
            ConnectionState::Disconnected => "disconnected",
            ConnectionState::OtherCluster => "other_cluster",
            ConnectionState::Closed => "closed",
        }
    }
}

impl fmt::Display for ConnectionState {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name())
    }
}

/// The states of a client, made by [`Client::connection_listener`](crate::Client::connection_listener).
/// It does not keep the client open, and the client never waits for it.
#[derive(Debug)]
pub struct ConnectionListener {
    first: Option<ConnectionState>,
    changes: broadcast::Receiver<ConnectionState>,
    is_closed: bool,
}

impl ConnectionListener {
    /// The state when the listener was made, and then each change in order; `None` after
    /// [`ConnectionState::Closed`]. A listener that is more than 64 changes behind misses the oldest.
    /// Dropping the future loses nothing.
    pub async fn next(&mut self) -> Option<ConnectionState> {
        while !self.is_closed {
            let state = match self.first.take() {
                Some(state) => state,
                None => match self.changes.recv().await {
                    Err(broadcast::error::RecvError::Lagged(_)) => continue,
                    received => received.unwrap_or(ConnectionState::Closed),
                },
            };
            self.is_closed = state == ConnectionState::Closed;
            return Some(state);
        }
        None
    }
}

pub(crate) struct Contact {
    /// With the reason for it.
    state: Mutex<(ConnectionState, String)>,
    changes: broadcast::Sender<ConnectionState>,
    /// The cluster has answered in this round of the monitor.
    answered: AtomicBool,
    /// What a server of another cluster has said last, and when.
    foreign: Mutex<Option<(String, Instant)>>,
    /// The caller has asked for the state, so it must stay current without calls.
    is_polled: AtomicBool,
    doubted: Notify,
    /// False inside a server, which reports its own readiness.
    logs: bool,
}

impl Contact {
    pub(crate) fn new(logs: bool) -> Contact {
        Contact {
            state: Mutex::new((ConnectionState::Connected, String::new())),
            changes: broadcast::Sender::new(EVENTS_MAX),
            answered: AtomicBool::new(false),
            foreign: Mutex::default(),
            is_polled: AtomicBool::new(false),
            doubted: Notify::new(),
            logs,
        }
    }

    pub(crate) fn state(&self) -> ConnectionState {
        if !self.is_polled.swap(true, Relaxed) {
            self.doubt();
        }
        self.state.lock().0
    }

    pub(crate) fn listen(&self) -> ConnectionListener {
        let state = self.state.lock();
        let changes = self.changes.subscribe();
        self.doubt();
        ConnectionListener { first: Some(state.0), changes, is_closed: false }
    }

    /// A server of this cluster has answered.
    #[inline]
    pub(crate) fn note_answer(&self) {
        if !self.answered.load(Relaxed) {
            self.answered.store(true, Relaxed);
            self.enter(ConnectionState::Connected, "");
        }
    }

    /// A server of another cluster has answered. `text` names that cluster.
    pub(super) fn note_other_cluster(&self, text: String) {
        *self.foreign.lock() = Some((text, Instant::now()));
    }

    /// Something has failed, so the monitor makes a round.
    pub(crate) fn doubt(&self) {
        self.doubted.notify_one();
    }

    pub(crate) async fn doubted(&self) {
        self.doubted.notified().await;
    }

    /// Whether the caller follows the state.
    pub(crate) fn is_followed(&self) -> bool {
        self.is_polled.load(Relaxed) || self.changes.receiver_count() > 0
    }

    pub(crate) fn begin_round(&self) {
        if self.answered.swap(false, Relaxed) {
            *self.foreign.lock() = None;
        }
    }

    pub(crate) fn has_answer(&self) -> bool {
        self.answered.load(Relaxed)
    }

    /// No server of `cluster` has answered for long enough.
    pub(crate) fn lose(&self, cluster: &str, why: &str) {
        let foreign = self.foreign.lock().clone().filter(|(_, at)| at.elapsed() < FOREIGN_FOR);
        let Some((foreign, _)) = foreign else {
            return self.enter(ConnectionState::Disconnected, why);
        };
        let why = format!(
            "this client belongs to cluster {cluster}, and only another cluster answers ({foreign}); \
             start the old cluster again, or create a new client to use the new one"
        );
        self.enter(ConnectionState::OtherCluster, &why);
    }

    pub(crate) fn close(&self) {
        self.enter(ConnectionState::Closed, "");
    }

    /// The message for callers while only another cluster answers.
    pub(crate) fn other_cluster(&self) -> Option<String> {
        let (state, why) = &*self.state.lock();
        (*state == ConnectionState::OtherCluster).then(|| why.clone())
    }

    #[cold]
    fn enter(&self, new: ConnectionState, reason: &str) {
        use ConnectionState::{Closed, Connected, Disconnected, OtherCluster};
        let is_loss = matches!(new, Disconnected | OtherCluster);
        let mut state = self.state.lock();
        if state.0 == Closed || (is_loss && self.has_answer()) {
            return;
        }
        if std::mem::replace(&mut *state, (new, reason.to_owned())).0 == new {
            return;
        }
        // The lock keeps the order. This never waits, and fails only without a listener.
        let _ = self.changes.send(new);
        drop(state);
        if self.logs && is_loss {
            tracing::warn!(state = new.name(), reason, "lost the connection to the cluster");
        } else if self.logs && new == Connected {
            tracing::info!("connected to the cluster again");
        }
    }
}
