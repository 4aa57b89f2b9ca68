//! Entries as they are stored.

use crate::keys;
use flotilla_client::mq::{MqError, MqResult, pb};

pub const BATCH_ENTRIES_MAX: usize = 1_000;
/// With its framing a batch fits into a value.
pub const BATCH_BYTES_MAX: u64 = 1_000_000;
const PRODUCER_BYTES_MAX: usize = 64;

/// The entries of one append, without index and time.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Batch {
    #[prost(message, repeated, tag = "1")]
    pub entries: Vec<pb::LogEntry>,
    #[prost(string, tag = "2")]
    pub producer: String,
    #[prost(uint64, tag = "3")]
    pub sequence: u64,
}

/// The appends of one transaction.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Block {
    #[prost(message, repeated, tag = "1")]
    pub batches: Vec<Batch>,
    #[prost(uint64, tag = "2")]
    pub time_ms: u64,
    /// Of its first entry. Not stored in the tail.
    #[prost(uint64, tag = "3")]
    pub index: u64,
}

/// What an entry counts for limits and retention.
pub fn entry_bytes(entry: &pb::LogEntry) -> u64 {
    (entry.body.len() + entry.topic.len()) as u64
}

impl Batch {
    /// A caller's batch as it may be stored. The request has the producer in `producer_field`.
    pub fn checked(mut self, producer_field: &str) -> MqResult<Batch> {
        if !(1..=PRODUCER_BYTES_MAX).contains(&self.producer.len()) {
            return Err(MqError::invalid(format!(
                "{producer_field} has {} bytes: give a unique id of 1 to {PRODUCER_BYTES_MAX}",
                self.producer.len()
            )));
        }
        if self.sequence == 0 {
            return Err(MqError::invalid("sequence = 0: count from 1"));
        }
        let (entries, bytes) = (self.entries.len(), self.bytes());
        if !(1..=BATCH_ENTRIES_MAX).contains(&entries) || bytes > BATCH_BYTES_MAX {
            return Err(MqError::invalid(format!(
                "entries: {entries} of {bytes} bytes; give 1 to {BATCH_ENTRIES_MAX}, \
                 of at most {BATCH_BYTES_MAX} bytes together"
            )));
        }
        for entry in &mut self.entries {
            (entry.index, entry.time_ms) = (0, 0);
            if !entry.topic.is_empty() || entry.queue != 0 {
                keys::name("topic", &entry.topic)?;
            }
        }
        Ok(self)
    }

    fn bytes(&self) -> u64 {
        self.entries.iter().map(entry_bytes).sum()
    }
}

impl Block {
    pub fn count(&self) -> u64 {
        self.batches.iter().map(|batch| batch.entries.len() as u64).sum()
    }

    pub fn bytes(&self) -> u64 {
        self.batches.iter().map(Batch::bytes).sum()
    }

    /// The index after its last entry.
    pub fn end(&self) -> u64 {
        self.index + self.count()
    }

    /// With their index and time.
    pub fn into_entries(self) -> impl Iterator<Item = pb::LogEntry> {
        let Block { batches, time_ms, index } = self;
        let entries = batches.into_iter().flat_map(|batch| batch.entries);
        entries.zip(index..).map(move |(entry, index)| pb::LogEntry { index, time_ms, ..entry })
    }
}
