//! Frees the space of a large deleted file in steps. Freeing it at once would delay the syncs of the log.

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Once, OnceLock};
use std::time::Duration;

/// The bytes that are freed at once.
pub(crate) const FREE_BYTES: u64 = 8 << 20;
/// The pause before each step: a gigabyte is freed within some seconds.
const FREE_REST: Duration = Duration::from_millis(30);

/// Frees the space of a file step by step, unless it still has a name, such as a backup's hard link. After an
/// error, closing the file frees the rest.
#[allow(clippy::disallowed_methods)] // No caller waits for its threads.
pub(crate) fn free(file: &File) {
    let unnamed = file.metadata().ok().filter(|metadata| metadata.nlink() == 0);
    let mut bytes = unnamed.map_or(0, |metadata| metadata.len());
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

/// Notices when files are opened. [`free`] would cut the copy of a reader short, such as a backup.
pub(crate) struct OpenWatcher {
    /// A user may have only a few, so all files share one, and it is created for the first.
    inotify: OnceLock<rustix::io::Result<OwnedFd>>,
    warning: Once,
}

/// A file that is open for writing, with a watch that ends when anybody else opens it.
pub(crate) struct WatchedFile {
    file: File,
    /// `None` if the system has refused it.
    watch: Option<i32>,
}

impl OpenWatcher {
    pub(crate) fn new() -> OpenWatcher {
        OpenWatcher { inotify: OnceLock::new(), warning: Once::new() }
    }

    /// `file` has just been created as `path`.
    pub(crate) fn watch(&self, file: File, path: &Path) -> WatchedFile {
        let create = || inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK);
        let inotify = self.inotify.get_or_init(create).as_ref().map_err(|error| *error);
        let flags = WatchFlags::OPEN | WatchFlags::ONESHOT;
        let watch = inotify.and_then(|inotify| inotify::add_watch(inotify, path, flags));
        if let Err(error) = watch {
            self.warning.call_once(|| {
                tracing::warn!(%error, "large files are freed at once, which delays writes: raise the limits of fs.inotify");
            });
        }
        WatchedFile { file, watch: watch.ok() }
    }

    /// Frees a deleted file in steps if nobody else has opened it. Otherwise it stays whole, and its last user
    /// frees it at once.
    #[allow(clippy::disallowed_methods)] // As for `free`.
    pub(crate) fn free_if_unopened(&self, watched: &WatchedFile) {
        let (Some(Ok(inotify)), Some(watch)) = (self.inotify.get(), watched.watch) else { return };
        // A reader that has found the file just before its deletion may still be opening it.
        std::thread::sleep(FREE_REST);
        let is_unopened = inotify::remove_watch(inotify, watch).is_ok();
        // The events are not needed, but they take memory.
        while rustix::io::read(inotify, &mut [0; 4_096]).is_ok() {}
        if is_unopened {
            free(&watched.file);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The length of a large file after `meanwhile` has used it, and another file has taken its name.
    fn length_left<T>(watcher: &OpenWatcher, meanwhile: impl FnOnce(&Path) -> T) -> u64 {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        let watched = watcher.watch(File::create(&path).unwrap(), &path);
        watched.file.set_len(2 * FREE_BYTES).unwrap();
        let _kept = meanwhile(&path);
        tempfile::NamedTempFile::new_in(&dir).unwrap().persist(&path).unwrap();
        watcher.free_if_unopened(&watched);
        watched.file.metadata().unwrap().len()
    }

    #[test]
    fn only_a_file_without_a_reader_or_a_link_is_shortened() {
        let watcher = OpenWatcher::new();
        assert_eq!(length_left(&watcher, |path| File::open(path).unwrap()), 2 * FREE_BYTES);
        let link = |path: &Path| std::fs::hard_link(path, path.with_extension("link")).unwrap();
        assert_eq!(length_left(&watcher, link), 2 * FREE_BYTES);
        assert_eq!(length_left(&watcher, |path| path.metadata().unwrap()), FREE_BYTES);
    }

    #[test]
    fn the_reader_of_one_file_does_not_count_for_another() {
        let watcher = OpenWatcher::new();
        let read_another = |_: &Path| length_left(&watcher, |other| File::open(other).unwrap());
        assert_eq!(length_left(&watcher, read_another), FREE_BYTES);
    }

    #[test]
    fn without_inotify_no_file_is_shortened() {
        let inotify = OnceLock::from(Err(rustix::io::Errno::MFILE));
        let watcher = OpenWatcher { inotify, warning: Once::new() };
        assert_eq!(length_left(&watcher, |_| ()), 2 * FREE_BYTES);
    }
}
