//! Consume queues: for a topic and queue, the index of the entry at each offset.
//!
//! A chunk begins at an end that the queue once had, or at a multiple of [`CHUNK_OFFSETS`]. Chunks of
//! servers that dispatch side by side may overlap, but they agree, and the first one that ends after
//! an offset has it.

use super::cursor::Cursor;
use super::head::{Head, Log, numbered, stored};
use crate::keys;
use flotilla_client::mq::{MqError, MqResult, MqStream, pb};
use flotilla_client::{Condition, Op, Record, Txn};
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;
use std::collections::BTreeMap;

const CHUNK_OFFSETS: u64 = 1_024;
const PAGE_CHUNKS: usize = 16;
const PAGE_ENTRIES: usize = 256;
/// A page ends with the entry that takes it beyond this.
const PAGE_BYTES: usize = 2 << 20;

#[derive(prost::Message)]
struct QueueEnd {
    #[prost(string, tag = "1")]
    topic: String,
    #[prost(uint32, tag = "2")]
    queue: u32,
    #[prost(uint64, tag = "3")]
    offset: u64,
    /// The entries before this index have their offsets.
    #[prost(uint64, tag = "4")]
    index: u64,
}

/// The indexes at consecutive offsets.
#[derive(prost::Message)]
struct Chunk {
    #[prost(uint64, tag = "1")]
    offset: u64,
    #[prost(uint64, repeated, tag = "2")]
    indexes: Vec<u64>,
}

pub struct Queue<'a> {
    pub log: &'a Log,
    pub head: &'a Head,
    pub topic: String,
    pub queue: u32,
}

impl<'a> Queue<'a> {
    /// The queues that these entries name, each with the indexes of its entries.
    pub fn of_entries(
        log: &'a Log,
        head: &'a Head,
        entries: &[pb::LogEntry],
    ) -> Vec<(Queue<'a>, Vec<u64>)> {
        let mut queues = BTreeMap::<_, Vec<u64>>::new();
        for entry in entries.iter().filter(|entry| !entry.topic.is_empty()) {
            queues.entry((entry.topic.clone(), entry.queue)).or_default().push(entry.index);
        }
        let open = |((topic, queue), indexes)| (Queue { log, head, topic, queue }, indexes);
        queues.into_iter().map(open).collect()
    }

    fn key(&self, kind: &str) -> String {
        let topic = format!("{kind}/{}/", keys::escape(&self.topic));
        self.log.data_key(&self.head.id, &numbered(&topic, self.queue.into()))
    }

    fn chunk_prefix(&self) -> String {
        self.key("offsets") + "/"
    }

    /// Gives the next offsets to those of `indexes` that have none.
    pub async fn extend(self, indexes: Vec<u64>) -> MqResult<()> {
        let (kv, key, prefix) = (&self.log.kv, self.key("queue"), self.chunk_prefix());
        loop {
            let record = kv.get_record(key.clone()).await?;
            let QueueEnd { mut offset, index, .. } = stored(record.as_ref())?;
            let mut rest = &indexes[indexes.partition_point(|known| *known < index)..];
            let Some(index) = rest.last().map(|last| last + 1) else { return Ok(()) };
            let mut chunks = Vec::new();
            while !rest.is_empty() {
                let count = rest.len().min((CHUNK_OFFSETS - offset % CHUNK_OFFSETS) as usize);
                let chunk = Chunk { offset, indexes: rest[..count].to_vec() };
                (offset, rest) = (offset + count as u64, &rest[count..]);
                chunks.push((numbered(&prefix, offset), chunk.encode_to_vec()));
            }
            kv.put_list(chunks).await?;
            let end = QueueEnd { topic: self.topic.clone(), queue: self.queue, offset, index };
            let txn = Txn::new()
                .when(Condition::mod_revision(key.clone(), record.map_or(0, |r| r.mod_revision)))
                .then(Op::put(key.clone(), end.encode_to_vec()));
            if kv.txn(txn).await?.succeeded {
                return Ok(());
            }
        }
    }

    async fn end(&self) -> MqResult<u64> {
        let record = self.log.kv.get_record(self.key("queue")).await?;
        Ok(stored::<QueueEnd>(record.as_ref())?.offset)
    }

