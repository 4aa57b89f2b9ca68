//! Guards a restore into a running cluster against the backup of another cluster.
//!
//! A cluster that was restored has a new id, so its older backups count as another cluster's too.
//! Scripts rely on such restores. Therefore the command asks only on a terminal.

use std::io::{self, BufRead, IsTerminal, Read};

use super::in_thread;
use super::verify::Archive;
use crate::failure::{Failure, print_note};

/// A terminal delivers no longer line.
const ANSWER_BYTES_MAX: u64 = 4_096;

/// Succeeds if the records of `archive` may be written into the cluster with the id `target`.
pub async fn confirm(
    archive: &Archive,
    target: &str,
    dry_run: bool,
    json: bool,
) -> Result<(), Failure> {
    let source = archive.manifest.header.moment.cluster.as_str();
    if source == target {
        return Ok(());
    }
    print_note(json, &format!("the backup is of another cluster, {source}"));
    if dry_run || json || !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Ok(());
    }
    print_note(json, &format!("type `yes` to write its records into this cluster, {target}"));
    if in_thread(read_answer).await.is_ok_and(|answer| answer.trim() == "yes") {
        return Ok(());
    }
    let why = "the answer was not `yes`, so nothing was restored: check the backup and --placement";
    Err(Failure::refused(why.to_owned()))
}

fn read_answer() -> io::Result<String> {
    let mut answer = String::new();
    io::stdin().lock().take(ANSWER_BYTES_MAX).read_line(&mut answer)?;
    Ok(answer)
}
