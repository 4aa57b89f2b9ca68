//! Keeps a file for each retained window in this server's folder.
//!
//! `window-NUMBER.json` is the window as one line of JSON. Nothing of this server is in it.

use super::window;
use crate::log::{Cursor, Log};
use flotilla_base::private;
use flotilla_base::scope::watched_call;
use flotilla_client::mq::{MqError, MqResult, pb};
use prometheus::IntCounter;
use serde_json::json;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

#[derive(Clone)]
pub struct Files {
    dir: PathBuf,
    /// This server's own, so that several may share a folder.
    partial: PathBuf,
    written: IntCounter,
    /// The files of this range were checked or written since the start.
    current: std::ops::Range<u64>,
}

impl Files {
    pub fn open(dir: &Path, server: &str, written: IntCounter) -> MqResult<Files> {
        let partial = dir.join(format!(".partial-{:08x}", crc32fast::hash(server.as_bytes())));
        let files = Files { dir: dir.to_owned(), partial, written, current: 0..0 };
        let probe = private::create_dir(dir).and_then(|()| File::create(&files.partial));
        probe
            .and_then(|_| fs::remove_file(&files.partial))
            .map_err(|error| files.failed(&error))?;
        Ok(files)
    }

    fn failed(&self, error: &io::Error) -> MqError {
        let dir = self.dir.display();
        MqError::refused(format!("metering_dir = {dir}: {error}; it must be a writable directory"))
    }

    /// Catches up with the log of windows and follows it, until something fails.
    pub async fn follow(&mut self, log: &Log) -> MqResult<()> {
        let head = log.head().await?;
        let next = self.current.end.clamp(head.begin.index, head.end.index);
        let mut cursor = Cursor::new(log, head, Some(next))?;
        loop {
            let entries = cursor.follow().await?;
            let current = cursor.head.begin.index..cursor.index;
            if current != self.current {
                let windows: Vec<_> =
                    entries.iter().map(window::decode).collect::<MqResult<_>>()?;
                let (files, begin) = (self.clone(), current.start);
                let updated = tokio::task::spawn_blocking(watched_call(move || {
                    files.update(&windows, begin)
                }));
                let updated = updated.await.unwrap_or_else(|error| Err(error.into()));
                updated.map_err(|error| self.failed(&error))?;
                self.current = current;
            }
        }
    }

    /// Removes the files before `begin`, and writes those of `windows`.
    fn update(&self, windows: &[pb::UsageWindow], begin: u64) -> io::Result<()> {
        private::create_dir(&self.dir)?;
        if begin > self.current.start {
            for file in fs::read_dir(&self.dir)? {
                let path = file?.path();
                if number(&path).is_some_and(|number| number < begin) {
                    unless_missing(fs::remove_file(path))?;
                }
            }
        }
        windows.iter().try_for_each(|window| self.write(window))?;
        File::open(&self.dir)?.sync_all()
    }

    fn write(&self, window: &pb::UsageWindow) -> io::Result<()> {
        let (path, text) = (self.dir.join(name(window.window)), render(window));
        match unless_missing(fs::read(&path))? {
            Some(found) if found == text.as_bytes() => return Ok(()),
            // It may be another cluster's, and the only copy.
            Some(found) => {
                let aside = path.with_extension(format!("differs-{:08x}", crc32fast::hash(&found)));
                tracing::warn!(file = %aside.display(), "a metering file differs, and is set aside");
                fs::rename(&path, aside)?;
            }
            None => {}
        }
        let mut file = File::create(&self.partial)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&self.partial, path)?;
        self.written.inc();
        Ok(())
    }
}

fn name(window: u64) -> String {
    format!("window-{window:012}.json")
}

fn number(path: &Path) -> Option<u64> {
    let file = path.file_name()?.to_str()?;
    let number = file.strip_prefix("window-")?.strip_suffix(".json")?.parse().ok()?;
    (name(number) == file).then_some(number)
}

/// Field by field, so that a release whose messages have more of them writes the same bytes.
fn render(window: &pb::UsageWindow) -> String {
    let counter = |pb::UsageCounter { tenant, api, calls }: &pb::UsageCounter| json!({"tenant": tenant, "api": api, "calls": calls});
    let object = json!({
        "window": window.window,
        "term": window.term,
        "first_report": window.first_report,
        "end_report": window.end_report,
        "start_ms": window.start_ms,
        "end_ms": window.end_ms,
        "calls": window.calls,
        "counters": window.counters.iter().map(counter).collect::<Vec<_>>(),
    });
    format!("{object}\n")
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
