//! Directories and files that only their owner can read. Only [`restrict`] changes the mode of what
//! exists. Nothing here depends on the umask, which belongs to the whole process.

use std::fs::{self, DirBuilder, File, Metadata, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// The rights of the group and of all others.
const SHARED: u32 = 0o077;
/// The parts of a data directory that may be links to another disk.
const LINKED_PARTS: [&str; 4] = ["log", "data", "snapshots", "placement"];

/// Creates the directory `dir` with mode 700, unless it exists. Missing parents get the usual mode,
/// because they may hold the directories of other users later.
pub fn create_dir(dir: &Path) -> io::Result<()> {
    // Without `.` at its end, so that the parent is not the directory itself.
    let dir = dir.components().as_path();
    if let Some(parent) = dir.parent() {
        fs::create_dir_all(parent)?;
    }
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

/// Options with which a new file gets mode 600.
#[must_use]
pub fn file() -> OpenOptions {
    let mut options = File::options();
    options.mode(0o600);
    options
}

/// As [`File::create`], with mode 600 for a new file.
pub fn create_file(path: &Path) -> io::Result<File> {
    file().write(true).create(true).truncate(true).open(path)
}

/// As [`fs::write`], with mode 600 for a new file.
pub fn write(path: &Path, content: &[u8]) -> io::Result<()> {
    create_file(path)?.write_all(content)
}

/// Takes the rights of other accounts from the data directory `dir`, and from the entries that
/// `is_own` names. If `dir` has other entries, it belongs to another program too, and keeps its mode.
///
/// Another account may own `dir`, as it owns the root of a volume. That is no error, because the
/// content is private. `lost+found` is the file system's.
///
/// # Errors
/// The first entry that stays shared, if `dir` stays shared too. All others are still restricted.
pub fn restrict(dir: &Path, is_own: impl Fn(&str) -> bool) -> io::Result<()> {
    let (mut first_error, mut owns_all) = (Ok(()), true);
    for entry in fs::read_dir(dir)?.flatten() {
        match &*entry.file_name().to_string_lossy() {
            "lost+found" => {}
            name if is_own(name) => {
                let restricted = restrict_entry(&entry.path(), LINKED_PARTS.contains(&name));
                first_error = first_error.and(restricted);
            }
            _ => owns_all = false,
        }
    }
    let is_closed = owns_all && fs::metadata(dir).and_then(|found| unshare(dir, &found)).is_ok();
    if is_closed { Ok(()) } else { first_error }
}

/// What lies in a private directory is unreachable. It is restricted too, so that a copy is private.
fn restrict_entry(path: &Path, follows_link: bool) -> io::Result<()> {
    let found = match if follows_link { fs::metadata(path) } else { fs::symlink_metadata(path) } {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Ok(found) if !found.is_dir() && !found.is_file() => return Ok(()),
        found => found?,
    };
    let unshared = unshare(path, &found);
    if found.is_dir() {
        for entry in fs::read_dir(path).into_iter().flatten().flatten() {
            let _ = restrict_entry(&entry.path(), false);
        }
    }
    unshared.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
}

fn unshare(path: &Path, found: &Metadata) -> io::Result<()> {
    match found.mode() & SHARED {
        0 => Ok(()),
        _ => fs::set_permissions(path, Permissions::from_mode(found.mode() & 0o7777 & !SHARED)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn a_data_directory_is_repaired_and_nothing_outside_it() {
        let root = tempfile::tempdir().unwrap();
        let at = |path: &str| root.path().join(path);
        let dirs = ["dir", "dir/data", "disk", "dir/lost+found", "other"];
        let files = ["dir/identity", "dir/data/1.sst", "disk/1.log", "other/file"];
        for dir in dirs {
            fs::create_dir(at(dir)).unwrap();
            fs::set_permissions(at(dir), Permissions::from_mode(0o775)).unwrap();
        }
        for file in files {
            fs::write(at(file), "").unwrap();
            fs::set_permissions(at(file), Permissions::from_mode(0o664)).unwrap();
        }
        for (target, link) in [("disk", "dir/log"), ("other", "dir/x"), ("other", "dir/data/log")] {
            std::os::unix::fs::symlink(at(target), at(link)).unwrap();
        }
        restrict(&at("dir"), |name| name == "log").unwrap();
        assert_eq!(dirs.map(|dir| mode(&at(dir))), [0o775, 0o775, 0o700, 0o775, 0o775]);
        restrict(&at("dir"), |_| true).unwrap();
        assert_eq!(dirs.map(|dir| mode(&at(dir))), [0o700, 0o700, 0o700, 0o775, 0o775]);
        assert_eq!(files.map(|file| mode(&at(file))), [0o600, 0o600, 0o600, 0o664]);
    }

    #[test]
    fn what_is_new_is_private_and_what_exists_keeps_its_mode() {
        let root = tempfile::tempdir().unwrap();
        let (usual, dir) = (root.path().join("usual"), root.path().join("parent/data"));
        fs::create_dir(&usual).unwrap();
        create_dir(&dir.join(".")).unwrap();
        assert_eq!((mode(&root.path().join("parent")), mode(&dir)), (mode(&usual), 0o700));
        let path = dir.join("file");
        let open = || file().append(true).create(true).open(&path).unwrap();
        open();
        assert_eq!(mode(&path), 0o600);

        for shared in [&dir, &path] {
            fs::set_permissions(shared, fs::Permissions::from_mode(0o750)).unwrap();
        }
        create_dir(&dir).unwrap();
        open();
        assert_eq!((mode(&dir), mode(&path)), (0o750, 0o750));
    }
}
