//! Marks a store as suspect when its connection receives nothing, not even the answer to a ping.
//!
//! The connection itself is closed only seconds later. Until then, a write on it would wait for a
//! store that may have lost its leadership long ago, and would end with an unknown outcome.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Context;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

use super::channel::PING_INTERVAL;
use super::health::{Health, SUSPECT_AFTER_BREAK};

/// The ping interval and the time for an answer. The other replicas need about as long to replace a
/// silent leader.
const SILENCE_MAX: Duration = PING_INTERVAL.saturating_add(Duration::from_millis(250));

/// Belongs to one connection, and runs in the task that reads from it.
pub(super) struct Watchdog {
    health: Arc<Health>,
    last_read_at: Instant,
    /// Is moved only when it fires, so that a busy connection does not pay for it.
    timer: Pin<Box<Sleep>>,
    is_silent: bool,
}

impl Watchdog {
    pub(super) fn new(health: Arc<Health>) -> Self {
        let last_read_at = Instant::now();
        let timer = Box::pin(sleep_until(last_read_at + SILENCE_MAX));
        Watchdog { health, last_read_at, timer, is_silent: false }
    }

    /// The connection has received bytes.
    pub(super) fn on_read(&mut self) {
        self.last_read_at = Instant::now();
        if std::mem::take(&mut self.is_silent) {
            self.health.clear_suspect();
        }
    }

    /// The connection has nothing to read. The task is woken when the silence becomes too long.
    pub(super) fn on_pending(&mut self, context: &mut Context<'_>) {
        while !self.is_silent && self.timer.as_mut().poll(context).is_ready() {
            let limit = self.last_read_at + SILENCE_MAX;
            if limit > self.timer.deadline() {
                self.timer.as_mut().reset(limit);
            } else {
                self.is_silent = true;
                self.health.mark_suspect(SUSPECT_AFTER_BREAK);
            }
        }
    }
}

impl fmt::Debug for Watchdog {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Watchdog")
            .field("is_silent", &self.is_silent)
            .finish_non_exhaustive()
    }
}
