//! The options of the database, of its column families, and of SST files that it ingests.

use super::is_data_family;
use flotilla_server::process::descriptors;
use rocksdb::{BlockBasedOptions, Cache, DBCompressionType, DBRecoveryMode, LogLevel, Options};

/// A miss reads, checks and decompresses one block. Smaller ones need a larger index in the cache.
const BLOCK_BYTES: usize = 8 << 10;
/// Small: inserting into a large memtable misses the cache. A put in batches of 100 over a million
/// keys takes 1.8 µs of CPU with 16 MiB, 2.2 with 64 MiB.
const WRITE_BUFFER_BYTES: usize = 16 << 20;
const FILE_BYTES_MAX: u64 = 64 << 20;
/// The upper limit of [`compaction_bytes_max`]; RocksDB's default.
pub(crate) const COMPACTION_BYTES_MAX: u64 = 25 * FILE_BYTES_MAX;
/// Each checkpoint spans all keys, so a compaction of level 0 rewrites the whole next level. With
/// RocksDB's default of 4 files, it does so twice as often. A read checks one filter for each file.
const LEVEL_0_COMPACTION_FILES: i32 = 8;
/// With more files in level 0, a checkpoint waits for compactions, and soon all writes wait too. The
/// checkpoints during one compaction must stay below it, and with small records that takes a minute.
pub(super) const LEVEL_0_FILES_MAX: u64 = 64;
const BLOOM_BITS_PER_KEY: f64 = 10.0;
const BYTES_PER_SYNC: u64 = 1 << 20;
/// RocksDB would preallocate 70 MiB of disk space for each new WAL file, which may be all that is
/// left.
const NO_PREALLOCATION: &str = "allow_fallocate=false";
/// Removes the blocks of deleted files from the cache. Otherwise a few records that are overwritten
/// and read again and again fill the whole cache with their old versions. This value checks every block.
/// With 300, RocksDB gives up on a file whose first 20 blocks are not cached.
const UNCACHE_DELETED_FILES: &str = "uncache_aggressiveness=10000";
/// For the lower levels, whose files live long.
pub(super) const COMPRESSION: DBCompressionType = DBCompressionType::Lz4;

pub(super) fn db_options() -> Result<Options, rocksdb::Error> {
    let mut options = Options::default().get_options_from_string(NO_PREALLOCATION)?;
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    // Flushed files of both column families then show the same moment, even if the WAL is lost.
    options.set_atomic_flush(true);
    // One flush and one compaction: the disk's reserve has space for only one compaction.
    options.set_max_background_jobs(2);
    options.set_max_subcompactions(compaction_threads(flotilla_base::cores::count()));
    options.set_max_total_wal_size(16 * WRITE_BUFFER_BYTES as u64);
    // Write back steadily, so that a sync finds little left.
    options.set_bytes_per_sync(BYTES_PER_SYNC);
    options.set_wal_bytes_per_sync(BYTES_PER_SYNC);
    options.set_max_open_files(open_files_max());
    options.set_keep_log_file_num(2);
    options.set_log_level(LogLevel::Warn);
    Ok(options)
}

/// The threads that share a compaction of level 0, or a manual one.
fn compaction_threads(cores: usize) -> u32 {
    u32::try_from(cores / 4).unwrap_or(u32::MAX).max(1)
}

/// SST files that are kept open: a quarter of the files that the process may open. Connections and
/// the Raft log need the rest.
fn open_files_max() -> i32 {
    let files = descriptors::limit() / 4;
    i32::try_from(files).unwrap_or(i32::MAX).clamp(32, 1_024)
}

/// The size of the *base level* on a disk of `disk_bytes`: the level into which level 0 is compacted.
///
/// Each compaction out of it rewrites much of the next level. A base level that holds several
/// compactions of level 0 makes that rare. But a full disk can free space only if the base level fits
/// into its reserve, so it takes a quarter to a half of the default reserve, and at most half of a
/// reserve that is set. Only a small disk gets less than 256 MiB, because a smaller base level means
/// many small files. A reserve of 0 is turned off.
pub(super) fn base_level_bytes(disk_bytes: u64, reserve_bytes: Option<u64>) -> u64 {
    let fitting = reserve_bytes.filter(|bytes| *bytes > 0).map_or(u64::MAX, |bytes| bytes / 2);
    (disk_bytes / 80).min(fitting).clamp(256 << 20, 1 << 30).min(disk_bytes / 16).max(8 << 20)
}

