//! A library that stops the clock of a counted process. Valgrind slows a process down about fifty
//! times, so timers would otherwise decide how operations are batched, and which are repeated.

use crate::{Error, files};
use std::path::PathBuf;
use std::process::Command;
use tempfile::TempDir;

/// The compiled library, which is deleted with this value.
pub(super) struct StillClock(TempDir);

impl StillClock {
    pub(super) fn compile() -> Result<Self, Error> {
        let clock = StillClock(files::temp_dir("counts")?);
        let source = clock.0.path().join("still.c");
        files::write(&source, include_str!("still.c"))?;
        // CC can have several words, as in `ccache gcc`.
        let output = Command::new("/bin/sh")
            .args(["-c", r#"exec ${CC:-cc} -shared -fPIC -O1 -o "$@""#, "sh"])
            .args([clock.library(), source])
            .output()
            .map_err(Error::system("cannot start /bin/sh"))?;
        if !output.status.success() {
            let text = String::from_utf8_lossy(&output.stderr);
            return Err(Error::Cluster(format!("counting needs a C compiler; set CC: {text}")));
        }
        Ok(clock)
    }

    /// The value for `LD_PRELOAD`.
    pub(super) fn library(&self) -> PathBuf {
        self.0.path().join("still.so")
    }
}
