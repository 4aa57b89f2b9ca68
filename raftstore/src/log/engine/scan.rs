//! Checks raft-engine's files before raft-engine opens them.
//!
//! raft-engine's recovery is not strict enough for a log whose every record was acknowledged: it
//! truncates a file at the first bad record, even if valid ones follow, and checks the entries of
//! each file's last record only. So this module checks the files first, and raft-engine then opens
//! them in its strictest mode:
//!
//! 1. Every file except the last of its queue must contain valid batches to its end. It was synced
//!    before the next one was created. The last may have been written since, so it is read from the
//!    disk itself ([`crate::page_cache`]).
//! 2. After the last valid batch of the last file there may be bytes that are no batch of this
//!    file: space never written, one torn write, data of an earlier use of the file. They are
//!    removed.
//! 3. A valid batch after a bad one means damage in the middle: an error. If only the entries of a
//!    batch are bad, its items say which groups they belong to: only those are damaged.
//!
//! A last batch that was acknowledged and damaged later looks like a torn one and is removed, too;
//! nothing on disk distinguishes them.
//!
//! The same pass collects each group's terms and sizes, and the newest entries for the replay, so
//! that the start reads everything once.

use super::batch::{HEADER_BYTES, Item, Part, batch_at, has_header};
use super::codec::decode_entry;
use super::replay_cache;
use super::span::{APPEND, Numbers, REWRITE, Span};
use crate::error::LogError;
use crate::log::folder::{LOST_FILES_ADVICE, io};
use crate::page_cache::sync_and_drop;
use crate::types::{EntryKind, LogEntry};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File, OpenOptions};
use std::io::Read;
use std::path::{Path, PathBuf};

/// One group's entries as they will be after raft-engine's recovery.
#[derive(Debug, Default)]
pub(super) struct GroupEntries {
    /// Index of the first of `entries`.
    pub first: u64,
    /// In index order, without holes.
    pub entries: VecDeque<ScannedEntry>,
}

/// One entry.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum ScannedEntry {
    /// Its term, its kind and the bytes of its data; in the last files the data, too.
    Whole { term: u64, kind: EntryKind, bytes: usize, data: Option<Bytes> },
    /// The entry is damaged, for this reason.
    Damaged(&'static str),
}

/// The groups that have entries.
pub(super) type EntriesByGroup = BTreeMap<u64, GroupEntries>;

/// Reads every file that raft-engine will read, removes data that was never acknowledged, deletes a
/// file whose creation was interrupted, and records the others in SPAN.
///
/// The caller must have locked the folder.
pub(super) fn scan(dir: &Path, span: &mut Span) -> Result<EntriesByGroup, LogError> {
    let mut rewritten = Queue::default();
    read_queue(dir, span, REWRITE, &mut rewritten)?;
    let mut appended = Queue::default();
    read_queue(dir, span, APPEND, &mut appended)?;
    // As in raft-engine: appended entries are newer than every copy.
    let mut entries_by_group = rewritten.entries_by_group;
    for (group, index) in appended.compacted {
        entries_by_group.entry(group).or_default().compact(index);
    }
    for (group, table) in appended.entries_by_group {
        if !table.entries.is_empty() {
            entries_by_group.entry(group).or_default().append(table.first, table.entries);
        }
    }
    Ok(entries_by_group)
}

/// The entries in the files of one queue, and how far each group was truncated in it.
#[derive(Default)]
struct Queue {
    entries_by_group: EntriesByGroup,
    compacted: BTreeMap<u64, u64>,
    /// Atomic groups whose last part was not read yet, by number.
    unfinished: BTreeMap<u64, Vec<Change>>,
    /// Whether the data of the file that is being read is kept.
    keeps_data: bool,
}

/// What a batch does to one group's entries.
enum Change {
    Append { group: u64, first: u64, seen: VecDeque<ScannedEntry> },
    Compact { group: u64, index: u64 },
}

