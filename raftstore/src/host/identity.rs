//! The identity of a data directory: a small file that says whose it is, and which programs may open it.
//!
//! 1. [`LockedDir::lock`] refuses a directory that is foreign, damaged, of a newer version, or in use.
//! 2. The host checks the identity that was found, or gets one for an empty directory.
//! 3. [`LockedDir::open`] writes it, before any other file.
//! 4. Each [change](IdentityFile::change) is durable before anybody can read it.

use crate::FEATURE_LEVEL;
use flotilla_base::data_dir::{DataDir, DataDirError, DataDirKind};
use flotilla_base::durable::DirLock;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::ErrorKind;
use std::path::Path;

/// The content of a host's identity file. It is TOML, unless the host has another encoding.
pub trait Identity: Clone + PartialEq + Serialize + DeserializeOwned {
    /// Names the file, and the newest format that this program reads.
    const KIND: &'static DataDirKind;

    /// `None` if the directory has no such file.
    fn read(files: &DataDir) -> Result<Option<Self>, DataDirError> {
        files.read_marker()
    }

    /// Replaces the file, durably.
    fn write(&self, files: &DataDir) -> Result<(), DataDirError> {
        files.write_toml(Self::KIND.marker, self)
    }
}

/// The format of a directory that is prepared for the feature `level`. Programs of a lower level would
/// misread its content, and refuse it by this number. The layout is the same in all formats.
#[must_use]
pub const fn format_of(level: u32) -> u32 {
    1 + if level < FEATURE_LEVEL { level } else { FEATURE_LEVEL }
}

/// The inverse of [`format_of`].
#[must_use]
pub const fn level_of(format: u32) -> u32 {
    format.saturating_sub(1)
}

/// The identity in the directory at `path`, without its lock.
pub fn peek<I: Identity>(path: &Path) -> Result<Option<I>, DataDirError> {
    I::read(&DataDir::new(path, I::KIND))
}

/// Whether the subdirectory at `path` is missing or empty. If that happens to the log of an identity that may
/// have voted, it must not start again (figure 2 of the Raft paper). Any other error shows when it is opened.
#[must_use]
pub fn is_wiped(path: &Path) -> bool {
    match path.read_dir() {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) => error.kind() == ErrorKind::NotFound,
    }
}

/// A directory that is locked, and may be empty.
#[derive(Debug)]
pub struct LockedDir<I> {
    files: DataDir,
    found: Option<I>,
    lock: DirLock,
}

impl<I: Identity> LockedDir<I> {
    /// Creates the directory if it is missing. One that is refused stays as it was.
    pub fn lock(path: &Path) -> Result<Self, DataDirError> {
        if path.is_dir() {
            peek::<I>(path)?;
        }
        let files = DataDir::new(path, I::KIND);
        let lock = files.lock()?;
        Ok(LockedDir { found: I::read(&files)?, files, lock })
    }

    /// As [`LockedDir::lock`], but a directory without an identity is not touched, and gives `None`.
    pub fn lock_existing(path: &Path) -> Result<Option<Self>, DataDirError> {
        peek::<I>(path)?.map(|_| LockedDir::lock(path)).transpose()
    }

    /// `None` in an empty directory.
    #[must_use]
    pub fn found(&self) -> Option<&I> {
        self.found.as_ref()
    }

    /// All its files.
    #[must_use]
    pub fn files(&self) -> &DataDir {
        &self.files
    }

    /// Gives the directory this identity. The caller keeps the lock for as long as it uses the directory.
    pub fn open(self, identity: I) -> Result<(IdentityFile<I>, DirLock), DataDirError> {
        if self.found() != Some(&identity) {
            identity.write(&self.files)?;
        }
        Ok((IdentityFile { files: self.files, saved: Mutex::new(identity) }, self.lock))
    }
}

/// The identity of a directory that is in use.
#[derive(Debug)]
pub struct IdentityFile<I> {
    files: DataDir,
    saved: Mutex<I>,
}

impl<I: Identity> IdentityFile<I> {
    /// What the file holds.
    #[must_use]
    pub fn get(&self) -> I {
        self.saved.lock().clone()
    }

    /// All files of the directory.
    #[must_use]
    pub fn files(&self) -> &DataDir {
        &self.files
    }

    /// Writes the file if `change` makes a difference. After an error, the identity is as before.
    pub fn change(&self, change: impl FnOnce(&mut I)) -> Result<(), DataDirError> {
        let mut saved = self.saved.lock();
        let mut next = saved.clone();
        change(&mut next);
        if next != *saved {
            next.write(&self.files)?;
            *saved = next;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[derive(Clone, Debug, PartialEq, Serialize, serde::Deserialize)]
    struct Owner {
        format: u32,
    }

    impl Identity for Owner {
        const KIND: &'static DataDirKind = &DataDirKind {
            owner: "owner",
            marker: "owner",
            format: 2,
            unfinished: "new",
            setting: "dir",
            repair: "take another",
            shared: None,
        };
    }

    #[test]
    fn a_change_that_cannot_be_written_is_not_visible() {
        let dir = tempfile::tempdir().unwrap();
        let (file, _lock) = LockedDir::lock(dir.path()).unwrap().open(Owner { format: 1 }).unwrap();
        fs::create_dir(dir.path().join("owner.new")).unwrap();
        file.change(|owner| owner.format = 1).expect("nothing is written");
        file.change(|owner| owner.format = 2).unwrap_err();
        assert_eq!(
            [Some(file.get()), peek(dir.path()).unwrap()].map(|it| it.unwrap().format),
            [1, 1]
        );
    }

    #[test]
    fn a_directory_that_is_not_opened_gets_no_file() {
        let dir = tempfile::tempdir().unwrap();
        assert!(LockedDir::<Owner>::lock_existing(dir.path()).unwrap().is_none());
        for (text, reason) in [("format = 3", "has format 3"), ("{", "is damaged")] {
            fs::write(dir.path().join("owner"), text).unwrap();
            let error = LockedDir::<Owner>::lock(dir.path()).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
            assert_eq!(dir.path().read_dir().unwrap().count(), 1);
        }
    }
}
