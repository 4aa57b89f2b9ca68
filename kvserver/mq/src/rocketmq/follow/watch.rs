//! Knows whether some gate has been following without an interruption.
//!
//! Each uninterrupted time has a random number, which is stored, and which each copy notes. A gate measures
//! only durations, with its own monotonic clock.

use flotilla_client::Client;
use flotilla_client::mq::MqResult;
use flotilla_client::mq::jobs::FOLLOW_ORIGIN;
use parking_lot::Mutex;
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const KEY: &str = "/mq-follow/watch";
/// It is longer than the lease of the job, so that a takeover by another gate is no interruption.
const GAP_MAX: Duration = Duration::from_secs(8);
const POLL_PERIOD: Duration = Duration::from_secs(1);

/// When this gate last knew that a gate was following.
#[derive(Default)]
pub(super) struct Watch(Mutex<Option<Instant>>);

impl Watch {
    fn is_recent(&self) -> bool {
        self.0.lock().is_some_and(|known| known.elapsed() < GAP_MAX)
    }

    /// The gate with the job calls this whenever it has read the registry.
    pub(super) async fn renew(&self, kv: &Client) -> MqResult<()> {
        if !self.is_recent() {
            let number = rand::random_range(1..u64::MAX).to_string();
            kv.put_if_absent(FOLLOW_ORIGIN, number.clone()).await?;
            kv.put(KEY, number).await?;
        }
        *self.0.lock() = Some(Instant::now());
        Ok(())
    }

    /// Runs while this gate waits for the job. If the stores answer for longer than a lease, and the lock
    /// does not become free, its holder is alive.
    pub(super) async fn stand_by(&self, kv: &Client) -> Infallible {
        let mut answered_since = Instant::now();
        loop {
            let began = Instant::now();
            sleep(POLL_PERIOD).await;
            let answer = timeout(GAP_MAX, kv.get(KEY)).await;
            if !matches!(answer, Ok(Ok(_))) || began.elapsed() > GAP_MAX / 2 {
                answered_since = Instant::now();
            } else if answered_since.elapsed() > GAP_MAX {
                *self.0.lock() = Some(Instant::now());
            }
        }
    }

    /// The number of the present time. It is 0 if this server does not know it.
    pub(super) async fn number(&self, kv: &Client) -> MqResult<u64> {
        if !self.is_recent() {
            return Ok(0);
        }
        let stored = kv.get(KEY).await?.value.unwrap_or_default();
        Ok(String::from_utf8_lossy(&stored).parse().unwrap_or(0))
    }
}
