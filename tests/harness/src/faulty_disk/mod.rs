//! Disk faults for a real process, without special privileges: a small library (`faults.c`) that is
//! preloaded in front of the system calls. It is compiled with the machine's C compiler, which the
//! build of RocksDB needs, too.

use rustix::fs::{Advice, fadvise};
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const SOURCE: &str = include_str!("faults.c");
const SLOW: &str = "slow";
const END: &str = "end";
const READS: &str = "reads";
const HELD: &str = "held";
const UNREADABLE: &str = "unreadable";
const SECTOR: &str = "sector";
const UNSYNCED: &str = "unsynced";
const LOST: &str = "lost";

/// A disk with faults, for processes that are started with [`crate::process::Process::start_on`], or after `set_disk`.
#[derive(Debug)]
pub struct FaultyDisk {
    library: PathBuf,
    faults_dir: PathBuf,
}

impl FaultyDisk {
    /// Creates a disk without faults. Its files are in `folder`.
    ///
    /// # Panics
    /// When there is no C compiler, or it fails.
    #[must_use]
    pub fn new(folder: &Path) -> FaultyDisk {
        let faults_dir = folder.join("disk-faults");
        fs::create_dir_all(&faults_dir).expect("a folder");
        let (source, library) = (faults_dir.join("faults.c"), faults_dir.join("faults.so"));
        fs::write(&source, SOURCE).expect("a source file");
        // CC can have several words, as in `ccache gcc`.
        let mut compiler = Command::new("sh");
        compiler.args(["-c", r#"exec ${CC:-cc} "$@""#, "sh"]);
        compiler.args(["-shared", "-fPIC", "-O1", "-o"]).arg(&library).arg(&source).arg("-ldl");
        let output = compiler.output().unwrap_or_else(|error| {
            panic!("this test needs a C compiler, as RocksDB does: {compiler:?}: {error}")
        });
        let words = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{compiler:?}: {words}");
        FaultyDisk { library, faults_dir }
    }

    /// Delays every read of an SST file from now on. The reads of several threads overlap.
    pub fn set_table_read_delay(&self, delay: Duration) {
        self.set_fault(READS, delay.as_millis().to_string().as_bytes());
    }

    /// Delays every sync from now on.
    pub fn set_sync_delay(&self, delay: Duration) {
        self.set_fault(SLOW, delay.as_millis().to_string().as_bytes());
    }

    /// Removes the delay of syncs.
    pub fn clear_sync_delay(&self) {
        fs::remove_file(self.faults_dir.join(SLOW)).expect("it was slow");
    }

    /// Delays the normal exit of a process, as running compactions do.
    pub fn delay_exit(&self, delay: Duration) {
        self.set_fault(END, delay.as_millis().to_string().as_bytes());
    }

    /// Makes every read of an SST file wait for [`Self::release_table_reads`].
    pub fn hold_table_reads(&self) {
        self.set_fault(HELD, b"");
    }

    /// Lets the reads of SST files return.
    pub fn release_table_reads(&self) {
        fs::remove_file(self.faults_dir.join(HELD)).expect("they were held");
    }

    /// Makes a sector unreadable: the one that contains `mark` in the first file with `part` in its
    /// path that is read there.
    pub fn fail_sector(&self, part: &str, mark: &[u8]) {
        self.set_fault(UNREADABLE, &[part.as_bytes(), b"\n", mark].concat());
    }

    /// Whether a process has tried to read that sector.
    #[must_use]
    pub fn has_failed_sector(&self) -> bool {
        self.faults_dir.join(SECTOR).exists()
    }

    /// Fails the next sync of a file that was written to and has `part` in its path, once.
    /// Afterwards the data is only in the page cache but counts as synced.
    pub fn fail_next_sync(&self, part: &str) {
        self.set_fault(UNSYNCED, part.as_bytes());
    }

    /// The file whose sync failed, as long as its pages are in the page cache.
    #[must_use]
    pub fn unsynced_file(&self) -> Option<PathBuf> {
        let lost = fs::read(self.faults_dir.join(LOST)).ok()?;
        let path = lost.split(|byte| *byte == b'\n').next()?;
        Some(PathBuf::from(OsStr::from_bytes(path)))
    }

    /// Simulates a power cut, which loses the page cache: the next process on this disk reads what
    /// the disk has.
    pub fn drop_page_cache(&self) {
        // A database may have rewritten the data and deleted the file.
        if let Some(file) = self.unsynced_file().filter(|file| file.exists()) {
            let file = fs::File::open(file).expect("a file that can be opened");
            file.sync_all().expect("a file that can be synced");
            fadvise(&file, 0, None, Advice::DontNeed).expect("pages that can be dropped");
        }
    }

    /// Writes a fault file atomically.
    fn set_fault(&self, name: &str, text: &[u8]) {
        let new = self.faults_dir.join("new");
        fs::write(&new, text).expect("a file to write");
        fs::rename(&new, self.faults_dir.join(name)).expect("a file to rename");
    }

    /// The environment variables that a process needs.
    pub(crate) fn variables(&self) -> [(&'static str, &OsStr); 2] {
        [("LD_PRELOAD", self.library.as_os_str()), ("DISK_FAULTS", self.faults_dir.as_os_str())]
    }
}
