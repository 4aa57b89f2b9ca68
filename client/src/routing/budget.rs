//! The retry budget of a region: a token bucket that holds the tokens of one second.

use parking_lot::Mutex;
use tokio::time::Instant;

/// How many tokens are missing, and when they were counted.
#[derive(Default)]
pub(super) struct RetryBudget(Mutex<Option<(f64, Instant)>>);

impl RetryBudget {
    /// Takes a token, if there is one.
    pub(super) fn take(&self, per_second: u32, now: Instant) -> bool {
        let (mut state, per_second) = (self.0.lock(), f64::from(per_second));
        let (spent, counted) = state.get_or_insert((0.0, now));
        *spent = (*spent - (now - *counted).as_secs_f64() * per_second).max(0.0);
        *counted = now.max(*counted);
        let granted = *spent + 1.0 <= per_second;
        *spent += f64::from(granted);
        granted
    }

    /// A retry that succeeds earns its token and another, so that those which wait follow soon.
    pub(super) fn reward(&self) {
        self.0.lock().iter_mut().for_each(|(spent, _)| *spent -= 2.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn tokens_come_with_time_and_success_and_do_not_pile_up() {
        let (budget, now) = (RetryBudget::default(), Instant::now());
        let granted =
            |ms| (0..99).filter(|_| budget.take(4, now + Duration::from_millis(ms))).count();
        assert_eq!([granted(0), granted(500)], [4, 2]);
        budget.reward();
        assert_eq!([granted(500), granted(60_000)], [2, 4]);
    }
}
