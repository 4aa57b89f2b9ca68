//! An operation, who waits for it, and how an attempt can end.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::consistency::Consistency;
use crate::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX, check_renew, check_txn};
use crate::once::OnceSlot;
use crate::queue::Sender;
use crate::stamp::{Basis, Settling, Stamped};
use crate::txn::TxnCall;
use crate::{Error, Result, pb};

/// The operation that the caller asked for. It has one owner at a time and is handed back when an
/// attempt fails, so that a retry copies nothing.
#[derive(Debug)]
pub(crate) enum Operation {
    Put {
        key: Bytes,
        value: Bytes,
    },
    Delete {
        key: Bytes,
    },
    /// Every write that depends on what is there. Boxed, as a scan is.
    Update(Box<pb::Update>),
    Txn(Box<TxnCall>),
    Renew(Box<pb::Renew>),
    Settle(Box<Settling<Operation>>),
    Get {
        key: Bytes,
        consistency: Consistency,
    },
    /// Boxed, because it is rare and would make every operation larger.
    Scan(Box<Range>),
}

/// What a scan asks for.
#[derive(Debug)]
pub(crate) struct Range {
    pub(crate) start: Bytes,
    /// Empty = to the end of all keys.
    pub(crate) end: Bytes,
    /// Both, within the region that is asked. Every attempt sets them.
    pub(crate) in_region: (Bytes, Bytes),
    /// Records at most; 0 = the server's limit.
    pub(crate) limit: u32,
    /// Set in a reverse scan: the last key that the range can have.
    pub(crate) reverse_from: Option<Bytes>,
    pub(crate) keys_only: bool,
    /// How long the scan's previous page took.
    pub(crate) previous_page: Duration,
    pub(crate) consistency: Consistency,
    pub(crate) background: bool,
}

impl Operation {
    /// The key whose region serves the operation.
    pub(crate) fn key(&self) -> &[u8] {
        match self {
            Operation::Put { key, .. } | Operation::Delete { key } | Operation::Get { key, .. } => {
                key
            }
            Operation::Update(update) => &update.key,
            Operation::Txn(call) => &call.key,
            Operation::Renew(renew) => &renew.start,
            Operation::Settle(settling) => settling.write.plain_key(),
            Operation::Scan(range) => range.reverse_from.as_ref().unwrap_or(&range.start),
        }
    }

    /// [`Self::key`] of a put or delete. Without recursion, `key` can be inlined.
    fn plain_key(&self) -> &[u8] {
        match self {
            Operation::Put { key, .. } | Operation::Delete { key } => key,
            _ => &[],
        }
    }

    pub(crate) fn is_plain_write(&self) -> bool {
        matches!(self, Operation::Put { .. } | Operation::Delete { .. })
    }

    /// What comes next for an operation whose request may have been applied. `behind` writes of that
    /// request followed it.
    pub(crate) fn in_doubt(self, lost: Option<Stamped>, behind: u64) -> Operation {
        match lost {
            Some(_) => Operation::Settle(Box::new(Settling { write: self, lost, behind })),
            None => self,
        }
    }

    /// The consistency of a read; writes have the default.
    pub(crate) fn consistency(&self) -> Consistency {
        match self {
            Operation::Get { consistency, .. } => *consistency,
            Operation::Scan(range) => range.consistency,
            Operation::Txn(call) => call.read.unwrap_or_default(),
            _ => Consistency::default(),
        }
    }

    /// Limits a scan to the region that will be asked.
    pub(crate) fn clip_to_region(&mut self, region_start: &Bytes, region_end: &Bytes) {
        if let Operation::Scan(range) = self {
            let Range { start, end, in_region, .. } = &mut **range;
            let region_ends_first =
                !region_end.is_empty() && (end.is_empty() || region_end < &*end);
            in_region.0 = region_start.max(start).clone();
            in_region.1 = if region_ends_first { region_end.clone() } else { end.clone() };
        }
    }

    /// Reads may be retried whatever happened to the attempt before.
    pub(crate) fn is_read(&self) -> bool {
        match self {
            Operation::Get { .. } | Operation::Scan(_) | Operation::Renew(_) => true,
            Operation::Txn(call) => call.read.is_some(),
            Operation::Settle(settling) => settling.lost.is_none(),
            Operation::Put { .. } | Operation::Delete { .. } | Operation::Update(_) => false,
        }
    }

