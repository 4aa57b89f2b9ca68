//! A rate limiter, shared by several threads.

use crate::types::Nanos;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Limits bytes per second. A thread that takes a block waits until the time for all earlier blocks
/// has passed; unused capacity is not saved up.
pub(crate) struct RateLimiter {
    bytes_per_second: AtomicU64,
    free_at: Mutex<Nanos>,
}

impl RateLimiter {
    pub(crate) fn new(bytes_per_second: u64) -> Self {
        RateLimiter { bytes_per_second: bytes_per_second.into(), free_at: Mutex::default() }
    }

    /// Changes the rate for the blocks that are taken from now on. 0 counts as 1.
    pub(crate) fn set(&self, bytes_per_second: u64) {
        self.bytes_per_second.store(bytes_per_second.max(1), Ordering::Relaxed);
    }

    /// Takes `bytes` at the time `now`; returns how long to wait before they may be sent.
    pub(crate) fn take(&self, now: Nanos, bytes: usize) -> Duration {
        let rate = self.bytes_per_second.load(Ordering::Relaxed);
        let nanos = bytes as u128 * 1_000_000_000 / u128::from(rate);
        let mut free_at = self.free_at.lock();
        let begin = free_at.0.max(now.0);
        *free_at = Nanos(begin.saturating_add(u64::try_from(nanos).unwrap_or(u64::MAX)));
        Duration::from_nanos(begin - now.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_is_kept_and_unused_capacity_is_not_saved() {
        let rate = RateLimiter::new(1_000);
        let wait = |now: u64, bytes| rate.take(Nanos(now * 1_000_000), bytes).as_millis();
        assert_eq!(wait(0, 500), 0);
        assert_eq!(wait(0, 100), 500);
        assert_eq!(wait(200, 100), 400, "the work itself took time");
        assert_eq!(wait(9_000, 100), 0, "a rest");
        assert_eq!(wait(9_000, 100), 100, "does not allow more later");
        rate.set(10_000);
        assert_eq!([wait(9_000, 100), wait(9_000, 100)], [200, 210], "a new rate");
    }
}
