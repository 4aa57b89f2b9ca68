//! A task can ask its thread to sleep when the thread has nothing left to do. Unlike a timer, that also keeps
//! sockets and other threads from waking it, so it finds all their work at once.
//!
//! The thread's executor must call [`before_park`]. Under any other executor, there is no pause.
#![allow(clippy::disallowed_methods)] // This is a driver: no decision of the core depends on it.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::time::{Duration, Instant};

thread_local! {
    static END: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Asks for a pause that ends after `time` from now. `None` withdraws the request.
pub fn request(time: Option<Duration>) {
    END.set(time.map(|time| Instant::now() + time));
}

/// Makes the pause that a task of this thread has asked for.
pub fn before_park() {
    if let Some(end) = END.take() {
        std::thread::sleep(end.saturating_duration_since(Instant::now()));
    }
}

/// Runs `task` on this thread, with the pauses that it asks for.
pub fn block_on(task: impl Future<Output = ()>) {
    let mut task = pin!(task);
    futures::executor::block_on(poll_fn(|context| {
        let state = task.as_mut().poll(context);
        before_park();
        state
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_is_made_once_unless_it_is_withdrawn() {
        let (began, time) = (Instant::now(), Duration::from_millis(20));
        block_on(async { request(Some(time)) });
        assert!(began.elapsed() >= time);
        assert_eq!(END.get(), None);
        request(Some(Duration::from_secs(3_600)));
        request(None);
        assert_eq!(END.get(), None);
    }
}
