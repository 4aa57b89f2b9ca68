//! Remedies for errors of the operating system.
//!
//! Such an error says nothing about the data. Its message must not advise a rebuild or a restore.

const OPEN_FILES: &str = "all file descriptors that the process may have are in use; raise its limit \
    (ulimit -n, or LimitNOFILE in its systemd unit)";
const SPACE: &str = "free some space on its disk";

/// By the system's text, because RocksDB and raft-engine do not keep the error's number.
const REMEDIES: [(&str, &str); 5] = [
    ("Too many open files", OPEN_FILES),
    ("Permission denied", "check its owner and permissions"),
    ("No space left on device", SPACE),
    ("Disk quota exceeded", SPACE),
    ("Read-only file system", "mount its file system for writing"),
];

/// The remedy, if the text `error` has a cause outside the data.
#[must_use]
pub fn of_system_error(error: &str) -> Option<&'static str> {
    REMEDIES.iter().find(|(cause, _)| error.contains(cause)).map(|(_, remedy)| *remedy)
}

/// The remedy, if `error` is a lack of file descriptors and does not have that remedy yet.
pub(crate) fn of_open_files(error: &str) -> Option<&'static str> {
    of_system_error(error).filter(|remedy| *remedy == OPEN_FILES && !error.contains(remedy))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_causes_outside_the_data_have_a_remedy() {
        let remedy = |code| of_system_error(&std::io::Error::from_raw_os_error(code).to_string());
        // EACCES, ENFILE, EMFILE, ENOSPC, EROFS
        for code in [13, 23, 24, 28, 30] {
            assert!(remedy(code).is_some(), "{code}");
        }
        // ENOENT, EIO
        assert_eq!([2, 5].map(remedy), [None, None]);
    }
}
