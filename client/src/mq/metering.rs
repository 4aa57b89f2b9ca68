//! Counts calls in memory, and reports them in the background.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::log::unique_id;
use super::{MqClient, MqError, MqResult, pb};
use crate::hosted::watched;
use crate::observer::{observed, unreported};

const FLUSH_INTERVAL: Duration = Duration::from_millis(200);
/// Pairs of tenant and API that wait for the next flush.
const COUNTERS_MAX: usize = 100_000;

/// Meters calls: each that it takes counts exactly once, through outages of any length. Cheap to clone.
///
/// It reports every 200 ms, and once more after its last handle is dropped. What is not reported ends
/// with the process: [`flush`](Self::flush) before that.
#[derive(Clone, Debug)]
pub struct UsageRecorder(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    mq: MqClient,
    id: String,
    counters: Mutex<HashMap<(String, String), u64>>,
    outbox: tokio::sync::Mutex<Outbox>,
}

/// A report stays as it is until it is answered, since it may have been counted.
#[derive(Debug, Default)]
struct Outbox {
    reports: VecDeque<Vec<pb::UsageCounter>>,
    answered: u64,
}

impl MqClient {
    /// A new recorder. Needs a tokio runtime.
    pub fn usage_recorder(&self) -> UsageRecorder {
        let (counters, outbox) = Default::default();
        let shared = Shared { mq: self.clone(), id: unique_id(), counters, outbox };
        let recorder = UsageRecorder(Arc::new(shared));
        tokio::spawn(watched(unreported(recorder.clone().run())));
        recorder
    }
}

impl UsageRecorder {
    /// The longest name of a tenant or an API.
    pub const NAME_BYTES_MAX: usize = 128;
    /// The counters of one report.
    pub const REPORT_COUNTERS_MAX: usize = 1_000;

    /// Counts calls, without waiting.
    ///
    /// # Errors
    /// `invalid` for a name that cannot be; `busy` if 100,000 other counters wait.
    pub fn record(&self, tenant: &str, api: &str, calls: u32) -> MqResult<()> {
        Self::check_names(tenant, api)?;
        let names = (tenant.to_owned(), api.to_owned());
        let mut counters = self.0.counters.lock();
        if counters.len() >= COUNTERS_MAX && !counters.contains_key(&names) {
            return Err(MqError::busy(format!("{COUNTERS_MAX} counters wait: flush them first")));
        }
        *counters.entry(names).or_default() += u64::from(calls);
        Ok(())
    }

    /// Returns when all that was recorded before is durable. An error loses nothing.
    pub async fn flush(&self) -> MqResult<()> {
        observed!(self.0.mq, "usage_flush", {
            let mut outbox = self.0.outbox.lock().await;
            // First, so that the outbox does not grow during an outage.
            self.send(&mut outbox).await?;
            let (taken, mut counters) = (std::mem::take(&mut *self.0.counters.lock()), Vec::new());
            for ((tenant, api), mut left) in taken {
                while left > 0 {
                    let calls = left.min(u32::MAX.into());
                    counters.push(pb::UsageCounter {
                        tenant: tenant.clone(),
                        api: api.clone(),
                        calls,
                    });
                    left -= calls;
                }
            }
            outbox.reports.extend(counters.chunks(Self::REPORT_COUNTERS_MAX).map(<[_]>::to_vec));
            self.send(&mut outbox).await
        })
    }

    async fn send(&self, outbox: &mut Outbox) -> MqResult<()> {
        while let Some(counters) = outbox.reports.front().cloned() {
            let (recorder, sequence) = (self.0.id.clone(), outbox.answered + 1);
            self.0.mq.record_usage(pb::RecordUsageRequest { recorder, sequence, counters }).await?;
            outbox.reports.pop_front();
            outbox.answered = sequence;
        }
        Ok(())
    }

    async fn run(self) {
        let mut last = false;
        while !last {
            tokio::time::sleep(FLUSH_INTERVAL).await;
            last = Arc::strong_count(&self.0) == 1;
            if let Err(error) = self.flush().await {
                tracing::warn!(%error, given_up = last, "metered calls are not reported");
            }
        }
    }

    #[doc(hidden)]
    pub fn check_names(tenant: &str, api: &str) -> MqResult<()> {
        let most = Self::NAME_BYTES_MAX;
        for (field, name) in [("tenant", tenant), ("api", api)] {
            if name.is_empty() || name.len() > most || name.contains(char::is_control) {
                let shown = &name[..name.floor_char_boundary(most + 1)];
                return Err(MqError::invalid(format!(
                    "{field} = {shown:?}: give 1 to {most} bytes without control characters"
                )));
            }
        }
        Ok(())
    }
}
