//! The data directory: its lock, and the identity of the member in it. Both are checked before
//! anything inside is opened.
//!
//! ```text
//! DIR/LOCK           held while a process uses the directory
//! DIR/member         TOML: format, cluster, number of the member; from format 3 on its lineage
//! DIR/STATE          the last dump of the cluster map
//! DIR/log            the Raft log
//! DIR/progress       JSON: how far this member and the others have come, see `flotilla_raftstore::witness`
//! DIR/outdated-N     the files of member N, after they were found to be an old copy
//! DIR/describe.json  what the member says of itself, as of the last SIGUSR2
//! DIR/endpoint       TOML: how to reach the running process
//! ```
//! `member` is the first file written: a directory without it but with other things in it is
//! somebody else's and stays untouched.

use flotilla_base::data_dir::{DataDirError, DataDirKind};
use flotilla_base::durable::DirLock;
use flotilla_placement::state::cluster_text;
use flotilla_placement::state_machine::{REBUILD, UNFINISHED};
use flotilla_raftstore::host::identity::{self, IdentityFile, format_of, level_of};
use flotilla_raftstore::witness::Witness;
use flotilla_raftstore::{ClusterId, FEATURE_LEVEL, durable};
use serde::{Deserialize, Serialize};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The feature level from which there may be several members.
const MEMBERS_LEVEL: u32 = 2;
const MEMBER: &str = "member";

const KIND: DataDirKind = DataDirKind {
    owner: "placement member",
    marker: MEMBER,
    format: format_of(FEATURE_LEVEL),
    unfinished: UNFINISHED,
    setting: "--dir",
    repair: REBUILD,
    shared: None,
};

/// Who the member in a directory is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Identity {
    /// Version of the layout.
    pub format: u32,
    /// The cluster that it serves.
    #[serde(with = "cluster_text")]
    pub cluster: ClusterId,
    /// Its number among the placement members, from 1.
    pub member: u64,
    /// The state is still to be rebuilt from the stores (`--recover-from`).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub recovering: bool,
    /// Random, and the same for all members that share a log. A placement that is rebuilt keeps the cluster's id and
    /// counts members from 1 again: this keeps what is left of the old one out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lineage: Option<u64>,
    /// It is no member any more.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removed: bool,
}

impl Identity {
    /// Of the first member of a cluster.
    pub(crate) fn of_founder(cluster: ClusterId, recovering: bool) -> Identity {
        Identity {
            format: format_of(0),
            cluster,
            member: 1,
            recovering,
            lineage: None,
            removed: false,
        }
    }

    /// Of a member that a leader has let in.
    pub(crate) fn of_joined(cluster: ClusterId, lineage: u64, member: u64) -> Identity {
        let (format, lineage) = (format_of(MEMBERS_LEVEL), Some(lineage));
        Identity { format, member, lineage, ..Identity::of_founder(cluster, false) }
    }

    /// The feature level for which the directory is prepared.
    pub(crate) fn prepared(&self) -> u32 {
        level_of(self.format)
    }
}

impl identity::Identity for Identity {
    const KIND: &'static DataDirKind = &KIND;
}

pub(crate) type LockedDir = identity::LockedDir<Identity>;

/// Records that an administrator vouches for the stopped member in `path`. Returns the number of the
/// member, or `None` if the directory has no member.
pub fn trust(path: &Path) -> Result<Option<u64>, DataDirError> {
    let Some(locked) = LockedDir::lock_existing(path)? else { return Ok(None) };
    Witness::vouch(locked.files(), false)?;
    Ok(locked.found().map(|identity| identity.member))
}

/// An opened directory; its lock is given back when it is dropped, or by the system after a kill.
#[derive(Debug)]
pub struct MemberDir {
    file: Arc<IdentityFile<Identity>>,
    lineage: u64,
    _lock: DirLock,
}

impl MemberDir {
    /// An empty directory gets the identity `fresh`.
    pub(crate) fn open(locked: LockedDir, fresh: Identity) -> Result<MemberDir, DataDirError> {
        let identity = locked.found().copied().unwrap_or(fresh);
        let (file, _lock) = locked.open(identity)?;
        // TOML's numbers are signed.
        let lineage = identity.lineage.unwrap_or_else(|| rand::random_range(1..1 << 63));
        Ok(MemberDir { file: Arc::new(file), lineage, _lock })
    }

    /// See [`Identity::lineage`]. Older programs refuse the field, so it is written only when the directory is prepared
    /// for several members.
    pub(crate) fn lineage(&self) -> u64 {
        self.lineage
    }

