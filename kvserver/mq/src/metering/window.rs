//! The sums of the open window.

use crate::log::BATCH_BYTES_MAX;
use flotilla_client::mq::{MqError, MqResult, UsageRecorder, pb};
use prost::Message;
use std::collections::BTreeMap;

/// What a counter takes at most beside its names.
const COUNTER_BYTES: usize = 20;
const REPORT_BYTES_MAX: usize =
    UsageRecorder::REPORT_COUNTERS_MAX * (2 * UsageRecorder::NAME_BYTES_MAX + COUNTER_BYTES);
/// With one more report the sums are still exact as JSON's numbers.
const CALLS_MAX: u64 = 1 << 52;

pub struct OpenWindow {
    /// All but the counters.
    pub totals: pb::UsageWindow,
    counters: BTreeMap<(String, String), u64>,
    bytes: usize,
}

/// The body of an entry of either log.
pub fn decode(entry: &pb::LogEntry) -> MqResult<pb::UsageWindow> {
    pb::UsageWindow::decode(&entry.body[..]).map_err(|error| {
        MqError::refused(format!("entry {} of a metering log is damaged: {error}", entry.index))
    })
}

impl OpenWindow {
    /// The window with this number, which follows `last`.
    pub fn after(last: &pb::UsageWindow, window: u64) -> OpenWindow {
        let (first_report, end_report, end_ms) = (last.end_report, last.end_report, last.end_ms);
        let totals =
            pb::UsageWindow { window, first_report, end_report, end_ms, ..Default::default() };
        OpenWindow { totals, counters: BTreeMap::new(), bytes: 0 }
    }

    pub fn is_empty(&self) -> bool {
        self.totals.first_report == self.totals.end_report
    }

    /// Whether another report might not fit.
    pub fn is_full(&self) -> bool {
        self.bytes + REPORT_BYTES_MAX > BATCH_BYTES_MAX as usize || self.totals.calls > CALLS_MAX
    }

    /// Adds the next report.
    pub fn add(&mut self, counters: Vec<pb::UsageCounter>, time_ms: u64) {
        self.totals.end_ms = self.totals.end_ms.max(time_ms);
        if self.is_empty() {
            self.totals.start_ms = self.totals.end_ms;
        }
        self.totals.end_report += 1;
        for pb::UsageCounter { tenant, api, calls } in counters {
            self.totals.calls += calls;
            *self.counters.entry((tenant, api)).or_insert_with_key(|(tenant, api)| {
                self.bytes += tenant.len() + api.len() + COUNTER_BYTES;
                0
            }) += calls;
        }
    }

    pub fn close(self) -> pb::UsageWindow {
        let counter = |((tenant, api), calls)| pb::UsageCounter { tenant, api, calls };
        let counters = self.counters.into_iter().map(counter).collect();
        pb::UsageWindow { counters, ..self.totals }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counter(name: &str, calls: u64) -> pb::UsageCounter {
        pb::UsageCounter { tenant: name.into(), api: name.into(), calls }
    }

    #[test]
    fn reports_count_whatever_their_clocks_say() {
        let last = pb::UsageWindow { end_report: 7, end_ms: 500, ..Default::default() };
        let mut open = OpenWindow::after(&last, 3);
        for (name, time_ms) in [("b", 0), ("a", 9_000), ("b", 600)] {
            open.add(vec![counter(name, 2)], time_ms);
        }
        let window = open.close();
        assert_eq!(window.counters, [counter("a", 2), counter("b", 4)]);
        assert_eq!((window.first_report, window.end_report, window.calls), (7, 10, 6));
        assert_eq!((window.start_ms, window.end_ms), (500, 9_000));
    }

    #[test]
    fn a_full_window_fits_into_an_entry() {
        let mut open = OpenWindow::after(&pb::UsageWindow::default(), 0);
        let mut counters = (0..10_000).map(|n| counter(&format!("{n:128}"), u32::MAX.into()));
        while !open.is_full() {
            open.add(vec![counters.next().unwrap()], 0);
        }
        open.add(counters.take(UsageRecorder::REPORT_COUNTERS_MAX - 1).collect(), 0);
        assert!(open.close().encoded_len() as u64 <= BATCH_BYTES_MAX);
    }
}
