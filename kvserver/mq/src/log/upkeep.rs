//! Sees that one server dispatches and trims each log. Its lock only spares others the same work.

use super::head::Log;
use flotilla_client::mq::{ErrorKind, MqResult};
use flotilla_client::{Client, KvError, SessionState};
use futures::future::BoxFuture;
use std::sync::Weak;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

const PRODUCERS_KEPT: usize = 50_000;
const PRODUCERS_MAX: u64 = 60_000;
const LEASE: Duration = Duration::from_secs(3);
/// Between two rounds for a log that is written, and between two logs of a sweep.
const PAUSE: Duration = Duration::from_millis(200);
const SWEEP_PAUSE: Duration = Duration::from_secs(5);
/// The same while there is no log.
const UNUSED_PAUSE: Duration = Duration::from_secs(300);

impl Log {
    /// One round. Entries before `unneeded` are deleted whatever the retention.
    pub fn tidy(&self, unneeded: u64) -> BoxFuture<'_, MqResult<()>> {
        Box::pin(async move {
            let head = self.dispatch().await?;
            if head.producers > PRODUCERS_MAX {
                self.forget_producers(PRODUCERS_KEPT).await?;
            }
            match self.trim(head, unneeded).await {
                // Another server was faster.
                Err(error) if error.kind == ErrorKind::NotFound => Ok(()),
                ended => ended,
            }
        })
    }

    /// Runs for as long as this server has a writer of the log.
    pub(super) async fn tidy_while(self, writer: Weak<()>) {
        sleep(PAUSE).await;
        while writer.strong_count() > 0 {
            self.report(self.tidy_if_free(&writer).await);
            sleep(LEASE / 2).await;
        }
    }

    async fn tidy_if_free(&self, writer: &Weak<()>) -> MqResult<()> {
        let guard = match self.kv.lock(self.key("upkeep")).lease(LEASE).try_acquire().await {
            Err(KvError::LockHeld { .. }) => return Ok(()),
            ended => ended?,
        };
        while writer.strong_count() > 0 && guard.session().state() == SessionState::Alive {
            self.tidy(0).await?;
            sleep(PAUSE).await;
        }
        Ok(())
    }

    async fn tidy_if_idle(&self) -> MqResult<()> {
        self.finish_deletion().await?;
        match self.kv.lock_holder(self.key("upkeep")).await? {
            Some(_) => Ok(()),
            None => self.tidy(0).await,
        }
    }

    fn report(&self, result: MqResult<()>) {
        if let Some(error) = result.err().filter(|error| error.kind != ErrorKind::NotFound) {
            tracing::warn!(log = self.name, %error, "dispatch and retention of a log wait");
        }
    }
}

/// Looks after the logs that nobody writes, again and again; at once when `changed` says so.
pub async fn sweep(kv: &Client, root: &'static str, changed: &Notify) {
    loop {
        let mut last = None;
        let pause = loop {
            match Log::next(kv, root, last.as_ref()).await {
                Ok(Some(log)) => {
                    log.report(log.tidy_if_idle().await);
                    last = Some(log);
                    sleep(PAUSE).await;
                }
                Ok(None) if last.is_none() => break UNUSED_PAUSE,
                _ => break SWEEP_PAUSE,
            }
        };
        let _ = timeout(pause, changed.notified()).await;
    }
}
