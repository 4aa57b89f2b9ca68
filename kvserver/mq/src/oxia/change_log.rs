//! The change log of a shard, from which all notifications are read.
//!
//! The transaction of a round writes one [`Entry`] under its revision. An entry becomes one batch of
//! notifications, or several if it changes a key twice. The offset of a batch is 1,024 × revision +
//! its position in the entry. Revisions only grow, also through splits and merges.

use super::failure::{Failure, OxiaResult};
use super::kv::Kv;
use super::layout::Layout;
use super::pb::{self, NotificationType};
use super::record::{PER_REVISION, absolute_id, decode};
use flotilla_base::planted;
use flotilla_client::{Condition, KeyRange, KeyValue, Op, Txn, TxnResult};
use prost::Message;
use std::collections::BTreeSet;

/// It is below every offset.
pub const BEGINNING: i64 = -1;
const PAGE_ENTRIES: u32 = 256;

#[derive(Clone, PartialEq, Message)]
pub struct Entry {
    #[prost(fixed64, tag = "1")]
    pub timestamp: u64,
    #[prost(message, repeated, tag = "2")]
    pub changes: Vec<Change>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Change {
    #[prost(string, tag = "1")]
    pub key: String,
    /// A [`NotificationType`].
    #[prost(int32, tag = "2")]
    pub kind: i32,
    #[prost(int64, optional, tag = "3")]
    pub version_id: Option<i64>,
    /// As in a [`Record`](super::record::Record).
    #[prost(bool, tag = "4")]
    pub is_relative: bool,
    #[prost(string, optional, tag = "5")]
    pub range_end: Option<String>,
}

impl Change {
    pub fn new(key: &str, kind: NotificationType) -> Change {
        Change { key: key.to_owned(), kind: kind.into(), ..Change::default() }
    }
}

/// The record `t`.
#[derive(Clone, PartialEq, Message)]
struct Trimmed {
    #[prost(int64, tag = "1")]
    offset: i64,
}

/// The batches with `after < offset <= through`, except for those up to `trimmed`.
#[derive(Debug)]
pub struct Page {
    pub after: i64,
    pub through: i64,
    pub trimmed: i64,
    pub batches: Vec<pb::NotificationBatch>,
    /// The log has further entries.
    pub has_more: bool,
}

impl Page {
    pub fn empty_at(offset: i64) -> Page {
        let (trimmed, batches) = (BEGINNING, Vec::new());
        Page { after: offset, through: offset, trimmed, batches, has_more: false }
    }

