//! The retry budget of a store: a token bucket that holds the tokens of one second.

use parking_lot::Mutex;
use tokio::time::Instant;

pub(crate) struct RetryBudget {
    per_second: f64,
    /// The tokens, and when they were counted.
    tokens: Mutex<(f64, Instant)>,
}

impl RetryBudget {
    pub(crate) fn new(per_second: u32) -> Self {
        let per_second = f64::from(per_second);
        RetryBudget { per_second, tokens: Mutex::new((per_second, Instant::now())) }
    }

    /// Takes a token, if there is one.
    pub(crate) fn take(&self, now: Instant) -> bool {
        let (tokens, counted) = &mut *self.tokens.lock();
        *tokens = self.per_second.min(*tokens + (now - *counted).as_secs_f64() * self.per_second);
        *counted = now.max(*counted);
        let granted = *tokens >= 1.0;
        *tokens -= f64::from(granted);
        granted
    }

    /// A retry that succeeds costs nothing, so that those which wait follow soon.
    pub(crate) fn refund(&self) {
        self.tokens.lock().0 += 1.0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn tokens_come_with_time_and_success_and_do_not_pile_up() {
        let (budget, now) = (RetryBudget::new(4), Instant::now());
        let granted = |ms| (0..99).filter(|_| budget.take(now + Duration::from_millis(ms))).count();
        assert_eq!([granted(0), granted(500)], [4, 2]);
        budget.refund();
        assert_eq!([granted(500), granted(60_000)], [1, 4]);
    }
}
