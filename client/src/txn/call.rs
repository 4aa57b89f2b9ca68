//! A transaction from its first attempt to its last.

use bytes::Bytes;

use crate::once::Sequence;
use crate::pb::op::Kind;
use crate::{Consistency, Txn, pb};

#[derive(Debug)]
pub(crate) struct TxnCall {
    pub(crate) txn: pb::Txn,
    /// The key whose region serves it.
    pub(crate) key: Bytes,
    /// `None` if it goes through the log.
    pub(crate) read: Option<Consistency>,
    /// It only reads, and stores do not count it as load.
    pub(crate) background: bool,
    pub(crate) sequence: Option<Sequence>,
    /// How many attempts have got no answer.
    pub(crate) losses: u32,
    repeat: Repeat,
}

/// Whether it may be sent again after an attempt without an answer.
#[derive(Debug, PartialEq)]
enum Repeat {
    Never,
    Freely,
    WithSequence,
}

impl TxnCall {
    pub(crate) fn new(txn: Txn, consistency: Consistency, exactly_once: bool) -> Box<Self> {
        let txn = pb::Txn::from(txn);
        let idempotent =
            |op: &pb::Op| matches!(op.kind(), Kind::Get | Kind::EndSession | Kind::RaiseRevision);
        let repeat = match exactly_once {
            _ if txn.once.is_some() || txn.ops().all(idempotent) => Repeat::Freely,
            true => Repeat::WithSequence,
            false => Repeat::Never,
        };
        let (key, read) = (txn.first_key(), txn.is_read().then_some(consistency));
        let background = read.is_some() && crate::background::is_active();
        Box::new(TxnCall { txn, key, read, background, sequence: None, losses: 0, repeat })
    }

    pub(crate) fn may_repeat(&self) -> bool {
        self.repeat != Repeat::Never
    }

    pub(crate) fn lacks_sequence(&self) -> bool {
        self.repeat == Repeat::WithSequence && self.sequence.is_none()
    }

    /// What an attempt sends.
    pub(crate) fn to_pb(&self) -> pb::Txn {
        let once = self.sequence.as_ref().map(Sequence::to_pb).or(self.txn.once);
        pb::Txn { once, ..self.txn.clone() }
    }

    /// Fills in the keys that a store leaves out. Returns whether every operation has its result.
    pub(crate) fn complete(&self, result: &mut pb::TxnResult) -> bool {
        // The end of a session that is not there fails without a condition.
        let ran_then = result.succeeded || self.txn.conditions.is_empty();
        let ops = if ran_then { &self.txn.then } else { &self.txn.otherwise };
        for (op, result) in ops.iter().zip(&mut result.results) {
            if let [record] = &mut result.records[..]
                && record.key.is_empty()
            {
                record.key = op.key.clone();
            }
        }
        ops.len() == result.results.len()
    }
}