fn read_queue(
    dir: &Path,
    span: &mut Span,
    extension: &str,
    queue: &mut Queue,
) -> Result<(), LogError> {
    let numbers: Numbers = if extension == APPEND { span.append } else { span.rewrite };
    let files = numbers.files(dir, extension)?;
    let number_at = |file: Option<&(u64, PathBuf)>| file.map_or(0, |(number, _)| *number);
    let (first, last) = (number_at(files.first()), number_at(files.last()));
    let mut kept: Vec<PathBuf> = files.iter().map(|(_, path)| path.clone()).collect();
    // One for all files: fresh memory costs more than the copy into it.
    let mut data = Vec::new();
    for (number, path) in files {
        if number == last {
            sync_and_drop(&path).map_err(|e| LogError::Io(e.to_string()))?;
        }
        data.clear();
        let read = File::open(&path).and_then(|mut file| {
            // With some to spare, since files differ in size by a write.
            let bytes = usize::try_from(file.metadata()?.len()).unwrap_or_default();
            if bytes > data.capacity() {
                data = Vec::with_capacity(bytes + bytes / 4);
            }
            file.read_to_end(&mut data)
        });
        read.map_err(|e| io("read", &path, &e))?;
        queue.keeps_data = extension == APPEND && last - number < replay_cache::FILES;
        if !has_header(&data) {
            // A file gets its header before its first batch, and the first file at creation.
            let batch = batch_from(&data, 0, number);
            if number != last || number == first || batch.is_some() {
                return Err(damaged(&path, 0, "its header is not raft-engine's"));
            }
            span.deleted(&path, dir).map_err(|e| io("write SPAN in", dir, &e))?;
            fs::remove_file(&path).map_err(|e| io("remove", &path, &e))?;
            kept.pop();
            continue;
        }
        let mut at = HEADER_BYTES;
        while at < data.len() {
            let Some(batch) = batch_at(&data, at, number) else { break };
            let torn = !batch.entries_whole && batch_from(&data, batch.end, number).is_none();
            if torn {
                break;
            }
            let items = batch.items().ok_or_else(|| {
                damaged(&path, at, "it holds a record that this build does not know")
            })?;
            queue.replay(items, batch.entries, batch.entries_whole);
            at = batch.end;
        }
        if at == data.len() {
            continue;
        }
        if number != last {
            let why = "its record is bad, and it is not the last file, so its end was synced";
            return Err(damaged(&path, at, why));
        }
        if let Some(next) = batch_from(&data, at + 1, number) {
            let why = format!("its record is bad, and a valid record follows at byte {next}");
            return Err(damaged(&path, at, &why));
        }
        cut(&path, at, &data[at..])?;
    }
    // If a file is lost later, its new data is lost, too: so all files must be recorded.
    kept.iter()
        .try_for_each(|path| span.created(path, dir))
        .map_err(|e| io("write SPAN in", dir, &e))
}

/// The first offset from `from` on at which a valid batch begins. Every offset is tried, because a
/// damaged length hides where the next batch is.
fn batch_from(data: &[u8], from: usize, number: u64) -> Option<usize> {
    (from..data.len()).find(|at| batch_at(data, *at, number).is_some())
}

fn cut(path: &Path, at: usize, rest: &[u8]) -> Result<(), LogError> {
    if rest.iter().any(|byte| *byte != 0) {
        tracing::warn!(
            file = %path.display(), at, bytes = rest.len(),
            "cut what follows the last record of the log: it was never acknowledged"
        );
    }
    let cut = || {
        let file: File = OpenOptions::new().write(true).open(path)?;
        file.set_len(at as u64)?;
        file.sync_all()
    };
    cut().map_err(|e| io("cut", path, &e))
}

fn damaged(path: &Path, at: usize, why: &str) -> LogError {
    LogError::Io(format!(
        "{} is damaged at byte {at}: {why}: acknowledged entries are lost; nothing was changed; {LOST_FILES_ADVICE}",
        path.display()
    ))
}

