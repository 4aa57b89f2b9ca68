//! Opens the database: finds its column families, checks its format, and removes what an
//! interrupted rewrite has left.

use super::damage::is_damage;
use super::options::{base_level_bytes, compaction_bytes_max, db_options, family_options};
use super::system_changes::SystemChanges;
use super::{
    DATA, DATA_KEY, FORMAT, FORMAT_KEY, FORMAT_REWRITTEN, RocksEngine, SYSTEM, checkpoint, ingest,
    is_data_family, read,
};
use crate::engine::{CACHE_BYTES, OpenError, RocksLimits};
use bytes::Bytes;
use flotilla_raftstore::disk::file_system_bytes;
use flotilla_raftstore::page_cache;
use parking_lot::Mutex;
use rocksdb::{Cache, ColumnFamilyDescriptor, DB, ErrorKind, ReadOptions, WriteOptions};
use std::collections::BTreeMap;
use std::path::Path;

const DEFAULT: &str = "default";

impl RocksEngine {
    /// Opens the database in `dir`, which is created when it is not there.
    pub fn open(dir: &Path) -> Result<RocksEngine, OpenError> {
        Self::open_with(dir, RocksLimits::with_caches(CACHE_BYTES / 2))
    }

    /// The same within `limits`. Its only cache is the block cache.
    pub fn open_with(dir: &Path, limits: RocksLimits) -> Result<RocksEngine, OpenError> {
        let disk_bytes = file_system_bytes(dir).map_err(|e| OpenError::io(dir, e))?;
        Self::open_for_disk(dir, limits, disk_bytes)
    }

    /// The same with levels and files that suit a disk of `disk_bytes`.
    pub(super) fn open_for_disk(
        dir: &Path,
        limits: RocksLimits,
        disk_bytes: u64,
    ) -> Result<RocksEngine, OpenError> {
        flotilla_base::private::create_dir(dir).map_err(|e| OpenError::io(dir, e))?;
        page_cache::sync_and_drop_database(dir).map_err(|e| OpenError::io(dir, e))?;
        let options = db_options().map_err(|e| open_error(dir, e))?;
        // A newer version may have more column families: all must be named to open the database and
        // read its format.
        let mut names = vec![DEFAULT.to_owned(), SYSTEM.to_owned()];
        if dir.join("CURRENT").exists() {
            let found = DB::list_cf(&options, dir).map_err(|e| open_error(dir, e))?;
            names.extend(found.into_iter().filter(|n| ![DEFAULT, SYSTEM].contains(&&**n)));
        }
        if !names.iter().any(|name| is_data_family(name)) {
            names.push(DATA.to_owned());
        }
        // This cache has few shards. The LRU cache has 64, and never keeps what is larger than a
        // shard, such as the filter of a file of two million records: every get would read and
        // check it again.
        let cache = Cache::new_hyper_clock_cache(limits.cache_bytes, 0);
        // A compaction that reads the damaged blocks would stop all writes before their groups are
        // dropped.
        let damaged = Self::damage(dir).is_some();
        let base_level_bytes = base_level_bytes(disk_bytes, limits.disk_reserve_bytes);
        let families = names.iter().map(|name| {
            let mut options = family_options(name, &cache, base_level_bytes)?;
            options.set_disable_auto_compactions(damaged);
            Ok(ColumnFamilyDescriptor::new(name, options))
        });
        let families = families.collect::<Result<Vec<_>, _>>().map_err(|e| open_error(dir, e))?;
        let mut db =
            DB::open_cf_descriptors(&options, dir, families).map_err(|e| open_error(dir, e))?;
        check_format(&db, dir)?;
        let data = db.get(DATA_KEY).map_err(|e| open_error(dir, e))?;
        let data = data.map_or(DATA.to_owned(), |name| String::from_utf8_lossy(&name).into_owned());
        if db.cf_handle(&data).is_none() {
            return Err(OpenError::damaged(dir, format!("its column family {data} is missing")));
        }
        // Left by a rewrite that was interrupted before or after its switch.
        for name in names.iter().filter(|name| is_data_family(name) && **name != data) {
            db.drop_cf(name).map_err(|e| open_error(dir, e))?;
        }
        let (damage_noted, cancelled, paused) = Default::default();
        let ingest = ingest::IngestWriter::new(dir, compaction_bytes_max(base_level_bytes));
        let ingest = Mutex::new(ingest.map_err(|e| OpenError::io(dir, e))?);
        let dir = dir.to_owned();
        let cached = read::from_memory(ReadOptions::default());
        let engine = RocksEngine {
            db,
            dir,
            cache,
            cached,
            base_level_bytes,
            data,
            damage_noted,
            cancelled,
            paused,
            surveys: Mutex::default(),
            ingest,
        };
        checkpoint::merge_system_records(&engine, &engine.dir)?;
        Ok(engine)
    }