    /// The first offset in `from..end` that is retained, or `end`; and some indexes from there on.
    async fn retained(&self, mut from: u64, end: u64) -> MqResult<(u64, Vec<u64>)> {
        while from < end {
            let records = self.log.records_after(&self.chunk_prefix(), from, PAGE_CHUNKS).await?;
            let (before, mut indexes) = (from, Vec::new());
            for record in records {
                let chunk: Chunk = keys::decode(&record.key, &record.value)?;
                for (offset, index) in (chunk.offset..end).zip(chunk.indexes) {
                    let next = from + indexes.len() as u64;
                    if index < self.head.begin.index {
                        from = from.max(offset + 1);
                    } else if offset == next {
                        indexes.push(index);
                    } else if offset > next {
                        (from, indexes) = (offset, vec![index]);
                    }
                }
            }
            if !indexes.is_empty() {
                return Ok((from, indexes));
            }
            if from == before {
                break;
            }
        }
        Ok((end, Vec::new()))
    }

    /// Deletes the chunks before the log's begin. The queue's end stays, so that offsets never repeat.
    pub async fn trim(self) -> MqResult<()> {
        let (begin, _) = self.retained(0, self.end().await?).await?;
        self.log.delete_through(&self.chunk_prefix(), begin).await
    }

    /// At most `limit` entries from `offset` on, or from the queue's begin.
    pub async fn read(&self, offset: Option<u64>, limit: u32) -> MqResult<pb::ConsumeQueuePage> {
        let end = self.end().await?;
        let (first, mut indexes) = self.retained(offset.unwrap_or(0), end).await?;
        if let Some(offset) = offset.filter(|offset| *offset != first) {
            let border = if offset < first { "begins at" } else { "ends before" };
            let Queue { queue, topic, .. } = self;
            let message = format!("offset = {offset}: queue {queue} of {topic:?} {border} {first}");
            return Err(MqError::not_found(message));
        }
        indexes.truncate(if limit == 0 { PAGE_ENTRIES } else { PAGE_ENTRIES.min(limit as usize) });
        Ok(pb::ConsumeQueuePage { offset: first, entries: self.fetch(indexes).await?, end })
    }

    async fn fetch(&self, indexes: Vec<u64>) -> MqResult<Vec<pb::LogEntry>> {
        let mut cursor = Cursor::new(self.log, self.head.clone(), None)?;
        let (mut read, mut entries, mut bytes) = (Vec::new().into_iter(), Vec::new(), 0);
        for index in indexes {
            if index >= cursor.index {
                cursor.index = index;
                read = cursor.entries(1).await?.into_iter();
            }
            let entry = read.find(|entry| entry.index == index);
            let entry = entry.ok_or_else(|| cursor.out_of_range())?;
            bytes += entry.body.len();
            entries.push(entry);
            if bytes > PAGE_BYTES {
                break;
            }
        }
        Ok(entries)
    }
}

/// The queues of one topic, or of all if it is empty.
pub fn list(log: Log, head: Head, topic: &str) -> MqResult<MqStream<pb::ConsumeQueue>> {
    let topic = if topic.is_empty() { String::new() } else { keys::name("topic", topic)? + "/" };
    let scanner = log.kv.prefix_scanner(log.data_key(&head.id, "queue/") + &topic);
    let pages = stream::try_unfold(scanner, |mut scanner| async move {
        let records = scanner.page().await?.map(|page| page.records);
        MqResult::Ok(records.map(|records| (stream::iter(records).map(MqResult::Ok), scanner)))
    });
    let queues = pages.try_flatten().map_ok(move |end| describe(log.clone(), head.clone(), end));
    Ok(queues.try_buffered(PAGE_CHUNKS).boxed())
}

async fn describe(log: Log, head: Head, end: Record) -> MqResult<pb::ConsumeQueue> {
    let QueueEnd { topic, queue, offset: end, .. } = keys::decode(&end.key, &end.value)?;
    let opened = Queue { log: &log, head: &head, topic, queue };
    let (begin, _) = opened.retained(0, end).await?;
    Ok(pb::ConsumeQueue { topic: opened.topic, queue, begin, end })
}
