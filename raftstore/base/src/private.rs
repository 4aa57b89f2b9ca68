//! Directories and files that only their owner can read. What exists already keeps its mode.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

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

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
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
