//! The table `[check]`: the comparison of replicas.

use serde::{Deserialize, Serialize};

const DAY_MS: u64 = 24 * 60 * 60 * 1_000;

/// The table `[check]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CheckSettings {
    /// How often the replicas of each region that this store leads are compared in the background:
    /// 1 s to 365 days. 0 turns that off. The first comparison comes one hour after the store's start,
    /// or after this interval if it is shorter. A restart does not begin this wait again.
    /// Default: `"1d"`.
    pub interval_ms: u64,
    /// How fast this store reads data for background comparisons, at least 1 KiB per second. It reads
    /// one region at a time. Default: `"8 MiB"`.
    pub bytes_per_second: u64,
    /// How long a replica may take to hash its region: 1 s to 1 day. A slower replica is not compared.
    /// Default: `"10m"`.
    pub timeout_ms: u64,
    /// The total size of the files in which this store keeps the data of replicas that differ. If a
    /// replica's data does not fit, the replica is reported but not quarantined. Default: `"1 GiB"`.
    pub kept_bytes_max: u64,
}

impl Default for CheckSettings {
    fn default() -> Self {
        CheckSettings {
            interval_ms: DAY_MS,
            bytes_per_second: 8 << 20,
            timeout_ms: 10 * 60 * 1_000,
            kept_bytes_max: 1 << 30,
        }
    }
}

impl CheckSettings {
    /// The error names the field, its value and the allowed range.
    pub(super) fn validate(&self) -> Result<(), String> {
        let interval = ("interval_ms", self.interval_ms, 1_000, 365 * DAY_MS);
        let others = [
            ("bytes_per_second", self.bytes_per_second, 1 << 10, 1 << 40),
            ("timeout_ms", self.timeout_ms, 1_000, DAY_MS),
        ];
        let mut ranges = others.into_iter().chain((self.interval_ms != 0).then_some(interval));
        match ranges.find(|(_, value, low, high)| value < low || value > high) {
            Some((field, value, low, high)) => {
                Err(format!("{field} = {value}: must be from {low} to {high}"))
            }
            None => Ok(()),
        }
    }
}
