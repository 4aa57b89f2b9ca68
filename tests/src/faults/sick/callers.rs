//! Applications that go on calling during a fault, and what they notice.

use crate::faults::Result;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep};

const PAUSE: Duration = Duration::from_millis(20);
/// Calls that begin so long after a fault show whether the cluster has adapted to it.
const ADAPTED: Duration = Duration::from_secs(10);
/// So long after an overload, all should be normal.
const RECOVERED: Duration = Duration::from_secs(3);
/// The size of the values of [`Recorder::flood`].
pub(super) const FLOOD_BYTES: usize = 63 << 10;

/// What one kind of call has met.
#[derive(Clone, Default)]
pub(super) struct Noticed {
    pub errors: Vec<String>,
    pub longest: Duration,
    adapted: Vec<Duration>,
}

impl Noticed {
    /// The 99th percentile of the waits after the first 10 s.
    pub fn late_p99(&mut self) -> Duration {
        self.adapted.sort_unstable();
        self.adapted.get(self.adapted.len() * 99 / 100).copied().unwrap_or(self.longest)
    }
}

pub(super) type Report = BTreeMap<&'static str, Noticed>;

#[derive(Default)]
struct State {
    fault_began: Option<Instant>,
    fault_ended: Option<Instant>,
    /// While a flood runs, this is in the future.
    calm_from: Option<Instant>,
    is_over: bool,
    report: Report,
}

/// Records the calls of all callers.
#[derive(Clone, Default)]
pub(super) struct Recorder(Arc<Mutex<State>>);

impl Recorder {
    /// Makes one call and pauses. Returns whether the caller should go on.
    pub async fn call(&self, kind: &'static str, call: impl Future<Output = Result<()>>) -> bool {
        let began = Instant::now();
        let result = call.await;
        self.record(kind, began, result);
        sleep(PAUSE).await;
        !self.0.lock().is_over
    }

    fn record(&self, kind: &'static str, began: Instant, result: Result<()>) {
        let State { fault_began, fault_ended, calm_from, report, .. } = &mut *self.0.lock();
        let Some(fault_began) = *fault_began else { return };
        let noticed = report.entry(kind).or_default();
        noticed.errors.extend(result.err().map(|error| error.to_string()));
        noticed.longest = noticed.longest.max(began.elapsed());
        if began >= calm_from.unwrap_or(fault_began + ADAPTED)
            && fault_ended.is_none_or(|ended| began < ended)
        {
            noticed.adapted.push(began.elapsed());
        }
    }

    /// Lets the `callers` warm up, and reports what they notice of `fault` and of its end.
    pub async fn observe(
        self,
        callers: JoinSet<()>,
        fault: impl Future<Output = Result<()>>,
    ) -> Result<Report> {
        sleep(Duration::from_secs(2)).await;
        self.0.lock().fault_began = Some(Instant::now());
        fault.await?;
        self.0.lock().fault_ended = Some(Instant::now());
        sleep(Duration::from_secs(1)).await;
        self.0.lock().is_over = true;
        callers.join_all().await;
        Ok(std::mem::take(&mut self.0.lock().report))
    }

    /// Starts 200 puts a second for 6 s, whatever becomes of them. It begins just after the fault. The
    /// overload lasts until the last of these puts has ended, so the p99 counts from [`RECOVERED`] after that.
    pub(super) async fn flood<F: Future<Output = ()> + Send + 'static>(
        self,
        put: impl Fn(usize) -> F,
    ) {
        self.0.lock().calm_from = Some(Instant::now() + 10 * ADAPTED);
        sleep(Duration::from_millis(2_500)).await;
        let (mut ticks, mut puts) = (interval(Duration::from_millis(5)), JoinSet::new());
        for number in 0..1_200 {
            ticks.tick().await;
            puts.spawn(put(number));
        }
        puts.join_all().await;
        self.0.lock().calm_from = Some(Instant::now() + RECOVERED);
    }
}
