//! Hedged requests: the next one starts when one has ended, or a short time after the one before
//! it.

use crate::simulation;
use std::collections::VecDeque;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;

/// Futures that start one after the other and of which the first result is returned first.
pub(crate) struct Hedged<F> {
    waiting: VecDeque<F>,
    running: FuturesUnordered<F>,
    delay: Duration,
}

impl<F: Future> Hedged<F> {
    /// Each of `futures` starts at the latest `delay` after the one before it.
    pub(crate) fn new(delay: Duration, futures: impl IntoIterator<Item = F>) -> Self {
        let waiting = futures.into_iter().collect();
        Hedged { waiting, running: FuturesUnordered::new(), delay }
    }

    /// Adds futures before those that have not started yet.
    pub(crate) fn prepend(&mut self, futures: impl DoubleEndedIterator<Item = F>) {
        futures.rev().for_each(|future| self.waiting.push_front(future));
    }

    /// Adds a future behind all others.
    pub(crate) fn push(&mut self, future: F) {
        self.waiting.push_back(future);
    }

    /// Starts the remaining futures without delay.
    pub(crate) fn start_all_now(&mut self) {
        self.delay = Duration::ZERO;
    }

    /// Returns the next result; `None` after the last. Dropping the returned future loses nothing.
    pub(crate) async fn next(&mut self) -> Option<F::Output> {
        loop {
            match self.waiting.pop_front() {
                Some(future) => self.running.push(future),
                None if self.running.is_empty() => return None,
                None => {}
            }
            simulation::select! {
                output = self.running.next() => return output,
                () = tokio::time::sleep(self.delay), if !self.waiting.is_empty() => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use futures::future::{BoxFuture, pending, ready};

    #[tokio::test]
    async fn silent_server_does_not_delay_the_others() {
        let silent = || pending::<u32>().boxed();
        let futures = [silent(), ready(1).boxed(), silent(), ready(4).boxed()];
        let mut hedged: Hedged<BoxFuture<u32>> = Hedged::new(Duration::from_millis(1), futures);
        assert_eq!(hedged.next().await, Some(1));
        hedged.prepend([ready(2).boxed(), ready(3).boxed()].into_iter());
        for expected in 2..=4 {
            assert_eq!(hedged.next().await, Some(expected));
        }
    }

    #[tokio::test]
    async fn hedged_ends_after_the_last_future() {
        let mut hedged = Hedged::new(Duration::from_secs(60), [ready(1), ready(2)]);
        assert_eq!((hedged.next().await, hedged.next().await), (Some(1), Some(2)));
        assert_eq!(hedged.next().await, None);
    }
}