    /// Gives an exactly-once write its sequence. Returns `false` if that needs a new session.
    #[inline]
    pub(crate) fn number(&mut self, slot: &OnceSlot, now: Instant) -> bool {
        match self {
            Operation::Txn(call) if call.lacks_sequence() => {
                call.sequence = slot.next(&call.key, now);
                call.sequence.is_some()
            }
            _ => true,
        }
    }

    /// Approximate size in a frame.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Operation::Put { key, value } => key.len() + value.len(),
            Operation::Delete { key } | Operation::Get { key, .. } => key.len(),
            Operation::Update(update) => update.key.len() + update.value.len(),
            Operation::Txn(call) => encoded_len(&call.txn),
            Operation::Renew(renew) => encoded_len(renew),
            Operation::Settle(settling) => settling.write.plain_key().len(),
            Operation::Scan(range) => range.start.len() + range.end.len(),
        }
    }

    /// Checks the documented limits before anything is sent.
    pub(crate) fn check(&self) -> Result<()> {
        if let stale @ Consistency::Stale(bound) = self.consistency()
            && stale.staleness_ms_max() == 0
        {
            return Err(Error::invalid(format!("a bound of {bound:?}: at least 1 ms is needed")));
        }
        match self {
            Operation::Put { key, value } => check_key(key).and_then(|()| check_value(value)),
            Operation::Update(update) => {
                check_key(&update.key).and_then(|()| check_value(&update.value))
            }
            Operation::Delete { key } | Operation::Get { key, .. } => check_key(key),
            Operation::Txn(call) => check_txn(&call.txn).map_err(Error::invalid),
            Operation::Renew(renew) => check_renew(renew).map_err(Error::invalid),
            Operation::Settle(_) => Ok(()),
            // A start may be empty, and one byte longer than a key: "just after this key".
            Operation::Scan(range) => {
                for bound in [&range.start, &range.end] {
                    if bound.len() > KEY_BYTES_MAX + 1 {
                        return Err(Error::invalid(format!(
                            "scan bound of {} bytes, keys have at most {KEY_BYTES_MAX}",
                            bound.len()
                        )));
                    }
                }
                Ok(())
            }
        }
    }
}

/// Kept out of the path of puts and gets.
#[inline(never)]
fn encoded_len(message: &impl Message) -> usize {
    message.encoded_len()
}

fn check_key(key: &[u8]) -> Result<()> {
    match key.len() {
        0 => Err(Error::invalid("the key is empty")),
        length if length > KEY_BYTES_MAX => Err(Error::invalid(format!(
            "key of {length} bytes, at most {KEY_BYTES_MAX} are allowed"
        ))),
        _ => Ok(()),
    }
}

fn check_value(value: &[u8]) -> Result<()> {
    match value.len() {
        length if length > VALUE_BYTES_MAX => Err(Error::invalid(format!(
            "value of {length} bytes, at most {VALUE_BYTES_MAX} are allowed"
        ))),
        _ => Ok(()),
    }
}

/// One attempt of one operation, queued for a store. Its owner must report exactly one outcome; a
/// job that is dropped counts as [`Outcome::Lost`].
pub(crate) struct Job {
    pub(crate) operation: Operation,
    pub(crate) region: u64,
    pub(crate) epoch: pb::Epoch,
    /// That of the route, if the operation takes part in stamps.
    pub(crate) basis: Option<Arc<Basis>>,
    /// Deadline of this attempt.
    pub(crate) expires: Instant,
    /// Deadline of the call. A slow tunnel can extend the attempt until then.
    pub(crate) deadline: Instant,
    pub(crate) reply_to: ReplyTo,
}

/// Where the outcome of an attempt is sent.
pub(crate) enum ReplyTo {
    /// The future of one call.
    Call(oneshot::Sender<Outcome>),
    /// A pipeline, which takes many outcomes at a time.
    Pipeline(PipelineReply),
}

impl ReplyTo {
    /// Whether the caller has gone away.
    pub(crate) fn is_closed(&self) -> bool {
        match self {
            ReplyTo::Call(answer) => answer.is_closed(),
            ReplyTo::Pipeline(answer) => answer.results.is_closed(),
        }
    }

