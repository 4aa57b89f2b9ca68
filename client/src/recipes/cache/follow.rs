//! The task that keeps a cache current. It runs on the client's runtime, and calls no code of the user.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::state::{Records, Shared, differences, record_of};
use crate::watch::{Snapshot, WatchError, Watcher};
use crate::{Error, Refusal, Result};

/// How often the age of an idle cache is updated.
const AGE_INTERVAL: Duration = Duration::from_millis(200);
/// The pause before the keys are loaded again.
const RELOAD_PAUSE: Duration = Duration::from_millis(200);

/// Stops the cache when it is dropped, so that a cache without its task gives no answers.
pub(super) struct Follower {
    pub(super) shared: Arc<Shared>,
    pub(super) watcher: Watcher,
}

impl Follower {
    pub(super) async fn run(mut self) {
        loop {
            match self.step().await {
                Ok(()) => {}
                Err(
                    error @ (Error::Invalid { .. }
                    | Error::NotApplied { kind: Refusal::Refused, .. }),
                ) => {
                    tracing::warn!(%error, "a cache has stopped");
                    return self.shared.change(|state| state.stop(error));
                }
                Err(error) => self.shared.change(|state| state.report(&error)),
            }
        }
    }

    async fn step(&mut self) -> Result<()> {
        match timeout(AGE_INTERVAL, self.watcher.next()).await {
            Ok(Ok(changes)) => self.shared.change(|state| state.apply(changes.events)),
            Ok(Err(WatchError::Failed(error))) => return Err(error),
            Ok(Err(WatchError::Compacted { .. })) => {
                sleep(RELOAD_PAUSE).await;
                self.watcher = load(self.watcher.snapshot(), &self.shared).await?;
            }
            Err(_) => {}
        }
        if let Some(at) = self.watcher.current_at() {
            self.shared.write().confirm(at);
        }
        Ok(())
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        let why =
            "the cache has stopped: its task has panicked, or the client's runtime was shut down";
        self.shared.change(|state| state.stop(Error::unavailable(why)));
    }
}

/// Replaces the records with those of `snapshot`, and returns the watcher of the later changes.
pub(super) async fn load(mut snapshot: Snapshot, shared: &Shared) -> Result<Watcher> {
    let (began, mut loaded, mut revisions) = (Instant::now(), Records::new(), Vec::new());
    while let Some(page) = snapshot.page().await? {
        if page.first {
            revisions.push((page.start, page.revision));
        }
        for mut record in page.records.into_iter().filter_map(record_of) {
            // As slices, a few records would keep their whole page in memory.
            (record.key, record.value) = (record.key.to_vec().into(), record.value.to_vec().into());
            loaded.insert(record.key.clone(), record);
        }
    }
    let events = differences(shared.read().records()?, &loaded, &revisions);
    shared.change(|state| {
        state.apply(events);
        state.confirm(began);
    });
    Ok(snapshot.watch().await?.lossy())
}
