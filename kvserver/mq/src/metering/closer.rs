//! The job that closes windows, on the elected server only.

use super::ledger::Ledger;
use super::window::{self, OpenWindow};
use crate::log::Cursor;
use flotilla_client::LockGuard;
use flotilla_client::mq::{MqError, MqResult, pb};
use prometheus::IntCounter;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const LEASE: Duration = Duration::from_secs(3);
/// The longest time between two looks at reports and policy; also the pause after a failure.
const PAUSE: Duration = Duration::from_secs(1);

pub struct Closer {
    pub ledger: Ledger,
    pub server: String,
    pub closed: IntCounter,
}

impl Closer {
    /// Campaigns and leads, term after term.
    pub async fn run(self) {
        loop {
            if let Err(error) = self.term().await {
                tracing::warn!(%error, "this server closes no metering windows for now");
            }
            sleep(PAUSE).await;
        }
    }

    async fn term(&self) -> MqResult<()> {
        let leader = self.ledger.election().campaign(self.server.clone(), LEASE).await?;
        tracing::info!(term = leader.token(), "this server closes the metering windows");
        tokio::select! {
            () = leader.lost() => Err(MqError::fenced(format!("term {} is over", leader.token()))),
            ended = self.lead(&leader) => ended,
        }
    }

    async fn lead(&self, leader: &LockGuard) -> MqResult<()> {
        // Whoever created the first log may have died before the second.
        self.ledger.create().await?;
        loop {
            let progress = self.ledger.progress().await?;
            self.ledger.windows.tidy(0).await?;
            self.ledger.reports.tidy(progress.last.end_report).await?;
            let open = OpenWindow::after(&progress.last, progress.head.end.index);
            self.ledger.close(leader, self.fill(open).await?).await?;
            self.closed.inc();
        }
    }

    /// Adds reports until the window is due or full. Its time runs from when this server saw its
    /// first report, on the monotonic clock.
    async fn fill(&self, mut open: OpenWindow) -> MqResult<pb::UsageWindow> {
        let reports = &self.ledger.reports;
        let mut cursor = Cursor::new(reports, reports.head().await?, Some(open.totals.end_report))?;
        let mut entries = Vec::new();
        while entries.is_empty() {
            entries = cursor.follow().await?;
        }
        let opened = Instant::now();
        loop {
            for entry in entries {
                open.add(window::decode(&entry)?.counters, entry.time_ms);
                if open.is_full() {
                    return Ok(open.close());
                }
            }
            if cursor.index == cursor.head.end.index {
                let length = Duration::from_millis(self.ledger.progress().await?.window_ms);
                match length.checked_sub(opened.elapsed()) {
                    Some(left) => sleep(left.min(PAUSE)).await,
                    None => return Ok(open.close()),
                }
            }
            entries = cursor.page().await?;
        }
    }
}
