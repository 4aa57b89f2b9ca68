//! What a transaction answers.

use bytes::Bytes;

use crate::{KeyValue, pb};

/// The result of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TxnResult {
    /// Whether all conditions have held.
    pub succeeded: bool,
    /// The region that has answered.
    pub region: u64,
    /// Its revision after the transaction.
    pub revision: u64,
    /// One for each operation of the branch that ran.
    pub results: Vec<OpResult>,
    /// The keys that the transaction's session has joined, if it was to.
    pub joined: Option<pb::Joined>,
}

/// The result of one operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OpResult {
    /// What it answers, in key order.
    pub records: Vec<KeyValue>,
    /// How many records it has deleted.
    pub deleted: u64,
    /// Where to go on, if a page has ended before its range.
    pub next: Option<Bytes>,
}

impl TxnResult {
    /// The first record that the operation at this position has answered.
    pub fn record(&self, op: usize) -> Option<&KeyValue> {
        self.results.get(op)?.records.first()
    }

    /// The first record of all.
    pub(crate) fn into_record(self) -> Option<KeyValue> {
        self.results.into_iter().flat_map(|result| result.records).next()
    }

    #[doc(hidden)]
    pub fn new(region: u64, result: pb::TxnResult) -> Self {
        let pb::TxnResult { succeeded, revision, results, joined, .. } = result;
        let results = results.into_iter().map(|pb::OpResult { records, deleted, next }| OpResult {
            records: records.into_iter().map(Into::into).collect(),
            deleted,
            next: (!next.is_empty()).then_some(next),
        });
        let (results, joined) = (results.collect(), joined.map(|joined| *joined));
        TxnResult { succeeded, region, revision, results, joined }
    }
}

impl From<TxnResult> for pb::TxnResult {
    fn from(TxnResult { succeeded, revision, results, joined, .. }: TxnResult) -> Self {
        let results = results.into_iter().map(|OpResult { records, deleted, next }| pb::OpResult {
            records: records.into_iter().map(Into::into).collect(),
            deleted,
            next: next.unwrap_or_default(),
        });
        let (results, joined) = (results.collect(), joined.map(Box::new));
        pb::TxnResult { error: None, succeeded, revision, results, joined }
    }
}
