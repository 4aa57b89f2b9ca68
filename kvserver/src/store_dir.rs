//! The data directory: its lock, and the identity of the store in it. Both are checked before anything
//! inside is opened.
//!
//! ```text
//! DIR/LOCK           held while a process uses the directory
//! DIR/identity       TOML: format, storage, log engine, nonce; cluster and store once placement gave them
//! DIR/starts         TOML: whether this is the store's newest state, see `starts.rs`
//! DIR/place          made anew by each confirmed start: no copy has the same file
//! DIR/progress       JSON: how far this store and the others have come, see `flotilla_raftstore::witness`
//! DIR/peers          TOML: last known addresses of the other stores
//! DIR/endpoint       TOML: how to reach the running process
//! DIR/recovering     exists while `kvserver recover-cluster` is unfinished
//! DIR/recovery-audit the audit log of `kvserver recover-cluster`, if that has run on a terminal
//! DIR/describe.json  the state of every replica, as of the last SIGUSR2
//! DIR/watch-history  recent changes for watchers, from an orderly stop until the next start
//! DIR/last-backup    TOML: the time of the last complete backup
//! DIR/log            the Raft log
//! DIR/data           the key-value data
//! DIR/placement      with --peers: the directory of its placement member
//! ```
//! `identity` is the first file written, so that a directory without it but with other things in it
//! is somebody else's and stays untouched.

use crate::config::Storage;
use crate::starts::StartsFile;
use flotilla_base::data_dir::{DataDir, DataDirError, DataDirKind};
use flotilla_base::durable::DirLock;
pub use flotilla_raftstore::host::identity::format_of;
use flotilla_raftstore::host::identity::{self, IdentityFile, LockedDir, is_wiped, level_of, peek};
use flotilla_raftstore::log::LogEngine;
use flotilla_raftstore::{ClusterId, FEATURE_LEVEL, StoreId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The newest format that this program reads.
pub const FORMAT: u32 = format_of(FEATURE_LEVEL);

const IDENTITY: &str = "identity";
const PEERS: &str = "peers";
const LOG: &str = "log";
const DATA: &str = "data";

pub const KIND: DataDirKind = DataDirKind {
    owner: "Flotilla store",
    marker: IDENTITY,
    format: FORMAT,
    unfinished: "new",
    setting: "--dir",
    repair: "keep this data directory, and start with a new --dir to join as a new store, which \
        gets this one's replicas (kv status)",
    shared: None,
};

/// Who the store in a directory is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// Version of the layout.
    pub format: u32,
    /// What holds the data.
    pub storage: Storage,
    /// What keeps the log. Directories that do not say it are older than the choice.
    #[serde(default = "first_log_engine")]
    pub log_engine: LogEngine,
    /// Made with the directory: lets placement give the same id when the first answer got lost.
    pub nonce: String,
    /// Cluster and store, once registered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<Member>,
}

impl identity::Identity for Identity {
    const KIND: &'static DataDirKind = &KIND;
}

/// What every directory held before there was a choice.
pub fn first_log_engine() -> LogEngine {
    LogEngine::Rocksdb
}

/// A store of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// 32 hexadecimal digits.
    pub cluster: String,
    /// The store's id in it.
    pub store: StoreId,
}

impl Member {
    /// Whether it can be a store of a cluster.
    #[must_use]
    pub fn is_sound(&self) -> bool {
        self.store.0 != 0 && self.cluster.parse::<ClusterId>().is_ok()
    }

    /// The cluster's id as a number; the text is checked when it enters an identity.
    #[must_use]
    pub fn cluster_id(&self) -> ClusterId {
        self.cluster.parse().expect("a cluster id is checked before it becomes part of an identity")
    }
}

/// An opened directory; the lock is held until it is dropped.
#[derive(Debug)]
pub struct StoreDir {
    identity: IdentityFile<Identity>,
    starts: StartsFile,
    lock: Arc<DirLock>,
}

impl StoreDir {
    /// Opens or creates the directory of a store. `storage` and `log_engine` as asked for; a new
    /// directory without them gets RocksDB and the default engine.
    pub fn open(
        path: &Path,
        storage: Option<Storage>,
        log_engine: Option<LogEngine>,
    ) -> Result<StoreDir, DataDirError> {
        let locked = LockedDir::<Identity>::lock(path)?;
        let identity = locked.found().cloned().unwrap_or_else(|| Identity {
            format: format_of(0),
            storage: storage.unwrap_or(Storage::Rocksdb),
            log_engine: log_engine.unwrap_or_default(),
            nonce: format!("{:032x}", rand::random::<u128>()),
            member: None,
        });
        let (file, lock) = locked.open(identity.clone())?;
        check_complete(file.files(), &identity)?;
        let starts = StartsFile::open(file.files())?;
        check_engines(path, (identity.storage, identity.log_engine), storage, log_engine)?;
        Ok(StoreDir { identity: file, starts, lock: Arc::new(lock) })
    }

    /// A clone keeps the directory locked.
    pub(crate) fn lock(&self) -> &Arc<DirLock> {
        &self.lock
    }

    /// Opens the directory of a store that was there before.
    pub fn open_existing(path: &Path) -> Result<StoreDir, DataDirError> {
        // A newer or damaged one says so.
        peek::<Identity>(path)?;
        match StoreDir::is_registered(path) {
            true => StoreDir::open(path, None, None),
            false => Err(DataDirError(format!(
                "data directory {} holds no store that has joined a cluster: give the --dir of one",
                path.display()
            ))),
        }
    }

