//! Whose a data directory is, and where the other members are.
//!
//! ```text
//! DIR/MEMBER    format u8 = 1, a `Record` as CBOR, then the CRC-32C of all before u32, little endian
//! DIR/progress  see `crate::witness`
//! ```
//!
//! Each directory draws a random *token*. The cluster's id is a hash of the tokens of its first
//! members, the *founders*. So an emptied directory cannot pass for the one that it replaces.

use super::encoding::{decode, encode};
use super::pb;
use super::settings::{Settings, check_address};
use crate::host::identity::{self, IdentityFile, LockedDir, is_wiped};
use crate::{Bytes, ClusterId, durable, planted, simulation};
use flotilla_base::data_dir::{DataDir, DataDirError, DataDirKind};
use flotilla_base::durable::DirLock;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;

const FORMAT: u8 = 1;
const FILE: &str = "MEMBER";
pub(super) const LOG_DIR: &str = "log";
pub(super) const SNAPSHOTS_DIR: &str = "snapshots";
pub(super) const STATE_DIR: &str = "state";
/// All that a member writes. Its program may keep other files beside them.
const ENTRIES: [&str; 8] = [
    FILE,
    "MEMBER.new",
    "progress",
    "progress.new",
    durable::LOCK_FILE,
    LOG_DIR,
    SNAPSHOTS_DIR,
    STATE_DIR,
];
pub(super) const REPLACE: &str =
    "join with an empty directory and a new id, and remove the old member";
const KIND: DataDirKind = DataDirKind {
    owner: "member",
    marker: FILE,
    format: FORMAT as u32,
    unfinished: "new",
    setting: "dir",
    repair: REPLACE,
    shared: Some(&ENTRIES),
};
/// The largest random step between the numbers of two starts.
const START_STEP_MAX: u64 = 1 << 20;

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Record {
    pub member: u32,
    pub token: u64,
    /// The number of the present start. An old copy of the directory must not repeat one, or its
    /// writes would get the answers of other writes. So the time and a random step go into it.
    pub starts: u64,
    /// The tokens of the members 1, 2, 3 and so on. Empty until this member belongs to a cluster.
    pub founders: Vec<u64>,
    /// The member may have voted, so it must never begin with an empty log again.
    pub has_log: bool,
    /// With this member.
    pub peers: BTreeMap<u32, Peer>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Peer {
    /// Empty if it is unknown.
    pub address: String,
    pub removed: bool,
}

impl Record {
    pub fn cluster(&self) -> Option<ClusterId> {
        let tokens: Vec<u8> = self.founders.iter().flat_map(|token| token.to_le_bytes()).collect();
        (!tokens.is_empty()).then(|| ClusterId(xxhash_rust::xxh3::xxh3_128(&tokens)))
    }

    /// The members that are not removed, with their addresses.
    pub fn members(&self) -> BTreeMap<u32, String> {
        let members = self.peers.iter().filter(|(_, peer)| !peer.removed);
        members.map(|(id, peer)| (*id, peer.address.clone())).collect()
    }

    /// Takes the address that a member has told itself.
    pub fn set_address(&mut self, member: u32, address: &str) {
        planted!("member_keeps_the_old_address", {
            if member != self.member
                && self.peers.get(&member).is_some_and(|it| !it.address.is_empty())
            {
                return;
            }
        });
        address.clone_into(&mut self.peers.entry(member).or_default().address);
    }

    /// Takes what another member knows. Its addresses may be outdated, so they only fill gaps.
    pub fn merge(&mut self, peers: Vec<pb::Peer>) {
        for pb::Peer { member, address, removed } in peers {
            let known = self.peers.entry(member).or_default();
            known.removed |= removed;
            if known.address.is_empty() && check_address("address", &address).is_ok() {
                known.address = address;
            }
        }
    }
}

pub(super) fn cluster_bytes(cluster: ClusterId) -> Bytes {
    Bytes::copy_from_slice(&cluster.0.to_be_bytes())
}

/// A locked data directory.
pub(super) struct Identity {
    /// It can be ahead of the file.
    record: Mutex<Record>,
    file: IdentityFile<Record>,
    _lock: DirLock,
}

impl Identity {
    /// Locks the directory, checks that the member may start from it, and counts the start.
    pub fn open(settings: &Settings) -> Result<Identity, String> {
        let (dir, id) = (&settings.dir, settings.id);
        let wrong = |why: String| format!("dir {}: {why}", dir.display());
        let locked = LockedDir::<Record>::lock(dir).map_err(|error| error.0)?;
        let log_exists = !is_wiped(&dir.join(LOG_DIR));
        let mut record = match locked.found().cloned() {
            Some(record) if record.member == id => record,
            Some(record) if record.cluster().is_some() => {
                let owner = record.member;
                return Err(wrong(format!("it belongs to member {owner}: set id = {owner}")));
            }
            _ if log_exists => {
                return Err(wrong(format!("it has a log, but no file {FILE}: {REPLACE}")));
            }
            _ => Record { member: id, token: simulation::random(), ..Record::default() },
        };
        if record.has_log && !log_exists {
            return Err(wrong(format!("member {id} has lost its log: {REPLACE}")));
        }
        if record.cluster().is_none() && settings.create.is_empty() && settings.join.is_empty() {
            return Err(wrong(format!(
                "it is empty: set `create` for a new cluster; if member {id} has lost its data, \
                 {REPLACE}"
            )));
        }
        let now_us = simulation::unix_time().as_micros() as u64;
        record.starts = now_us.max(record.starts + 1 + simulation::random() % START_STEP_MAX);
        record.set_address(id, &settings.address);
        let (file, _lock) = locked.open(record.clone()).map_err(|error| error.0)?;
        Ok(Identity { record: Mutex::new(record), file, _lock })
    }

    pub fn files(&self) -> &DataDir {
        self.file.files()
    }

    pub fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock()
    }

    /// The last known address of a member. Empty if there is none.
    pub fn address_of(&self, member: u32) -> String {
        self.record().peers.get(&member).map(|peer| peer.address.clone()).unwrap_or_default()
    }

    /// Makes the record durable, if it has changed. Blocks on the disk.
    pub fn save(&self) -> Result<(), String> {
        self.file.change(|saved| saved.clone_from(&self.record())).map_err(|error| error.0)
    }
}

impl identity::Identity for Record {
    const KIND: &'static DataDirKind = &KIND;

    fn read(files: &DataDir) -> Result<Option<Record>, DataDirError> {
        let bytes = match fs::read(files.path().join(FILE)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.map_err(files.failed("reading", FILE))?,
        };
        let whole =
            |(content, crc): &(&[u8], &[u8; 4])| crc32c::crc32c(content).to_le_bytes() == **crc;
        let Some(([format, record @ ..], _)) = bytes.split_last_chunk().filter(whole) else {
            return Err(files.damaged(FILE, "its checksum is wrong"));
        };
        files.check_format((*format).into())?;
        decode(record).map(Some).map_err(|why| files.damaged(FILE, &why))
    }

    fn write(&self, files: &DataDir) -> Result<(), DataDirError> {
        let mut bytes = [vec![FORMAT], encode(self).map_err(DataDirError)?].concat();
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        files.write(FILE, bytes)
    }
}
