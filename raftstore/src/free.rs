//! Frees the space of a large deleted file in steps. Freeing it at once would delay the syncs of the log.

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

/// The bytes that are freed at once.
pub(crate) const FREE_BYTES: u64 = 8 << 20;
/// The pause before each step: a gigabyte is freed within some seconds.
const FREE_REST: Duration = Duration::from_millis(30);

/// Frees the space of a file step by step. After an error, closing the file frees the rest.
#[allow(clippy::disallowed_methods)] // No caller waits for its threads.
pub(crate) fn free(file: &File) {
    let mut bytes = file.metadata().map_or(0, |metadata| metadata.len());
    while bytes > FREE_BYTES {
        // Also before the first step, so that a reader that opened the file before its deletion can
        // finish its block.
        std::thread::sleep(FREE_REST);
        bytes -= FREE_BYTES;
        if file.set_len(bytes).is_err() {
            return;
        }
    }
}

/// A file that other programs may read, as a backup does. [`free`] would cut such a reader's copy short.
pub(crate) struct WatchedFile {
    file: File,
    /// Gets an event when anybody opens the file.
    opens: OwnedFd,
}

impl WatchedFile {
    /// `file` is open for writing, its name is `path`, and no reader has it open.
    pub(crate) fn new(file: File, path: &Path) -> io::Result<WatchedFile> {
        let opens = inotify::init(CreateFlags::CLOEXEC)?;
        inotify::add_watch(&opens, path, WatchFlags::OPEN)?;
        Ok(WatchedFile { file, opens })
    }

    /// Frees the file in steps if it has no name any more, and nobody else has opened it. Otherwise it
    /// stays whole, and its last user frees it at once.
    pub(crate) fn free_if_unused(self) {
        let is_unnamed = self.file.metadata().is_ok_and(|metadata| metadata.nlink() == 0);
        if is_unnamed && rustix::io::ioctl_fionread(&self.opens) == Ok(0) {
            free(&self.file);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The length of a large file after `meanwhile` has used it, and another file has taken its name.
    fn length_left<T>(meanwhile: impl FnOnce(&Path) -> T) -> u64 {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        let file = File::create(&path).unwrap();
        file.set_len(2 * FREE_BYTES).unwrap();
        let watched = WatchedFile::new(file.try_clone().unwrap(), &path).unwrap();
        let _kept = meanwhile(&path);
        tempfile::NamedTempFile::new_in(&dir).unwrap().persist(&path).unwrap();
        watched.free_if_unused();
        file.metadata().unwrap().len()
    }

    #[test]
    fn only_a_file_without_a_reader_or_a_link_is_shortened() {
        assert_eq!(length_left(|path| path.metadata().unwrap()), FREE_BYTES);
        assert_eq!(length_left(|path| File::open(path).unwrap()), 2 * FREE_BYTES);
        let link = |path: &Path| std::fs::hard_link(path, path.with_extension("link")).unwrap();
        assert_eq!(length_left(link), 2 * FREE_BYTES);
    }
}