    /// The `System` records with these `keys` in a closed database. It changes no file.
    pub fn read_system(dir: &Path, keys: &[Bytes]) -> Result<Vec<Option<Bytes>>, OpenError> {
        let failed = |error| open_error(dir, error);
        let mut options = db_options().map_err(failed)?;
        options.create_if_missing(false);
        let names = DB::list_cf(&options, dir).map_err(failed)?;
        let db = DB::open_cf_for_read_only(&options, dir, names, false).map_err(failed)?;
        let get = |name: &str, key: &[u8]| match db.cf_handle(name) {
            Some(family) => db.get_cf(family, key).map(|it| it.map(Bytes::from)).map_err(failed),
            None => Err(OpenError::damaged(dir, format!("its column family {name} is missing"))),
        };
        let data = get(DEFAULT, DATA_KEY)?;
        let data = data.map_or(DATA.to_owned(), |name| String::from_utf8_lossy(&name).into_owned());
        // Opening the database reports a record that is cut.
        let packed = get(&data, checkpoint::SYSTEM_KEY)?.and_then(SystemChanges::decode);
        let newer = BTreeMap::from_iter(packed.iter().flat_map(|changes| changes.iter()));
        let read = |key: &Bytes| match newer.get(&key[..]) {
            Some(value) => Ok(value.map(Bytes::copy_from_slice)),
            None => get(SYSTEM, key),
        };
        keys.iter().map(read).collect()
    }
}

/// Reads the format record; writes it into a new database.
fn check_format(db: &DB, dir: &Path) -> Result<(), OpenError> {
    let found = db.get(FORMAT_KEY).map_err(|e| open_error(dir, e))?;
    let found = found.map(|found| String::from_utf8_lossy(&found).into_owned());
    match found.as_deref().map(str::parse::<u32>) {
        Some(Ok(FORMAT | FORMAT_REWRITTEN)) => Ok(()),
        Some(Ok(old @ ..FORMAT)) => {
            Err(OpenError::io(dir, format!("format {old}, which no release wrote")))
        }
        None => {
            let mut options = WriteOptions::default();
            options.set_sync(true);
            db.put_opt(FORMAT_KEY, FORMAT.to_string(), &options).map_err(|e| open_error(dir, e))
        }
        Some(_) => Err(OpenError::NewerFormat {
            dir: dir.to_owned(),
            found: found.unwrap_or_default(),
            known: FORMAT_REWRITTEN,
        }),
    }
}

fn open_error(dir: &Path, error: rocksdb::Error) -> OpenError {
    let text = error.to_string();
    match error.kind() {
        _ if is_damage(&error) => OpenError::damaged(dir, text),
        ErrorKind::IOError
            if text.contains("LOCK") && text.to_lowercase().contains("lock hold")
                || text.contains("While lock file") =>
        {
            OpenError::InUse { dir: dir.to_owned() }
        }
        _ => OpenError::io(dir, text),
    }
}
