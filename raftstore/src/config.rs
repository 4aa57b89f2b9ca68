//! Settings of one store's engine.

use serde::{Deserialize, Serialize};

/// An entry, and a command, at most: a message between stores holds 8 MiB, its frame included.
pub(crate) const ENTRY_BYTES_MAX: usize = 7 << 20;
/// A block of a snapshot, at most: the files of snapshots have places of this size.
pub(crate) const BLOCK_BYTES_MAX: usize = 1 << 20;
/// Limit of the settings that are numbers of threads.
const THREADS_MAX: u64 = 256;
/// A longer tick is a mistake: groups would be without a leader for hours.
const TICK_INTERVAL_MS_MAX: u64 = 60_000;
/// The same limit for an election timeout, in ticks.
const ELECTION_TICKS_MAX: usize = 1_000;
/// Limit of the shortest election timeout: a group may be without a leader for that long.
const ELECTION_MS_MAX: u64 = 600_000;

/// All settings; every field has a default, unknown fields are refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Shard threads; each owns the groups with `group % shards` of its number. Default 1, at most
    /// 256.
    pub shards: usize,
    /// One tick in milliseconds, at most a minute. Default 100. All times below count in ticks.
    pub tick_interval_ms: u64,
    /// A follower campaigns after this many ticks of silence, randomized up to twice as many.
    /// Default 10 (1 s to 2 s), at most 1000 and ten minutes. Shorter: faster recovery, more false
    /// elections.
    pub election_ticks: usize,
    /// A leader's heartbeat interval in ticks. Default 2. Must be below `election_ticks`.
    pub heartbeat_ticks: usize,
    /// After this many ticks without work a leader hibernates its group: no heartbeats and no ticks
    /// until something happens. 0 = never. Default 30.
    pub hibernate_ticks: u64,
    /// Many appends in flight to a follower; off = one. Default on.
    pub pipeline: bool,
    /// The commands of one group in one round are packed into entries of about this size. Default 1
    /// MiB, at most 7 MiB: a larger entry would not fit into a message between stores.
    pub entry_bytes_max: usize,
    /// Longest accepted command. Default 6 MiB, which is enough for a client's batch of 4 MiB with
    /// its framing; at most 7 MiB.
    pub command_bytes_max: usize,
    /// Commands of all groups that are proposed and not yet answered, in bytes; beyond it
    /// callers get `Busy`. Default 64 MiB.
    pub proposal_bytes_max: usize,
    /// The same for one group, so that a group without progress leaves the rest to others. Default
    /// 32 MiB.
    pub group_proposal_bytes_max: usize,
    /// Entries of one group that are not yet committed, in bytes; beyond it callers get `Busy`.
    /// Default 16 MiB.
    pub group_uncommitted_bytes_max: u64,
    /// Entries in the apply queue of the whole store, in bytes, divided equally among the shards;
    /// beyond it committed entries wait in the log and callers get `Busy`. Default 64 MiB.
    pub apply_queue_bytes_max: usize,
    /// The same for one group. Default 32 MiB.
    pub group_apply_bytes_max: usize,
    /// Size of the entry cache of the whole store, in bytes: persisted entries that are kept in
    /// memory for followers and apply. Divided equally among the shards, and within a shard among
    /// its groups. Default 64 MiB. Entries that are not yet persisted always stay.
    pub entry_cache_bytes_max: usize,
    /// Limit of the entry cache of one group. Default 32 MiB.
    pub group_entry_cache_bytes_max: usize,
    /// Log writes of one or two commands and fewer bytes than this are done by the shard's own
    /// thread while the log thread is idle; 0 = always by the log thread. Default 4096. This
    /// shortens the latency of a single put.
    pub inline_bytes_max: usize,
    /// The same for applies. Default 4096; 256 KiB on machines with one or two cores, where a
    /// second thread cannot run in parallel and waking it costs more than it saves.
    pub inline_apply_bytes_max: usize,
    /// Groups of a shard that may have an uncommitted small entry at the same time. The other
    /// groups collect commands until one of them is committed. Default 64. Most of the cost of a
    /// small entry is fixed, so many busy groups are faster with fewer, larger entries.
    pub small_entries_max: usize,
    /// Bytes of live log of the whole store, with 80 bytes added for each entry. Writes get `Busy`
    /// at 7/8 of it; commands that only free space at all of it, because the log can
    /// only be truncated after commands that trim the state machine. Default 4 GiB.
    pub log_bytes_max: u64,
    /// Messages from other stores waiting for one shard; beyond it they are dropped. Default 16384.
    pub inbox_messages_max: usize,
    /// How often the state machine is synced, in milliseconds, so that the log can be truncated.
    /// Default 2000. The interval grows when a sync takes long, as long as a replay of the log
    /// stays short.
    pub sync_interval_ms: u64,
    /// A log sync that takes longer than this, in milliseconds, is slow. A store whose syncs are
    /// slow on average for `slow_sync_s` seconds in a row transfers its leaderships to stores that
    /// are not slow. It takes none until its syncs were faster than half of this for twice as long.
    /// 0 = never. Default 500.
    pub slow_sync_ms: u64,
    /// See `slow_sync_ms`. Default 10. Shorter: a slow disk is detected sooner, but short stalls
    /// also move leaders.
    pub slow_sync_s: u64,
    /// A group's log is truncated once this many entries are durable in all state machines. Default
    /// 1024.
    pub truncate_entries_min: u64,
    /// Entries of a group's log that are kept for a member that lags or is down. Beyond it half of
    /// them are removed, and that member needs a snapshot. Default 1,000,000.
    pub group_log_entries_max: u64,
    /// The same in bytes, counted as in `log_bytes_max`. Default 256 MiB. When the store's log
    /// reaches 3/4 of `log_bytes_max`, the largest logs are truncated as if they had reached this
    /// limit.
    pub group_log_bytes_max: u64,
    /// Bytes of one block of a snapshot; each block has its own checksum. Default and maximum 1
    /// MiB.
    pub snapshot_block_bytes: usize,
    /// Threads that make snapshots, each one at a time. Default 1, at most 256.
    pub snapshot_makes_max: usize,
    /// Threads that receive snapshots, each one at a time; installs are always one at a time.
    /// Default 2, at most 256.
    pub snapshot_receives_max: usize,
    /// Rate limit in bytes per second, one each for all snapshots that are made, received and
    /// installed here. Default 128 MiB. Higher: snapshots finish sooner and slow other groups more.
    pub snapshot_bytes_per_second: u64,
    /// Bytes of all snapshots on this store's disk, made or received. A snapshot that does not fit
    /// is not made or fetched until others are deleted. Default 32 GiB; must be at least the size
    /// of the largest group, or that group cannot be transferred.
    pub snapshot_disk_bytes_max: u64,
    /// Interval in seconds at which a leader makes a snapshot of each group that was written to, so
    /// that one is ready when a follower needs it. 0 = only when one is needed. Default 0.
    pub snapshot_interval_s: u64,
    /// After this many ticks a snapshot is offered again to a follower that has not installed it.
    /// Default 50.
    pub snapshot_retry_ticks: u64,
    /// Ticks for which a snapshot is kept for other followers after its last use. Default 600.
    pub snapshot_keep_ticks: u64,
    /// A leader replaces a damaged replica by a new one on the same store
    /// if the group has a quorum without it. Default true.
    pub rebuild_damaged: bool,
}

