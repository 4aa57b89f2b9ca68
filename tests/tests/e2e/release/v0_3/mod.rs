//! Version 0.3: its data directories and its backups.

mod peers;

use super::{V0_3, playground};

#[test]
fn the_playground_is_continued() {
    playground::continue_directories(V0_3, |_| ());
}

#[test]
fn the_backup_is_restored_into_a_new_cluster() {
    playground::restore_backup(V0_3, |_| ());
}
