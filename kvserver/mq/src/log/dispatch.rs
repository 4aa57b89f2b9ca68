//! Moves blocks from the tail to the data.
//!
//! What it writes follows from the log alone, and the tail loses a block last. So servers may dispatch
//! side by side, and die at any step.

use super::block::Block;
use super::head::{Head, Log, Position, numbered, stored};
use super::queues::Queue;
use flotilla_client::Op;
use flotilla_client::mq::{MqResult, pb};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use prost::Message;

/// Consume queues that are written at once.
pub const QUEUES_IN_FLIGHT: usize = 256;

impl Log {
    /// Dispatches all that was appended before the call.
    pub(super) async fn dispatch(&self) -> MqResult<Head> {
        let mut head = self.head().await?;
        let end = head.end.index;
        while head.dispatched.index < end {
            head = self.dispatch_page(head).await?;
        }
        Ok(head)
    }

    /// Returns a later head of the same log.
    pub(super) fn dispatch_page(&self, known: Head) -> BoxFuture<'_, MqResult<Head>> {
        Box::pin(async move {
            let (head, blocks, end) = self.read_tail(known.dispatched).await?;
            if head.id != known.id {
                return Err(self.missing());
            }
            if blocks.is_empty() {
                return Ok(head);
            }
            let entries = self.write_data(&head, blocks).await?;
            let after = |revision: u64| numbered(&self.key("tail/"), revision + 1);
            let txn = self
                .replace(&head, "dispatched", &head.dispatched, &end)
                .then(Op::delete(after(head.dispatched.revision)).up_to(after(end.revision)))
                .otherwise(Op::get(self.key("id")))
                .otherwise(Op::get(self.key("begin")));
            let result = self.kv.txn(txn).await?;
            if result.succeeded {
                return Ok(Head { dispatched: end, ..head });
            }
            // These writes may have come after a deletion of the log, or after retention.
            if result.record(0).is_none_or(|id| id.value != head.id) {
                self.kv.delete_prefix(self.data_key(&head.id, "")).await?;
                return Err(self.missing());
            }
            let begin: Position = stored(result.record(1))?;
            if begin.index > head.dispatched.index {
                self.delete_data(&Head { begin, ..head.clone() }, &entries).await?;
            }
            Ok(head)
        })
    }

    /// Returns their entries.
    async fn write_data(&self, head: &Head, blocks: Vec<Block>) -> MqResult<Vec<pb::LogEntry>> {
        let prefix = self.data_key(&head.id, "block/");
        let record = |block: &Block| (numbered(&prefix, block.end()), block.encode_to_vec());
        let records: Vec<_> = blocks.iter().map(record).collect();
        self.kv.put_list(records).await?;
        let entries: Vec<_> = blocks.into_iter().flat_map(Block::into_entries).collect();
        let queues = Queue::of_entries(self, head, &entries);
        let writes: Vec<_> =
            queues.into_iter().map(|(queue, indexes)| queue.extend(indexes).boxed()).collect();
        stream::iter(writes).buffer_unordered(QUEUES_IN_FLIGHT).try_collect::<()>().await?;
        Ok(entries)
    }
}