impl Default for Config {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Config {
            shards: 1,
            tick_interval_ms: 100,
            election_ticks: 10,
            heartbeat_ticks: 2,
            hibernate_ticks: 30,
            pipeline: true,
            entry_bytes_max: 1 << 20,
            command_bytes_max: 6 << 20,
            proposal_bytes_max: 64 << 20,
            group_proposal_bytes_max: 32 << 20,
            group_uncommitted_bytes_max: 16 << 20,
            apply_queue_bytes_max: 64 << 20,
            group_apply_bytes_max: 32 << 20,
            entry_cache_bytes_max: 64 << 20,
            group_entry_cache_bytes_max: 32 << 20,
            inline_bytes_max: 4 << 10,
            inline_apply_bytes_max: if cores <= 2 { 256 << 10 } else { 4 << 10 },
            small_entries_max: 64,
            log_bytes_max: 4 << 30,
            inbox_messages_max: 16_384,
            sync_interval_ms: 2_000,
            slow_sync_ms: 500,
            slow_sync_s: 10,
            truncate_entries_min: 1_024,
            group_log_entries_max: 1_000_000,
            group_log_bytes_max: 256 << 20,
            snapshot_block_bytes: 1 << 20,
            snapshot_makes_max: 1,
            snapshot_receives_max: 2,
            snapshot_bytes_per_second: 128 << 20,
            snapshot_disk_bytes_max: 32 << 30,
            snapshot_interval_s: 0,
            snapshot_retry_ticks: 50,
            snapshot_keep_ticks: 600,
            rebuild_damaged: true,
        }
    }
}

impl Config {
    /// A shard's part of [`Config::apply_queue_bytes_max`].
    pub(crate) fn shard_apply_bytes_max(&self) -> usize {
        (self.apply_queue_bytes_max / self.shards).max(1)
    }

    /// Bytes of the entry cache for each of the `groups` of a shard.
    pub(crate) fn group_cache_bytes(&self, groups: usize) -> usize {
        let part = self.entry_cache_bytes_max / self.shards / groups.max(1);
        part.min(self.group_entry_cache_bytes_max)
    }

