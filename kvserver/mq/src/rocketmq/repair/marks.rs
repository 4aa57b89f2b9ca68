//! What is remembered about single records beside their values. Both kinds are stored as protobuf.

use super::records::{Difference, is_same, number};
use bytes::Bytes;
use flotilla_client::rocketmq::Kind;
use std::collections::BTreeMap;
use std::ops::Range;

/// A confirmed change that a comparison of values cannot show: `kv mq` has accepted it, or a gate has
/// seen it on a reconciled master.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Mark {
    /// It decides only when the mark expires.
    #[prost(uint64, tag = "1")]
    pub time_ms: u64,
    /// No master has received the change yet.
    #[prost(bool, tag = "2")]
    pub is_pending: bool,
    /// Of a reset: the new offset.
    #[prost(int64, tag = "3")]
    pub offset: i64,
    /// Of a reset or deleted offset: the offset before that.
    #[prost(int64, optional, tag = "4")]
    pub replaced: Option<i64>,
    #[prost(bool, tag = "5")]
    pub is_deletion: bool,
    /// The end of the commit log at the change. For a pending change, the end at the last copy.
    #[prost(uint64, optional, tag = "6")]
    pub log_end: Option<u64>,
    /// The configurations that the change has replaced. An empty one did not exist.
    #[prost(bytes = "bytes", repeated, tag = "7")]
    pub earlier: Vec<Bytes>,
    /// Of `kv mq`: the stored data version at the change. That version does not count the change.
    #[prost(bytes = "bytes", optional, tag = "8")]
    pub version: Option<Bytes>,
}

/// A write that only an administrator can order. The master keeps its own value meanwhile.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Doubt {
    /// What the write would send. It is absent for a deletion.
    #[prost(bytes = "bytes", optional, tag = "1")]
    pub value: Option<Bytes>,
    /// The two versions that were compared.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub stored: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub actual: Option<Bytes>,
    #[prost(string, tag = "4")]
    pub reason: String,
    #[prost(uint64, tag = "5")]
    pub time_ms: u64,
}

/// By the key of the record.
pub type Marks = BTreeMap<Bytes, Mark>;
pub type Doubts = BTreeMap<Bytes, Doubt>;

impl Mark {
    /// The mark for a deletion or a reset that a gate sees on a reconciled master. `growth` is the part of
    /// the commit log since the previous round.
    pub fn seen(it: &Difference, time_ms: u64, growth: &Range<u64>) -> Option<Mark> {
        // The topic of a deleted offset can have been created again, and filled, within one round.
        let log_end = if it.kind == Kind::Offset { growth.start } else { growth.end };
        let is_deletion = it.actual.is_none();
        let mark = Mark { time_ms, is_deletion, log_end: Some(log_end), ..Mark::default() };
        match it.kind {
            Kind::Topic | Kind::Group | Kind::Forbidden => {
                is_deletion.then(|| Mark { earlier: Vec::from_iter(it.stored.clone()), ..mark })
            }
            Kind::Offset => {
                let (offset, replaced) = (number(&it.actual), number(&it.stored));
                let reset = Mark { offset: offset.unwrap_or(0), replaced, ..mark };
                (offset < replaced).then_some(reset)
            }
            _ => None,
        }
    }

    /// Whether one of its changes was a deletion.
    pub(super) fn has_deleted(&self) -> bool {
        self.is_deletion || self.earlier.iter().skip(1).any(Bytes::is_empty)
    }

    /// Whether the change has replaced this configuration.
    pub(super) fn replaces(&self, config: &Option<Bytes>) -> bool {
        self.earlier.iter().any(|it| is_same(&(!it.is_empty()).then(|| it.clone()), config))
    }
}

impl Doubt {
    /// Whether the catalog has the record only because of this doubt.
    pub fn retains(&self, it: &Difference) -> bool {
        it.actual.is_none() && self.has_kept(it)
    }

    /// Whether the stored side is one that the master has lacked. Its replacement is no change on the master.
    pub fn has_kept(&self, it: &Difference) -> bool {
        self.actual.is_none() && it.stored == self.stored
    }

    /// Whether the master has reached the kept value by itself. A consumer without an offset may have
    /// jumped over that value, so passing it settles only an offset that was behind.
    pub fn is_settled(&self, kind: Kind, now: &Option<Bytes>) -> bool {
        let [kept, then] = [&self.value, &self.actual].map(number);
        let has_caught_up = then.is_some() && then < kept && kept <= number(now);
        is_same(&self.value, now) || (kind == Kind::Offset && has_caught_up)
    }
}
