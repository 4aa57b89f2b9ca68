//! Deletes the oldest entries of a log.

use super::block::entry_bytes;
use super::cursor::{Cursor, PAGE_BLOCKS};
use super::dispatch::QUEUES_IN_FLIGHT;
use super::head::{Head, Log, Position, numbered};
use super::queues::Queue;
use crate::context::now_ms;
use flotilla_client::Condition;
use flotilla_client::mq::{MqResult, pb};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use prost::Message;

impl Head {
    /// Whether a log that begins at `begin`, with an entry of this age, exceeds its retention.
    fn exceeds(&self, begin: Position, age_ms: u64) -> bool {
        let over = |limit: u64, value: u64| limit != 0 && value > limit;
        over(self.retention.bytes, self.end.bytes - begin.bytes)
            || over(self.retention.entries, self.end.index - begin.index)
            || over(self.retention.age_ms, age_ms)
    }
}

impl Log {
    /// Deletes the dispatched entries that exceed the retention, and those before `unneeded`.
    pub(super) async fn trim(&self, mut head: Head, unneeded: u64) -> MqResult<()> {
        let now_ms = now_ms();
        let goes = |head: &Head, at: Position, age_ms: u64| {
            at.index < head.dispatched.index && (at.index < unneeded || head.exceeds(at, age_ms))
        };
        let mut cursor = Cursor::new(self, head.clone(), None)?;
        // Mostly the first block shows that nothing is old enough.
        let mut blocks = 1;
        while head.begin.index == cursor.index && goes(&head, head.begin, u64::MAX) {
            let (mut begin, mut gone) = (head.begin, Vec::new());
            for entry in cursor.entries(blocks).await? {
                if !goes(&head, begin, now_ms.saturating_sub(entry.time_ms)) {
                    break;
                }
                begin.index += 1;
                begin.bytes += entry_bytes(&entry);
                gone.push(entry);
            }
            let advance = self.replace(&head, "begin", &head.begin, &begin);
            let retention = head.retention.encode_to_vec();
            let advance = advance.when(Condition::value(self.key("retention"), retention));
            if gone.is_empty() || !self.kv.txn(advance).await?.succeeded {
                break;
            }
            head.begin = begin;
            self.delete_data(&head, &gone).await?;
            blocks = PAGE_BLOCKS.min(16 * blocks);
        }
        Ok(())
    }

    /// Deletes what is before the begin: blocks, and chunks of the queues that `gone` names.
    pub(super) async fn delete_data(&self, head: &Head, gone: &[pb::LogEntry]) -> MqResult<()> {
        self.delete_through(&self.data_key(&head.id, "block/"), head.begin.index).await?;
        let queues = Queue::of_entries(self, head, gone);
        let trims: Vec<_> = queues.into_iter().map(|(queue, _)| queue.trim().boxed()).collect();
        stream::iter(trims).buffer_unordered(QUEUES_IN_FLIGHT).try_collect().await
    }

    /// Deletes the keys that are `prefix` and a number up to `last`, what a dead server has left too.
    pub(super) async fn delete_through(&self, prefix: &str, last: u64) -> MqResult<()> {
        let end = numbered(prefix, last + 1);
        // A read passes the tombstones of earlier rounds, so that no replica's apply has to.
        if let Some(first) = self.kv.scan(prefix.to_owned(), end.clone(), 1).await?.pop() {
            self.kv.delete_range(first.key, end).await?;
        }
        Ok(())
    }
}
