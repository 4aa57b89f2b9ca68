//! Reads the lines of a file for `load` in a separate thread, because a slow pipe must not block the
//! puts in flight. The thread is not joined; it exits with the file, the reader or the program.

use std::path::Path;
use std::sync::Arc;

use futures::executor::block_on;
use indicatif::ProgressBar;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::format::{Line, Verifier};
use crate::failure::Failure;
use crate::files::open;
use crate::text::Lines;

/// The thread reads ahead until it reaches one of these limits.
const LINES_AHEAD_MAX: usize = 1024;
const BYTES_AHEAD_MAX: usize = 16 << 20;

/// A line with its number, and its share of [`BYTES_AHEAD_MAX`].
type Queued = Result<(u64, Line, OwnedSemaphorePermit), Failure>;

pub struct Reader(mpsc::Receiver<Queued>);

impl Reader {
    /// With `verify` it also checks the order and the checksums of a backup.
    pub fn start(path: &Path, verify: bool, bar: &ProgressBar) -> Reader {
        let (sender, receiver) = mpsc::channel(LINES_AHEAD_MAX);
        let (path, bar) = (path.to_owned(), bar.clone());
        std::thread::spawn(move || {
            if let Err(failure) = read(&path, verify, &bar, &sender) {
                // Fails if the load has ended for another reason.
                let _ = sender.blocking_send(Err(failure));
            }
        });
        Reader(receiver)
    }

    /// The next line that is not empty, with its number. Dropping the future loses nothing.
    pub async fn next(&mut self) -> Option<Result<(u64, Line), Failure>> {
        Some(self.0.recv().await?.map(|(number, line, _share)| (number, line)))
    }
}

fn read(
    path: &Path,
    verify: bool,
    bar: &ProgressBar,
    sender: &mpsc::Sender<Queued>,
) -> Result<(), Failure> {
    let lines = open(path).and_then(|file| Lines::new(bar.wrap_read(file)));
    let (mut verifier, ahead) = (Verifier::default(), Arc::new(Semaphore::new(BYTES_AHEAD_MAX)));
    for (text, number) in lines.map_err(|error| Failure::file(path, &error))?.zip(1..) {
        let wrong = |reason: String| wrong_line(path, number, &reason);
        let text = text.map_err(|error| wrong(error.to_string()))?;
        let line = Line::parse(&text).map_err(wrong)?;
        if verify {
            verifier.check(&line).map_err(wrong)?;
        }
        if line == Line::Empty {
            continue;
        }
        let share = Arc::clone(&ahead).acquire_many_owned(text.len().min(BYTES_AHEAD_MAX) as u32);
        let share = block_on(share).expect("the semaphore is never closed");
        if sender.blocking_send(Ok((number, line, share))).is_err() {
            break;
        }
    }
    verifier.finish().map_err(|reason| Failure::Usage(format!("{}: {reason}", path.display())))
}

pub fn wrong_line(path: &Path, number: u64, reason: &str) -> Failure {
    Failure::Usage(format!("{}:{number}: {reason}", path.display()))
}
