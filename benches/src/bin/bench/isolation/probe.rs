//! Calls at a fixed rate, and their latencies. A slow answer does not delay the next call.

use bytes::Bytes;
use flotilla_benches::Error;
use flotilla_client::Client;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::{interval, sleep};

/// At least one latency, in ascending order.
pub(super) struct Latencies(Vec<Duration>);

impl Latencies {
    pub(super) fn new(mut times: Vec<Duration>) -> Latencies {
        assert!(!times.is_empty(), "a measurement makes at least one call");
        times.sort_unstable();
        Latencies(times)
    }

    pub(super) fn median(&self) -> Duration {
        self.0[self.0.len() / 2]
    }

    pub(super) fn longest(&self) -> Duration {
        self.0[self.0.len() - 1]
    }
}

/// Calls that take `keys` in turn.
#[derive(Clone, Copy)]
pub(super) struct Probe<'a> {
    pub(super) client: &'a Client,
    pub(super) keys: &'a [Bytes],
    pub(super) per_second: u32,
    /// Puts, or else gets.
    pub(super) writes: bool,
}

impl Probe<'_> {
    /// Calls for `time`.
    pub(super) async fn during(self, time: Duration) -> Result<Latencies, Error> {
        let pause = async {
            sleep(time).await;
            Ok(())
        };
        Ok(self.beside(pause).await?.0)
    }

    /// Calls until `work` ends, and waits for the answers. A failed call is an error.
    pub(super) async fn beside<T>(
        self,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<(Latencies, T), Error> {
        let mut work = std::pin::pin!(work);
        let mut ticks = interval(Duration::from_secs(1) / self.per_second);
        let mut calls = JoinSet::new();
        ticks.tick().await;
        let result = loop {
            let key = self.keys[calls.len() % self.keys.len()].clone();
            calls.spawn(call(self.client.clone(), key, self.writes, Instant::now()));
            tokio::select! {
                result = &mut work => break result?,
                _ = ticks.tick() => {}
            }
        };
        let times: Result<Vec<Duration>, Error> = calls.join_all().await.into_iter().collect();
        Ok((Latencies::new(times?), result))
    }
}

async fn call(client: Client, key: Bytes, writes: bool, began: Instant) -> Result<Duration, Error> {
    if writes {
        client.put(key, "value").await?;
    } else {
        client.get(key).await?;
    }
    Ok(began.elapsed())
}