    /// Checks ranges and relations; the error names the field, its value and what is allowed.
    pub fn validate(&self) -> Result<(), String> {
        let positive = [
            ("shards", self.shards as u64),
            ("tick_interval_ms", self.tick_interval_ms),
            ("heartbeat_ticks", self.heartbeat_ticks as u64),
            ("entry_bytes_max", self.entry_bytes_max as u64),
            ("command_bytes_max", self.command_bytes_max as u64),
            ("proposal_bytes_max", self.proposal_bytes_max as u64),
            ("group_proposal_bytes_max", self.group_proposal_bytes_max as u64),
            ("group_uncommitted_bytes_max", self.group_uncommitted_bytes_max),
            ("apply_queue_bytes_max", self.apply_queue_bytes_max as u64),
            ("group_apply_bytes_max", self.group_apply_bytes_max as u64),
            ("small_entries_max", self.small_entries_max as u64),
            ("inbox_messages_max", self.inbox_messages_max as u64),
            ("sync_interval_ms", self.sync_interval_ms),
            ("slow_sync_s", self.slow_sync_s),
            ("group_log_entries_max", self.group_log_entries_max),
            ("group_log_bytes_max", self.group_log_bytes_max),
            ("snapshot_block_bytes", self.snapshot_block_bytes as u64),
            ("snapshot_makes_max", self.snapshot_makes_max as u64),
            ("snapshot_receives_max", self.snapshot_receives_max as u64),
            ("snapshot_bytes_per_second", self.snapshot_bytes_per_second),
            ("snapshot_disk_bytes_max", self.snapshot_disk_bytes_max),
            ("snapshot_retry_ticks", self.snapshot_retry_ticks),
        ];
        if let Some((field, _)) = positive.iter().find(|(_, value)| *value == 0) {
            return Err(format!("{field} = 0: must be at least 1"));
        }
        if self.election_ticks <= self.heartbeat_ticks {
            return Err(format!(
                "election_ticks = {}: must be greater than heartbeat_ticks = {}",
                self.election_ticks, self.heartbeat_ticks
            ));
        }
        let message = " (a message between stores holds 8 MiB)";
        let limited = [
            ("tick_interval_ms", self.tick_interval_ms, TICK_INTERVAL_MS_MAX, " (a minute)"),
            ("election_ticks", self.election_ticks as u64, ELECTION_TICKS_MAX as u64, ""),
            ("shards", self.shards as u64, THREADS_MAX, ""),
            ("snapshot_makes_max", self.snapshot_makes_max as u64, THREADS_MAX, ""),
            ("snapshot_receives_max", self.snapshot_receives_max as u64, THREADS_MAX, ""),
            ("entry_bytes_max", self.entry_bytes_max as u64, ENTRY_BYTES_MAX as u64, message),
            ("command_bytes_max", self.command_bytes_max as u64, ENTRY_BYTES_MAX as u64, message),
        ];
        for (field, value, most, why) in limited {
            if value > most {
                return Err(format!("{field} = {value}: at most {most}{why}"));
            }
        }
        let election_ms = self.tick_interval_ms * self.election_ticks as u64;
        if election_ms > ELECTION_MS_MAX {
            return Err(format!(
                "election_ticks = {} with tick_interval_ms = {}: a group would be without a leader for \
                 {election_ms} ms and longer, at most {ELECTION_MS_MAX} (ten minutes)",
                self.election_ticks, self.tick_interval_ms
            ));
        }
        if self.snapshot_block_bytes > BLOCK_BYTES_MAX {
            return Err(format!(
                "snapshot_block_bytes = {}: at most {BLOCK_BYTES_MAX}",
                self.snapshot_block_bytes
            ));
        }
        if self.log_bytes_max < 16 << 20 {
            return Err(format!("log_bytes_max = {}: at least {}", self.log_bytes_max, 16 << 20));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_would_stop_a_group_are_refused() {
        type Set = fn(&mut Config, u64);
        let limits: [(&str, u64, Set); 7] = [
            ("shards", 256, |config, value| config.shards = value as usize),
            ("snapshot_makes_max", 256, |config, value| config.snapshot_makes_max = value as usize),
            ("snapshot_receives_max", 256, |config, value| {
                config.snapshot_receives_max = value as usize;
            }),
            ("entry_bytes_max", 7 << 20, |config, value| config.entry_bytes_max = value as usize),
            ("command_bytes_max", 7 << 20, |config, value| {
                config.command_bytes_max = value as usize;
            }),
            ("tick_interval_ms", 60_000, |config, value| config.tick_interval_ms = value),
            ("election_ticks", 1_000, |config, value| config.election_ticks = value as usize),
        ];
        for (field, limit, set) in limits {
            let with = |value: u64| {
                let mut config = Config::default();
                set(&mut config, value);
                config.validate()
            };
            assert_eq!((with(limit - 1), with(limit)), (Ok(()), Ok(())), "{field}");
            for value in [limit + 1, 64 << 20, 10_000_000_000_000_000] {
                let why = with(value).unwrap_err();
                assert!(why.starts_with(&format!("{field} = {value}: at most {limit}")), "{why}");
            }
        }
        let slow =
            |ticks| Config { tick_interval_ms: 60_000, election_ticks: ticks, ..Config::default() };
        assert_eq!(slow(10).validate(), Ok(()));
        let why = slow(11).validate().unwrap_err();
        assert!(why.starts_with("election_ticks = 11 with tick_interval_ms = 60000: "), "{why}");
    }
}