    fn send(self, outcome: Outcome) {
        match self {
            // Fails only when the caller has gone away.
            ReplyTo::Call(answer) => drop(answer.send(outcome)),
            ReplyTo::Pipeline(answer) => answer.send(outcome),
        }
    }
}

/// Sends the outcome of an attempt to its pipeline. Dropping it reports that the connection task
/// ended with its runtime.
pub(crate) struct PipelineReply {
    results: Sender<Completion>,
    /// `None` once the outcome is sent.
    attempt: Option<usize>,
}

/// A finished attempt of a pipeline.
pub(crate) struct Completion {
    /// The pipeline's number for it.
    pub(crate) attempt: usize,
    /// `None` when there will be none.
    pub(crate) outcome: Option<Outcome>,
}

impl PipelineReply {
    pub(crate) fn new(results: Sender<Completion>, attempt: usize) -> Self {
        PipelineReply { results, attempt: Some(attempt) }
    }

    fn send(mut self, outcome: Outcome) {
        self.complete(Some(outcome));
    }

    fn complete(&mut self, outcome: Option<Outcome>) {
        if let Some(attempt) = self.attempt.take() {
            // Fails only when the pipeline was dropped.
            let _ = self.results.send(Completion { attempt, outcome });
        }
    }
}

impl Drop for PipelineReply {
    fn drop(&mut self) {
        self.complete(None);
    }
}

impl Job {
    /// See [`Operation::in_doubt`].
    pub(crate) fn in_doubt(self, lost: Option<Stamped>, behind: usize) -> Job {
        Job { operation: self.operation.in_doubt(lost, behind as u64), ..self }
    }

    pub(crate) fn finish(self, outcome: impl FnOnce(Operation) -> Outcome) {
        self.reply_to.send(outcome(self.operation));
    }

    pub(crate) fn done(self, answer: OpResponse) {
        self.reply_to.send(Outcome::Done(answer));
    }

    pub(crate) fn refused(self, error: Arc<pb::Error>) {
        self.reply_to.send(Outcome::Refused(self.operation, error));
    }

    pub(crate) fn unsent(self, reason: Arc<str>) {
        self.reply_to.send(Outcome::Unsent(self.operation, reason));
    }

    pub(crate) fn lost(self, reason: Arc<str>) {
        self.reply_to.send(Outcome::Lost(self.operation, reason));
    }
}

/// How one attempt ended.
#[derive(Debug)]
pub(crate) enum Outcome {
    Done(OpResponse),
    /// The server refused it, or (kind UNKNOWN) does not know whether it was applied.
    Refused(Operation, Arc<pb::Error>),
    /// A write has its basis, and no earlier attempt at it will ever be applied.
    Ready(Operation),
    /// It was never sent.
    Unsent(Operation, Arc<str>),
    /// It was sent, but there is no response.
    Lost(Operation, Arc<str>),
}

impl OpResponse {
    /// The answer to an update: what it has found, or that it was applied without a word. Without a
    /// record nobody knows.
    pub(crate) fn updated(
        region: u64,
        response: pb::Response,
    ) -> std::result::Result<Self, Arc<str>> {
        let revision = response.revision;
        match <[pb::Record; 1]>::try_from(response.records) {
            Ok([record]) if record.found => Ok(OpResponse::Got { region, revision, record }),
            Ok(_) => Ok(OpResponse::Written { region, revision }),
            Err(records) => {
                Err(format!("the store answered {} records to one update", records.len()).into())
            }
        }
    }

    /// The caller sets `region_end`: where the region ends in the page's direction.
    pub(crate) fn page(region: u64, response: pb::Response) -> Self {
        OpResponse::Page {
            region,
            revision: response.revision,
            records: response.records,
            more: response.more,
            reverse: response.reverse,
            region_end: Bytes::new(),
        }
    }
}

/// A server's response to one operation.
#[derive(Debug)]
pub(crate) enum OpResponse {
    Written {
        region: u64,
        revision: u64,
    },
    Txn {
        region: u64,
        result: pb::TxnResult,
    },
    Renewed(Box<pb::Renewed>),
    Got {
        region: u64,
        revision: u64,
        record: pb::Record,
    },
    Page {
        region: u64,
        revision: u64,
        records: Vec<pb::Record>,
        more: bool,
        reverse: bool,
        region_end: Bytes,
    },
}