    /// The batches that follow `offset`, which is at least `after`. Fails if some of them are trimmed.
    pub fn following(&self, offset: i64) -> OxiaResult<&[pb::NotificationBatch]> {
        let has_gap = offset < self.trimmed;
        planted!("oxia_gap_unreported", let has_gap = false);
        if has_gap {
            // The client connects again, and `first_batch` reports the gap.
            return Err(Failure::Unavailable(
                "the change log no longer has this offset".to_owned(),
            ));
        }
        Ok(&self.batches[self.batches.partition_point(|batch| batch.offset <= offset)..])
    }
}

/// The highest offset that `revision` can have.
pub fn last_offset(revision: u64) -> i64 {
    (revision as i64).saturating_mul(PER_REVISION).saturating_add(PER_REVISION - 1)
}

/// The empty batch with which a stream begins: at `start`, or at the present offset. If the log is
/// trimmed beyond `start`, or never had it, the batch is at the log's beginning, and its timestamp is 0.
pub async fn first_batch(
    kv: &dyn Kv,
    layout: &Layout,
    start: Option<i64>,
    now_ms: u64,
) -> OxiaResult<pb::NotificationBatch> {
    let result = kv.transact(Op::get(layout.trimmed()).into()).await?;
    let (trimmed, present) = (trimmed_in(&result)?, last_offset(result.revision));
    let (offset, timestamp) = match start.map_or(present, |start| start.max(BEGINNING)) {
        offset if offset < trimmed || offset > present => (trimmed, 0),
        offset => (offset, now_ms),
    };
    Ok(pb::NotificationBatch { shard: layout.shard, offset, timestamp, notifications: Vec::new() })
}

/// Gives a gap to all clients whose offsets are from before `revision`.
pub fn gap_before(layout: &Layout, revision: u64) -> Op {
    Op::put(layout.trimmed(), Trimmed { offset: last_offset(revision) }.encode_to_vec())
}

/// Whether a round has changed a record after `revision`.
pub async fn has_changes_after(kv: &dyn Kv, layout: &Layout, revision: u64) -> OxiaResult<bool> {
    let result = kv.transact(get_entries(layout, revision + 1)).await?;
    Ok(result.record(1).is_some() || trimmed_in(&result)? > last_offset(revision))
}

/// Reads the page that follows the offset `after`.
pub async fn read(kv: &dyn Kv, layout: &Layout, after: i64) -> OxiaResult<Page> {
    let first = (after.saturating_add(1) / PER_REVISION) as u64;
    planted!("oxia_resume_skips_entry", let first = (after / PER_REVISION + 1) as u64);
    let result = kv.transact(get_entries(layout, first)).await?;
    let (entries, has_more) = (&result.results[1].records, result.results[1].next.is_some());
    let last = match entries.last() {
        Some(entry) if has_more => revision_of(layout, entry),
        _ => result.revision,
    };
    let mut page = Page { trimmed: trimmed_in(&result)?, has_more, ..Page::empty_at(after) };
    page.through = after.max(last_offset(last));
    for entry in entries {
        page.batches.extend(batches_of(layout, entry)?.into_iter().filter(|it| it.offset > after));
    }
    Ok(page)
}

/// Reads `t`, and then a page of the entries from the revision `first` on.
fn get_entries(layout: &Layout, first: u64) -> Txn {
    let end = KeyRange::prefix(layout.log()).end;
    let entries = Op::get(layout.log_entry(first)).up_to(end).limit(PAGE_ENTRIES);
    Txn::new().then(Op::get(layout.trimmed())).then(entries)
}

fn trimmed_in(result: &TxnResult) -> OxiaResult<i64> {
    let Some(record) = result.record(0) else { return Ok(BEGINNING) };
    Ok(decode::<Trimmed>(&record.key, &record.value)?.offset)
}

fn revision_of(layout: &Layout, entry: &KeyValue) -> u64 {
    layout.number_in(&entry.key).unwrap_or(entry.mod_revision)
}

fn stored_bytes(entry: &KeyValue) -> u64 {
    (entry.key.len() + entry.value.len()) as u64
}

fn batches_of(layout: &Layout, stored: &KeyValue) -> OxiaResult<Vec<pb::NotificationBatch>> {
    let Entry { timestamp, changes } = decode(&stored.key, &stored.value)?;
    let revision = revision_of(layout, stored);
    let offset = last_offset(revision) - (PER_REVISION - 1);
    let mut batch =
        pb::NotificationBatch { shard: layout.shard, offset, timestamp, notifications: Vec::new() };
    let (mut batches, mut keys) = (Vec::new(), BTreeSet::new());
    for change in &changes {
        if !keys.insert(&change.key) {
            keys = BTreeSet::from([&change.key]);
            let next = pb::NotificationBatch {
                offset: batch.offset + 1,
                notifications: Vec::new(),
                ..batch
            };
            batches.push(std::mem::replace(&mut batch, next));
        }
        let complete = |id| if change.is_relative { absolute_id(id, revision) } else { id };
        let value = Some(pb::Notification {
            r#type: change.kind,
            version_id: change.version_id.map(complete),
            key_range_last: change.range_end.clone(),
        });
        batch.notifications.push(pb::NotificationEntry { key: Some(change.key.clone()), value });
    }
    batches.push(batch);
    Ok(batches)
}

/// Deletes the oldest entries of one log. It counts the log's size as the log grows.
pub struct Trimmer {
    retention_ms: u64,
    bytes_max: u64,
    /// The entries up to this offset have `bytes` together.
    counted: i64,
    bytes: u64,
}

impl Trimmer {
    pub fn new(retention_ms: u64, bytes_max: u64) -> Trimmer {
        Trimmer { retention_ms, bytes_max, counted: BEGINNING, bytes: 0 }
    }

    /// After a failure the size is not known, so it returns the trimmer only after a success.
    pub async fn trim(mut self, kv: &dyn Kv, layout: &Layout, now_ms: u64) -> OxiaResult<Trimmer> {
        loop {
            let first = ((self.counted + 1) / PER_REVISION) as u64;
            let page = kv.transact(get_entries(layout, first)).await?.results.remove(1);
            for entry in &page.records {
                self.counted = self.counted.max(last_offset(revision_of(layout, entry)));
                self.bytes += stored_bytes(entry);
            }
            if page.next.is_none() || self.counted < last_offset(first) {
                break;
            }
        }
        while self.trim_page(kv, layout, now_ms).await? {}
        Ok(self)
    }

    /// Returns whether more entries may be due.
    async fn trim_page(&mut self, kv: &dyn Kv, layout: &Layout, now_ms: u64) -> OxiaResult<bool> {
        let result = kv.transact(get_entries(layout, 0)).await?;
        let mut last = None;
        for entry in &result.results[1].records {
            // A damaged entry counts as old. The clients that have not passed it then get a gap.
            let offset = last_offset(revision_of(layout, entry)) - (PER_REVISION - 1);
            let batch = batches_of(layout, entry).unwrap_or_default().pop();
            let batch = batch.unwrap_or(pb::NotificationBatch { offset, ..Default::default() });
            let is_old = batch.timestamp.saturating_add(self.retention_ms) < now_ms;
            if batch.offset > self.counted || !(is_old || self.bytes > self.bytes_max) {
                break;
            }
            self.bytes = self.bytes.saturating_sub(stored_bytes(entry));
            last = Some((entry.key.clone(), batch.offset));
        }
        let Some((key, offset)) = last else { return Ok(false) };
        let revision = result.record(0).map_or(0, |trimmed| trimmed.mod_revision);
        let txn = Txn::new()
            .when(Condition::mod_revision(layout.trimmed(), revision))
            .when(Condition::absent(layout.tombstone()))
            .then(Op::delete(layout.log()).up_to(KeyRange::key(key).end))
            .then(Op::put(layout.trimmed(), Trimmed { offset }.encode_to_vec()));
        match kv.transact(txn).await?.succeeded {
            true => Ok(true),
            false => Err(Failure::Unavailable("another gate has changed the log".to_owned())),
        }
    }
}