    /// Who the member is.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.file.get()
    }

    /// The directory itself.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.file.files().path()
    }

    /// A handle that raises the directory's format.
    #[must_use]
    pub fn format_file(&self) -> FormatFile {
        FormatFile { file: Arc::clone(&self.file), lineage: self.lineage }
    }

    /// Where the files of this member are kept if they are outdated. If it exists, the member must
    /// not start under its number.
    pub(crate) fn outdated_dir(&self) -> PathBuf {
        self.path().join(format!("outdated-{}", self.identity().member))
    }

    /// Moves the log and the map aside, and makes the directory that of the new `member`.
    pub(crate) fn replace_member(&self, member: u64, map_file: &str) -> Result<(), DataDirError> {
        let aside = self.outdated_dir();
        let move_aside = || {
            flotilla_base::private::create_dir(&aside)?;
            durable::sync(self.path())?;
            for name in [map_file, "snapshots", "log"] {
                let (from, to) = (self.path().join(name), aside.join(name));
                match (from.exists(), to.exists()) {
                    (false, _) => {}
                    (true, false) => fs::rename(from, to)?,
                    // An interrupted attempt has moved the log, and this start has created an empty one.
                    (true, true) => fs::remove_dir_all(from)?,
                }
            }
            durable::sync(&aside)?;
            durable::sync(self.path())
        };
        move_aside().map_err(self.file.files().failed("moving", "its outdated files"))?;
        self.file.change(|identity| identity.member = member)
    }

    /// Where the Raft log lives.
    #[must_use]
    pub fn log_dir(&self) -> PathBuf {
        self.path().join("log")
    }

    /// Where snapshots are, made here or being received.
    #[must_use]
    pub fn snapshots_dir(&self) -> PathBuf {
        self.path().join("snapshots")
    }
}

/// Updates the identity file of a running member's directory.
#[derive(Debug)]
pub struct FormatFile {
    file: Arc<IdentityFile<Identity>>,
    lineage: u64,
}

impl FormatFile {
    /// The state was rebuilt from the stores.
    pub fn recovered(&self) -> Result<(), DataDirError> {
        self.file.change(|identity| identity.recovering = false)
    }

    /// The member was removed: the directory never starts again.
    pub fn removed(&self) -> Result<(), DataDirError> {
        self.file.change(|identity| identity.removed = true)
    }

    /// Makes programs below feature `level` refuse the directory, durably, before anything is written
    /// that they do not know.
    pub fn prepare(&self, level: u32) -> Result<(), DataDirError> {
        self.file.change(|identity| {
            identity.format = identity.format.max(format_of(level));
            if level >= MEMBERS_LEVEL {
                identity.lineage = Some(self.lineage);
            }
        })
    }

    /// The feature level for which the directory is prepared.
    #[must_use]
    pub fn prepared(&self) -> u32 {
        self.file.get().prepared()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FRESH: ClusterId = ClusterId(0xabc);

    fn open(path: &Path) -> Result<MemberDir, DataDirError> {
        open_as(path, FRESH)
    }

    fn open_as(path: &Path, fresh: ClusterId) -> Result<MemberDir, DataDirError> {
        MemberDir::open(LockedDir::lock(path)?, Identity::of_founder(fresh, false))
    }

    fn refused(path: &Path) -> String {
        open(path).expect_err("refused").to_string()
    }

    #[test]
    fn an_identity_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("deep/down");
        let first = open(&path).unwrap().identity();
        assert_eq!(first, Identity::of_founder(FRESH, false));
        let data_dir = open_as(&path, ClusterId(7)).unwrap();
        assert_eq!(data_dir.identity(), first);
        data_dir.format_file().prepare(1).unwrap();
        drop(data_dir);
        let raised = open_as(&path, ClusterId(7)).unwrap().identity();
        assert_eq!(raised, Identity { format: 2, ..first });
        let data_dir = open(&path).unwrap();
        let lineage = Some(data_dir.lineage());
        data_dir.format_file().prepare(2).unwrap();
        drop(data_dir);
        assert_eq!(open(&path).unwrap().identity(), Identity { format: 3, lineage, ..first });
    }

    #[test]
    fn a_folder_in_use_is_refused_until_it_is_free() {
        let dir = tempfile::tempdir().unwrap();
        let held = open(dir.path()).unwrap();
        assert!(refused(dir.path()).contains("in use by another process"));
        drop(held);
        open(dir.path()).unwrap();
    }

    #[test]
    fn foreign_newer_and_damaged_folders_stay_untouched() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("photo.jpg");
        fs::write(&file, "x").unwrap();
        assert!(refused(dir.path()).contains("holds no placement member (it has 'photo.jpg')"));
        assert!(!dir.path().join("LOCK").exists());
        assert!(refused(&file).contains("is a file, not a directory"));
        fs::remove_file(&file).unwrap();

        let member = dir.path().join(MEMBER);
        fs::write(&member, "format = 99\nwings = true\n").unwrap();
        assert!(refused(dir.path()).contains("format 99"));
        for text in ["", "format = 1", "format = 1\ncluster = \"xyz\"\nmember = 1", "{", "\u{1}"] {
            fs::write(&member, text).unwrap();
            assert!(refused(dir.path()).contains("its file 'member' is damaged"), "{text}");
            assert_eq!(fs::read_to_string(&member).unwrap(), text);
        }
        assert!(!dir.path().join("LOCK").exists());
    }
}
