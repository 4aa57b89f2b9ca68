//! The data folder: its lock, and the identity of the member in it. Both are checked before
//! anything inside is opened.
//!
//! ```text
//! DIR/LOCK           held while a process uses the folder
//! DIR/member         TOML: format, cluster, number of the member
//! DIR/STATE          the last dump of the cluster map
//! DIR/log            the Raft log
//! DIR/describe.json  what the member says of itself, as of the last SIGUSR2
//! ```
//! `member` is the first file written: a folder without it but with other things in it is
//! somebody else's and stays untouched.

use crate::server::folder::{DataFolder, FolderError, FolderKind};
use crate::state::cluster_text;
use flotilla_raftstore::{ClusterId, FEATURE_LEVEL};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::path::{Path, PathBuf};

/// The newest format that this program reads. The layout is the same in all: each feature level that the folder is
/// prepared for adds one, so that programs which would misread its content refuse it.
pub const FORMAT: u32 = FORMAT_FIRST + FEATURE_LEVEL;
/// What a new folder has: programs of feature level 0 read it.
const FORMAT_FIRST: u32 = 1;
const MEMBER: &str = "member";

/// What the name of a file ends in until the file is complete.
pub(crate) const UNFINISHED: &str = "tmp";

/// What to do about a folder that is damaged.
pub(crate) const REBUILD: &str =
    "start with an empty --dir and --recover-from the stores: they know what it held";

const KIND: FolderKind = FolderKind {
    owner: "placement member",
    marker: MEMBER,
    format: FORMAT,
    unfinished: UNFINISHED,
    repair: REBUILD,
};

/// Who the member in a folder is.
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
}

/// An opened folder; its lock is given back when it is dropped, or by the system after a kill.
#[derive(Debug)]
pub struct Folder {
    files: DataFolder,
    identity: Identity,
    _lock: File,
}

impl Folder {
    /// Opens the folder, or makes it the folder of the first member of a new cluster `fresh`. With `recovering` a new
    /// folder remembers that its state has to be rebuilt from the stores.
    pub fn open(path: &Path, fresh: ClusterId, recovering: bool) -> Result<Folder, FolderError> {
        let files = DataFolder::new(path, &KIND);
        // One that is damaged or newer is refused before a lock file is made in it.
        if path.is_dir() {
            files.read_marker::<Identity>()?;
        }
        let lock = files.lock()?;
        let identity = match files.read_marker()? {
            Some(identity) => identity,
            None => {
                let identity =
                    Identity { format: FORMAT_FIRST, cluster: fresh, member: 1, recovering };
                files.write_toml(MEMBER, &identity)?;
                identity
            }
        };
        Ok(Folder { files, identity, _lock: lock })
    }

    /// Whether a member has its state here, asked from outside and without the lock.
    #[must_use]
    pub fn has_state(path: &Path) -> bool {
        let identity = DataFolder::new(path, &KIND).read_marker::<Identity>();
        identity.ok().flatten().is_some_and(|identity| !identity.recovering)
    }

    /// Who the member is.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// The folder itself.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.files.path()
    }

    /// A handle that raises the folder's format.
    #[must_use]
    pub fn format_file(&self) -> FormatFile {
        FormatFile { files: self.files.clone(), identity: Mutex::new(self.identity) }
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

/// Updates the identity file of a running member's folder.
#[derive(Debug)]
pub struct FormatFile {
    files: DataFolder,
    identity: Mutex<Identity>,
}

impl FormatFile {
    /// The state was rebuilt from the stores.
    pub fn recovered(&self) -> Result<(), FolderError> {
        let mut identity = self.identity.lock();
        let recovered = Identity { recovering: false, ..*identity };
        self.files.write_toml(MEMBER, &recovered)?;
        *identity = recovered;
        Ok(())
    }

    /// Makes programs below feature `level` refuse the folder, durably, before anything is written
    /// that they do not know.
    pub fn prepare(&self, level: u32) -> Result<(), FolderError> {
        let mut identity = self.identity.lock();
        let format = FORMAT_FIRST + level.min(FEATURE_LEVEL);
        if identity.format < format {
            let raised = Identity { format, ..*identity };
            self.files.write_toml(MEMBER, &raised)?;
            *identity = raised;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    const FRESH: ClusterId = ClusterId(0xabc);

    fn open(path: &Path) -> Result<Folder, FolderError> {
        Folder::open(path, FRESH, false)
    }

    fn refused(path: &Path) -> String {
        open(path).expect_err("refused").to_string()
    }

    #[test]
    fn an_identity_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("deep/down");
        let first = open(&path).unwrap().identity();
        assert_eq!(
            first,
            Identity { format: FORMAT_FIRST, cluster: FRESH, member: 1, recovering: false }
        );
        let folder = Folder::open(&path, ClusterId(7), false).unwrap();
        assert_eq!(folder.identity(), first);
        folder.format_file().prepare(1).unwrap();
        drop(folder);
        let raised = Folder::open(&path, ClusterId(7), false).unwrap().identity();
        assert_eq!(raised, Identity { format: 2, ..first });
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
