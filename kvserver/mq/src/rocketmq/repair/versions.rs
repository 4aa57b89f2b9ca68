//! Compares the data version of a master's table with the stored one.

use super::records::{changes_between, json};
use bytes::Bytes;
use flotilla_client::rocketmq::Kind;

#[derive(Clone, Debug, Default)]
pub(super) struct Versions {
    /// The stored record.
    pub stored: Option<Bytes>,
    pub stored_ms: u64,
    pub actual_ms: u64,
    /// By how many changes the master's is ahead.
    pub ahead: i64,
    /// How many records of the table differ.
    pub differences: i64,
    /// How many changes `kv mq` has made on the master since the stored version.
    pub uncounted: i64,
    /// The same machine has made the master's version before the stored one. A loss resets the counter,
    /// so a file from before an earlier loss can have a greater one.
    pub is_earlier: bool,
}

impl Versions {
    pub fn new(
        kind: Kind,
        stored: Option<Bytes>,
        actual: Option<Bytes>,
        is_same_machine: bool,
    ) -> Versions {
        let both = [json(&stored), json(&actual)];
        let ahead = changes_between(&stored, &actual, kind == Kind::Topic);
        let [stored_ms, actual_ms] = both.map(|it| it["timestamp"].as_u64().unwrap_or(0));
        let is_earlier = is_same_machine && actual_ms < stored_ms;
        Versions { stored, stored_ms, actual_ms, ahead, is_earlier, ..Versions::default() }
    }

    /// Each change raises the counter. A table that has lost something has more differences than its
    /// counter explains, however many topics were created on demand since.
    pub fn explains_all(&self) -> bool {
        self.ahead >= self.differences.max(1)
    }

    /// Whether the master has loaded an older file, or none.
    pub fn has_gone_back(&self) -> bool {
        self.ahead < 0 || (self.is_earlier && !self.explains_all())
    }

    /// Whether the process that has started at `boot_ms` has begun the table without a file.
    pub fn is_begun_again(&self, boot_ms: u64) -> bool {
        // A broker creates its tables shortly before it notes the time of its start.
        const START_MS: u64 = 60_000;
        self.ahead <= 0
            && self.stored_ms != 0
            && self.actual_ms != self.stored_ms
            && !self.is_earlier
            && boot_ms <= self.actual_ms.saturating_add(START_MS)
    }
}
