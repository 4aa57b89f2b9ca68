//! Steps of apply that go through all sessions of a region: a split, a merge, and a leader's start.
//!
//! They wait for no disk, but on a busy machine they take longer than a stall. A stalled store gives all
//! its leaders away. Each new leader would load its sessions, and so stall the next store.

use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// A step that takes longer may hang after all.
const STEP_MAX: Duration = Duration::from_secs(3);

/// When the running step began.
#[derive(Default)]
pub(super) struct LongSteps(Mutex<Option<Instant>>);

impl LongSteps {
    pub(super) fn run<T>(&self, step: impl FnOnce() -> T) -> T {
        *self.0.lock() = Some(Instant::now());
        let result = step();
        *self.0.lock() = None;
        result
    }

    /// Whether a step runs, and is not overdue.
    pub(super) fn is_running(&self, now: Instant) -> bool {
        self.0.lock().is_some_and(|began| now < began + STEP_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_counts_until_it_ends_or_is_overdue() {
        let steps = LongSteps::default();
        steps.run(|| {
            let began = steps.0.lock().unwrap();
            assert!(steps.is_running(began + STEP_MAX / 2) && !steps.is_running(began + STEP_MAX));
        });
        assert!(!steps.is_running(Instant::now()));
    }
}
