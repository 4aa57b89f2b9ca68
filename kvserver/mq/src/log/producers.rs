//! Exactly once: what a log remembers of each producer's last append.

use super::block::Batch;
use super::cursor::{Cursor, PAGE_BLOCKS};
use super::head::{Head, Log};
use flotilla_client::mq::{MqError, MqResult};
use flotilla_client::{Condition, KeyValue, Op, Txn};

const FORGET_PAGE: usize = 256;

impl Log {
    /// Has an append depend on `batch` being new, and remember it; otherwise it gets the producer's
    /// record. `known` says whether there is one.
    pub(super) fn unless_repeated(&self, txn: Txn, head: &Head, batch: &Batch, known: bool) -> Txn {
        let (key, sequence) =
            (self.key("producer/") + &batch.producer, batch.sequence.to_be_bytes());
        let is_new = match known {
            true => Condition::value(key.clone(), sequence.to_vec()).less(),
            false => Condition::absent(key.clone()),
        };
        let last = [sequence, head.end.index.to_be_bytes()].concat();
        txn.when(is_new).then(Op::put(key.clone(), last)).otherwise(Op::get(key))
    }

    /// If the producer's record is of `batch`: an index at or before its own.
    pub(super) fn repeated(&self, record: &KeyValue, batch: &Batch) -> MqResult<Option<u64>> {
        let (&[last, index], []) = record.value.as_chunks() else {
            return Err(self.damaged("a producer's record has another length"));
        };
        let (last, Batch { producer, sequence, .. }) = (u64::from_be_bytes(last), batch);
        if last > *sequence {
            return Err(MqError::conflict(format!(
                "sequence = {sequence}: {producer:?} is at {last}; count upwards, one call at a time"
            )));
        }
        Ok((last == *sequence).then_some(u64::from_be_bytes(index)))
    }

    /// The index that `batch` got, at `from` or soon after it.
    pub(super) async fn find(&self, batch: &Batch, from: u64) -> MqResult<u64> {
        let Batch { producer, sequence, .. } = batch;
        let used = |how: &str| {
            MqError::conflict(format!("sequence = {sequence}: {producer:?} has used it for {how}"))
        };
        let head = self.head().await?;
        let (from, end) = (from.max(head.begin.index), head.end.index);
        let mut cursor = Cursor::new(self, head, Some(from))?;
        while cursor.index < end {
            for block in cursor.blocks(PAGE_BLOCKS).await? {
                let mut index = block.index;
                for stored in block.batches {
                    if (&stored.producer, &stored.sequence) == (producer, sequence) {
                        return (stored == *batch).then_some(index).ok_or(used("other entries"));
                    }
                    index += stored.entries.len() as u64;
                }
            }
        }
        Err(used("entries that retention has deleted"))
    }

    /// Forgets all producers but the `keep` that appended last. No clock has a say.
    pub async fn forget_producers(&self, keep: usize) -> MqResult<()> {
        let mut scanner = self.kv.prefix_scanner(self.key("producer/")).keys_only();
        let mut records = Vec::new();
        while let Some(page) = scanner.page().await? {
            records.extend(page.records);
        }
        records.sort_unstable_by_key(|record| record.mod_revision);
        records.truncate(records.len().saturating_sub(keep));
        for page in records.chunks(FORGET_PAGE) {
            let mut txn = Txn::from(Op::add(self.key("producers"), -(page.len() as i64)));
            for record in page {
                let idle = Condition::mod_revision(record.key.clone(), record.mod_revision);
                txn = txn.when(idle).then(Op::delete(record.key.clone()));
            }
            self.kv.txn(txn).await?;
        }
        Ok(())
    }
}
