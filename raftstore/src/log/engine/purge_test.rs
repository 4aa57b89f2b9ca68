//! Live bytes of the log while old files are deleted, and while they are not.

use super::damage_test::{busy, folder, open_small};
use super::*;
use crate::log::contract_test::{append, create, entries, truncate};
use std::time::Duration;

#[test]
fn files_count_as_live_while_nobody_deletes_them() {
    let dir = folder();
    let log = open_small(dir.path());
    log.write(&[create(2)]).unwrap();
    log.write(&[append(2, 1, &[1, 1, 1])]).unwrap();
    busy(&log, 1..200);
    assert!(log.purger.works());
    assert!(log.live_bytes() < 20_000, "{}", log.live_bytes());
    // A quarantined group keeps every file.
    log.lose_entry(GroupId(2), 1);
    drop(log);
    let log = open_small(dir.path());
    assert!(log.load().unwrap()[1].damage.is_some());
    let before = log.live_bytes();
    busy(&log, 200..400);
    assert!(!log.purger.works());
    let grown = log.live_bytes() - before;
    assert!((150_000..300_000).contains(&grown), "{grown} after {before}");
}

/// A log in which all files hold live entries of one group, and whose first file has the record of another.
fn long_log(dir: &Path) -> Arc<RaftEngineLog> {
    let log = open_small(dir);
    log.write(&[create(2)]).unwrap();
    for index in 1..=100 {
        log.write(&[GroupWrite { append: entries(index, &[1], 8 << 10), ..create(1) }]).unwrap();
    }
    assert!(log.engine.get_used_size() > 800 << 10);
    log
}

#[test]
#[allow(clippy::disallowed_methods, reason = "waits for the thread that deletes files")]
fn a_truncation_frees_the_disk_without_further_writes() {
    let dir = folder();
    let log = long_log(dir.path());
    log.write(&[truncate(1, 100, 1)]).unwrap();
    let has_shrunk = (0..6_000).any(|_| {
        std::thread::sleep(Duration::from_millis(10));
        log.engine.get_used_size() < 100 << 10
    });
    assert!(has_shrunk, "{} bytes", log.engine.get_used_size());
}