impl Queue {
    /// Applies one batch; the parts of an atomic group are applied together with the last one, as
    /// in raft-engine.
    fn replay(&mut self, items: Vec<Item>, entries: &[u8], whole: bool) {
        let mut changes = Vec::with_capacity(items.len());
        let mut atomic = None;
        for item in items {
            match item {
                Item::Append { group, first, begin, ends } => {
                    let begins = [begin].into_iter().chain(ends.iter().copied());
                    let seen = begins.zip(&ends).zip(first..).map(|((begin, end), index)| {
                        if whole {
                            check_entry(group, index, &entries[begin..*end], self.keeps_data)
                        } else {
                            ScannedEntry::Damaged("its checksum does not match")
                        }
                    });
                    changes.push(Change::Append { group, first, seen: seen.collect() });
                }
                Item::Compact { group, index } => changes.push(Change::Compact { group, index }),
                Item::Atomic { id, part } => atomic = Some((id, part)),
            }
        }
        match atomic {
            None => self.apply(changes),
            // An unfinished atomic group of an earlier process may have the same number.
            Some((id, Part::Begin)) => {
                self.unfinished.insert(id, changes);
            }
            Some((id, Part::Middle)) => {
                if let Some(before) = self.unfinished.get_mut(&id) {
                    before.append(&mut changes);
                }
            }
            Some((id, Part::End)) => {
                if let Some(before) = self.unfinished.remove(&id) {
                    self.apply(before);
                    self.apply(changes);
                }
            }
        }
    }

    fn apply(&mut self, changes: Vec<Change>) {
        for change in changes {
            match change {
                Change::Append { group, first, seen } => {
                    self.entries_by_group.entry(group).or_default().append(first, seen);
                }
                Change::Compact { group, index } => {
                    self.entries_by_group.entry(group).or_default().compact(index);
                    let compacted = self.compacted.entry(group).or_default();
                    *compacted = index.max(*compacted);
                }
            }
        }
    }
}

fn check_entry(group: u64, index: u64, entry: &[u8], keep_data: bool) -> ScannedEntry {
    match decode_entry(entry) {
        Ok((found, at, term, kind, data)) if found.0 == group && at == index => {
            let (bytes, data) = (data.len(), keep_data.then(|| Bytes::copy_from_slice(data)));
            ScannedEntry::Whole { term, kind, bytes, data }
        }
        Ok(_) => ScannedEntry::Damaged("another entry stands in its place"),
        Err(_) => ScannedEntry::Damaged("it does not parse"),
    }
}

impl GroupEntries {
    fn append(&mut self, first: u64, new: VecDeque<ScannedEntry>) {
        let end = self.first + self.entries.len() as u64;
        if self.entries.is_empty() || first < self.first || first > end {
            self.entries.clear();
            self.first = first;
        }
        self.entries.truncate((first - self.first) as usize);
        self.entries.extend(new);
    }

    fn compact(&mut self, index: u64) {
        if index > self.first {
            let gone = (index - self.first).min(self.entries.len() as u64);
            self.entries.drain(..gone as usize);
            self.first = index;
        }
    }

    /// The entries at the end whose data was kept.
    pub fn into_newest(self) -> Vec<LogEntry> {
        let indexes = self.first..self.end();
        let kept = |(index, entry)| match entry {
            ScannedEntry::Whole { term, kind, data, .. } => {
                Some(LogEntry { index, term, kind, data: data? })
            }
            ScannedEntry::Damaged(_) => None,
        };
        let mut newest: Vec<_> =
            indexes.rev().zip(self.entries.into_iter().rev()).map_while(kept).collect();
        newest.reverse();
        newest
    }

    /// The index after the last entry.
    pub fn end(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    /// The entry `index`, if it is there.
    pub fn get(&self, index: u64) -> Option<&ScannedEntry> {
        self.entries.get(usize::try_from(index.checked_sub(self.first)?).ok()?)
    }
}