/// About how much one compaction below the base level reads. That is less than the reserve, so
/// the compaction fits even if it frees nothing.
pub(super) fn compaction_bytes_max(base_level_bytes: u64) -> u64 {
    (base_level_bytes / 2 * 3).min(COMPACTION_BYTES_MAX)
}

/// The options of `data` that change while compactions are paused for lack of space.
pub(super) fn pause_options(paused: bool, base_level_bytes: u64) -> [(&'static str, String); 3] {
    // Steps are smaller, because only a part of the reserve may be free.
    // A snapshot's files are compressed, and would grow on their way into an uncompressed base level.
    let (step_bytes, base_level) = match paused {
        true => (base_level_bytes / 4, "kLZ4Compression"),
        false => (compaction_bytes_max(base_level_bytes), "kNoCompression"),
    };
    [
        ("disable_auto_compactions", paused.to_string()),
        ("max_compaction_bytes", step_bytes.to_string()),
        ("compression_per_level", format!("kNoCompression:{base_level}:kLZ4Compression")),
    ]
}

/// The smallest reserve into which the compactions fit, if the database was opened with these sizes.
pub fn reserve_bytes_min(disk_bytes: u64, reserve_bytes: Option<u64>) -> u64 {
    compaction_bytes_max(base_level_bytes(disk_bytes, reserve_bytes))
}

pub(super) fn family_options(
    name: &str,
    cache: &Cache,
    base_level_bytes: u64,
) -> Result<Options, rocksdb::Error> {
    let mut table = table_options();
    table.set_block_cache(cache);
    // Filters and indexes are cached whole: cut into blocks they cost a quarter of the gets.
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);

    let mut options = Options::default().get_options_from_string(UNCACHE_DELETED_FILES)?;
    options.set_block_based_table_factory(&table);
    // The first two levels are rewritten soon: compressing them costs more than it saves.
    options.set_compression_type(COMPRESSION);
    options.set_min_level_to_compress(2);
    options.set_max_compaction_bytes(compaction_bytes_max(base_level_bytes));
    options.set_write_buffer_size(WRITE_BUFFER_BYTES);
    options.set_max_write_buffer_number(4);
    if is_data_family(name) {
        options.set_level_zero_file_num_compaction_trigger(LEVEL_0_COMPACTION_FILES);
        options.set_level_zero_slowdown_writes_trigger(LEVEL_0_FILES_MAX as i32);
        options.set_level_zero_stop_writes_trigger(LEVEL_0_FILES_MAX as i32 + 16);
        options.set_max_bytes_for_level_base(base_level_bytes);
        // A compaction below the base level rewrites about eleven files, which must fit into the reserve.
        options.set_target_file_size_base((base_level_bytes / 8).min(FILE_BYTES_MAX));
    }
    Ok(options)
}

/// For files of `data` that are made outside of the database.
pub(super) fn file_options(compression: DBCompressionType) -> Options {
    let mut options = Options::default();
    options.set_block_based_table_factory(&table_options());
    options.set_compression_type(compression);
    options.set_bytes_per_sync(BYTES_PER_SYNC);
    options
}