    /// Whether the directory's store has its id, asked from outside and without the lock.
    #[must_use]
    pub fn is_registered(path: &Path) -> bool {
        let identity = peek::<Identity>(path);
        identity.ok().flatten().and_then(|i| i.member).is_some_and(|member| member.is_sound())
    }

    /// Who the store is.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.identity.get()
    }

    /// Why the directory must not start again, if so: its store runs elsewhere, on a newer copy.
    #[must_use]
    pub fn retired(&self) -> Option<String> {
        let (path, reason) = (self.files().path().display(), self.starts.retired()?);
        Some(format!(
            "data directory {path} must not start again: {reason}; keep it, and start with a new \
             --dir to join as a new store"
        ))
    }

    /// What is known of its starts.
    #[must_use]
    pub fn starts(&self) -> &StartsFile {
        &self.starts
    }

    /// To record the outcome of a start.
    pub fn starts_mut(&mut self) -> &mut StartsFile {
        &mut self.starts
    }

    /// Makes programs below feature `level` refuse this directory, durably. Returns the level for
    /// which it is prepared.
    pub fn prepare(&mut self, level: u32) -> Result<u32, DataDirError> {
        self.identity.change(|identity| identity.format = identity.format.max(format_of(level)))?;
        Ok(self.prepared())
    }

    /// Records that the cluster has feature `level`, when programs below it refuse the directory.
    pub fn raise_level(&mut self, level: u32) -> Result<(), DataDirError> {
        self.prepare(level)?;
        self.starts.set_level(level)
    }

    /// The feature level for which the directory is prepared: programs below it refuse it.
    #[must_use]
    pub fn prepared(&self) -> u32 {
        level_of(self.identity().format)
    }

    /// Writes down who the store is, durably, before it acts under that name.
    pub fn set_member(&mut self, member: Member) -> Result<(), DataDirError> {
        self.identity.change(|identity| identity.member = Some(member))
    }

    /// Where the Raft log lives.
    #[must_use]
    pub fn log_dir(&self) -> PathBuf {
        self.files().path().join(LOG)
    }

    /// Where snapshots are, made here or being received.
    #[must_use]
    pub fn snapshots_dir(&self) -> PathBuf {
        self.files().path().join("snapshots")
    }

    /// Where an orderly stop leaves the history of changes.
    #[must_use]
    pub fn watch_history(&self) -> PathBuf {
        self.files().path().join("watch-history")
    }

    /// Where the data lives.
    #[must_use]
    pub fn data_dir(&self) -> PathBuf {
        self.files().path().join(DATA)
    }

    /// The other stores' addresses as last seen: a hint, so that stores find each other while
    /// placement is down. A damaged file counts as empty.
    #[must_use]
    pub fn peers(&self) -> BTreeMap<StoreId, String> {
        read_peers(self.files())
    }

    /// Replaces them.
    pub fn write_peers(&self, stores: &BTreeMap<StoreId, String>) -> Result<(), DataDirError> {
        let stores = stores.iter();
        let stores = stores.map(|(id, address)| Peer { store: *id, address: address.clone() });
        self.files().write_toml(PEERS, &Peers { stores: stores.collect() })
    }

    /// Its files, for those that are no part of the store's state.
    #[must_use]
    pub fn files(&self) -> &DataDir {
        self.identity.files()
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Peers {
    stores: Vec<Peer>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Peer {
    store: StoreId,
    address: String,
}

/// As [`StoreDir::peers`], without the lock.
pub(crate) fn read_peers(files: &DataDir) -> BTreeMap<StoreId, String> {
    let peers = files.read_toml::<Peers>(PEERS).ok().flatten().unwrap_or_default();
    peers.stores.into_iter().map(|peer| (peer.store, peer.address)).collect()
}

/// Refuses a storage or a log engine other than those that the directory `holds`.
pub fn check_engines(
    path: &Path,
    holds: (Storage, LogEngine),
    storage: Option<Storage>,
    log_engine: Option<LogEngine>,
) -> Result<(), DataDirError> {
    let path = path.display();
    let (holds_storage, holds_engine) = holds;
    if let Some(asked) = storage.filter(|asked| *asked != holds_storage) {
        return Err(DataDirError(format!(
            "data directory {path} holds a store with storage {holds_storage}, not {asked}: leave \
             out --storage or choose another --dir"
        )));
    }
    if let Some(asked) = log_engine.filter(|asked| *asked != holds_engine) {
        return Err(DataDirError(format!(
            "data directory {path} holds a log of the engine {holds_engine}, not {asked}: leave \
             out --log-engine or choose another --dir"
        )));
    }
    Ok(())
}

/// A store opens its log and its data before it registers. If one of them is missing later,
/// somebody has deleted it, and with it terms, votes and entries that other replicas rely on (Raft
/// paper, figure 2).
fn check_complete(files: &DataDir, identity: &Identity) -> Result<(), DataDirError> {
    let Some(member) = &identity.member else { return Ok(()) };
    let (cluster, store) = (&member.cluster, member.store);
    if !member.is_sound() {
        return Err(files.damaged(IDENTITY, &format!("cluster '{cluster}', store {store}")));
    }
    // The memory engine writes nothing before its first checkpoint.
    let filled = |part| part == LOG || identity.storage == Storage::Rocksdb;
    for missing in [LOG, DATA] {
        let path = files.path().join(missing);
        if is_wiped(&path) && (filled(missing) || !path.exists()) {
            return Err(DataDirError(format!(
                "data directory {} belongs to store {store}, but its subdirectory '{missing}' is \
                 missing: without it the store could break what it has promised, so it must not \
                 come back under this id; keep it, and start with a new --dir to join as a new \
                 store, which gets this one's replicas (kv status)",
                files.path().display()
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
#[path = "store_dir_test.rs"]
mod tests;
