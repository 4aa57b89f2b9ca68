//! Decides whether a shard has idle time, from how long it works and waits. The shard's loop owns it.
//!
//! A shard has idle time while it waits for messages for more than a third of the time. Not every
//! wait is idle time: the network can share the shard's thread, and the thread can wait for a core.

use crate::types::Nanos;

/// A wait makes up for work that is this many times as long.
const WORK_PER_WAIT: i64 = 2;
/// The limit of the balance in both directions. It is how long a shard that has been idle can work
/// before it counts as busy.
const BALANCE_MAX_NS: i64 = 10_000_000;

/// The balance of a shard's recent waits and work.
pub(super) struct IdleTime {
    balance_ns: i64,
    last_wait_end: Nanos,
}

impl IdleTime {
    pub(super) fn new(now: Nanos) -> Self {
        IdleTime { balance_ns: 0, last_wait_end: now }
    }

    /// Records a wait for messages. All time since the previous wait was work. Returns whether the
    /// shard has idle time.
    pub(super) fn record_wait(&mut self, start: Nanos, end: Nanos) -> bool {
        let between =
            |from: Nanos, to: Nanos| i64::try_from(to.0.saturating_sub(from.0)).unwrap_or(i64::MAX);
        let worked = between(std::mem::replace(&mut self.last_wait_end, end), start);
        let earned = between(start, end).saturating_mul(WORK_PER_WAIT);
        let after_work = self.balance_ns.saturating_sub(worked).max(-BALANCE_MAX_NS);
        self.balance_ns = after_work.saturating_add(earned).min(BALANCE_MAX_NS);
        self.balance_ns > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the shard has idle time after each pair of work and wait, in microseconds.
    fn verdicts(rounds: &[(u64, u64)]) -> Vec<bool> {
        let (mut idle_time, mut now) = (IdleTime::new(Nanos(0)), 0);
        let verdict = |&(work, wait): &(u64, u64)| {
            let start = now + work * 1_000;
            now = start + wait * 1_000;
            idle_time.record_wait(Nanos(start), Nanos(now))
        };
        rounds.iter().map(verdict).collect()
    }

    #[test]
    fn a_shard_has_idle_time_if_it_waits_for_over_a_third_of_the_time() {
        assert_eq!(verdicts(&[(600, 400); 100]), [true; 100]);
        assert_eq!(verdicts(&[(700, 300); 100]), [false; 100]);
    }

    #[test]
    fn neither_a_long_wait_nor_long_work_is_remembered_for_long() {
        let busy = (4_000, 0);
        assert_eq!(verdicts(&[(0, 60_000_000), busy, busy, busy]), [true, true, true, false]);
        assert_eq!(verdicts(&[(60_000_000, 0), (0, 3_000), (0, 3_000)]), [false, false, true]);
    }
}