fn table_options() -> BlockBasedOptions {
    let mut table = BlockBasedOptions::default();
    table.set_block_size(BLOCK_BYTES);
    table.set_bloom_filter(BLOOM_BITS_PER_KEY, false);
    // A get finds its record in a block by a hash, without the cache misses of a binary search.
    table.set_data_block_index_type(rocksdb::DataBlockIndexType::BinaryAndHash);
    table
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::{RocksEngine, RocksLimits};
    use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
    use rocksdb::{SstFileWriter, WriteBatch};
    use std::fs::DirEntry;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn what_fits_into_the_cache_is_read_once_however_many_records_a_file_holds() {
        const RECORDS: u64 = 2_000_000;
        let dir = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(dir.path()).unwrap();
        let file = dir.path().join("records.sst");
        let options = file_options(DBCompressionType::None);
        let mut writer = SstFileWriter::create(&options);
        writer.open(&file).unwrap();
        for number in 0..RECORDS {
            writer.put(number.to_be_bytes(), b"a value").unwrap();
        }
        writer.finish().unwrap();
        engine.ingest_files(&[&file], "take over the records").unwrap();

        // In a far-spread order, each block many times.
        let spread = (0..RECORDS / 10).map(|i| i * 7_919_993 % RECORDS);
        let get = |number: u64| engine.get_data(&number.to_be_bytes()).unwrap();
        assert!(spread.clone().all(|number| get(number).is_some()));
        set_perf_stats(PerfStatsLevel::EnableCount);
        let mut counts = PerfContext::default();
        counts.reset();
        assert!(spread.clone().all(|number| get(number).is_some()));
        assert!(counts.metric(PerfMetric::BlockCacheHitCount) >= RECORDS / 10);
        assert_eq!(counts.metric(PerfMetric::BlockReadCount), 0);
    }

    #[test]
    fn the_cache_does_not_keep_the_blocks_of_deleted_files() {
        const RECORDS: u64 = 1_000;
        /// The first blocks of each file are not cached.
        const UNREAD: usize = 600;
        const VALUE: [u8; 1_000] = [b'v'; 1_000];
        let dir = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(dir.path()).unwrap();
        let keys = (0..RECORDS).map(u64::to_be_bytes);
        for _ in 0..10 {
            keys.clone().for_each(|key| engine.db.put_cf(engine.families().0, key, VALUE).unwrap());
            assert!(engine.compact(&[0], &[]).unwrap());
            assert!(keys.clone().skip(UNREAD).all(|key| engine.get_data(&key).unwrap().is_some()));
        }
        let (live, cached) = ((RECORDS as usize - UNREAD) * VALUE.len(), engine.cache.get_usage());
        assert!((live..3 * live).contains(&cached), "{cached} bytes are cached");
    }

    #[test]
    fn a_compaction_takes_a_quarter_of_the_cores() {
        assert_eq!([1, 8, 12, 64].map(compaction_threads), [1, 2, 3, 16]);
    }

    #[test]
    fn only_a_large_disk_gets_a_large_base_level() {
        let mib = [1_u64, 20, 40, 4_000].map(|gib| base_level_bytes(gib << 30, None) >> 20);
        assert_eq!(mib, [64, 256, 512, 1_024]);
    }

    #[test]
    fn compactions_on_a_large_disk_fit_into_a_reserve_that_is_set() {
        let dir = tempfile::tempdir().unwrap();
        let base_level = |reserve_mib: u64| {
            let disk_reserve_bytes = Some(reserve_mib << 20);
            let limits = RocksLimits { cache_bytes: 16 << 20, disk_reserve_bytes };
            RocksEngine::open_for_disk(dir.path(), limits, 4 << 40).unwrap().base_level_bytes
        };
        for reserve_mib in [512, 1_024, 1_500, 4_096] {
            let bytes = compaction_bytes_max(base_level(reserve_mib));
            assert!(bytes < reserve_mib << 20, "{bytes} bytes with {reserve_mib} MiB");
        }
        assert_eq!([0, 1].map(|reserve_mib| base_level(reserve_mib) >> 20), [1_024, 256]);
    }

    #[test]
    fn files_take_no_room_before_there_is_anything_in_them() {
        let dir = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(dir.path()).unwrap();
        let mut batch = WriteBatch::default();
        batch.put_cf(engine.families().0, b"key", b"value");
        engine.write_synced(batch).unwrap();
        let taken = |entry: std::io::Result<DirEntry>| entry.unwrap().metadata().unwrap().blocks();
        let taken: u64 = std::fs::read_dir(dir.path()).unwrap().map(taken).sum();
        assert!(taken * 512 < 1 << 20, "{taken} blocks of 512 bytes");
    }
}
