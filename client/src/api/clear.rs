//! Deletes of ranges. The stores check the whole range first, and then delete it page by page.

use bytes::Bytes;

use super::client::Client;
use crate::limits::check_op;
use crate::limits::protected::{Protected, is_inside_service};
use crate::observer::observed;
use crate::pb::guard::Choice;
use crate::{Consistency, Error, Keep, KeyRange, KvError, KvResult, Op, TxnResult, pb};

/// Records that one step of a range deletes; other groups wait for its apply.
const DELETE_PAGE: u32 = 1_000;
/// Records that one step of the check reads.
const CHECK_PAGE: u32 = 10_000;

/// What [`Client::delete_range_keeping`] or [`Client::delete_all`] has deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Deleted {
    /// All records.
    pub records: u64,
    /// The locks among them. Their holders have lost them.
    pub locks: u64,
    /// The sequences among them.
    pub sequences: u64,
}

impl Deleted {
    fn count(&mut self, result: &TxnResult) {
        self.records += result.results[0].deleted;
        for record in &result.results[0].records {
            match Protected::of(&record.key, record.session, None) {
                Some(Protected::Lock) => {
                    self.locks += u64::from(record.key.ends_with(super::LOCK.as_bytes()));
                }
                Some(Protected::Sequence) => self.sequences += 1,
                _ => {}
            }
        }
    }
}

/// These work page by page, each with its own deadline, and are not atomic. One that fails after a
/// page was deleted ends with [`Error::Unknown`]; calling it again completes it.
impl Client {
    /// Removes the records with `start <= key < end` (an empty `end` = to the end of all keys).
    /// Returns how many there were.
    ///
    /// # Errors
    /// [`Error::Invalid`] if both bounds are empty, and [`KvError::Protected`] if the range has a
    /// record of a service, a held lock or a sequence. Nothing is deleted then.
    pub async fn delete_range(
        &self,
        start: impl Into<Bytes>,
        end: impl Into<Bytes>,
    ) -> KvResult<u64> {
        let range = KeyRange::new(start, end);
        observed!(self, "delete_range", self.clear(range, pb::Guard::default()))
            .map(|deleted| deleted.records)
    }

    /// The same for the keys that begin with `prefix`, which must not be empty.
    pub async fn delete_prefix(&self, prefix: impl Into<Bytes>) -> KvResult<u64> {
        observed!(self, "delete_prefix", {
            let KeyRange { start, end } = KeyRange::prefix(prefix);
            if start.is_empty() {
                return Err(Error::invalid("prefix: empty; delete_all deletes all keys").into());
            }
            self.delete_range(start, end).await
        })
    }

    /// Like [`delete_range`](Self::delete_range), but it keeps or includes protected records as
    /// `keep` says. To count included locks or sequences, it needs the grant to read.
    pub async fn delete_range_keeping(&self, range: KeyRange, keep: Keep) -> KvResult<Deleted> {
        observed!(self, "delete_range_keeping", self.clear(range, keep.guard(false)))
    }

    /// The same for all keys.
    pub async fn delete_all(&self, keep: Keep) -> KvResult<Deleted> {
        observed!(self, "delete_all", self.clear(KeyRange::all(), keep.guard(true)))
    }

    async fn clear(&self, range: KeyRange, guard: pb::Guard) -> KvResult<Deleted> {
        let guard = self.check_delete(range.clone(), guard).await?;
        let counts = [guard.locks(), guard.sequences()].contains(&Choice::Include);
        let page = |rest: KeyRange| {
            let page = Op::delete(rest.start).up_to(rest.end).limit(DELETE_PAGE).guard(guard);
            if counts { page.previous().keys_only().into() } else { page.into() }
        };
        let mut deleted = Deleted::default();
        let walked = self.walk(range, page, |result| deleted.count(result)).await;
        walked.map(|()| deleted).map_err(|error| error.in_part(deleted.records, "records deleted"))
    }

    /// Fails as the delete of `range` would, and deletes nothing. Returns the guard for its pages.
    #[doc(hidden)]
    pub async fn check_delete(&self, range: KeyRange, guard: pb::Guard) -> KvResult<pb::Guard> {
        let walking = pb::Guard { walk: true, ..guard };
        let page = |rest: KeyRange| {
            Op::get(rest.start).up_to(rest.end).limit(CHECK_PAGE).keys_only().guard(walking)
        };
        check_op(&page(range.clone()).into()).map_err(Error::invalid)?;
        if is_inside_service(&range) || !guard.has(Choice::Refuse) {
            return Ok(guard);
        }
        // A store of version 0.5 refuses nothing. It answers with the keys.
        let mut refusal = None;
        let look = |result: &TxnResult| {
            refusal = refusal.take().or_else(|| {
                result.results[0].records.iter().find_map(|record| {
                    let message =
                        walking.refuses(&record.key, record.session, None)?.refusal(&record.key);
                    Some(KvError::Protected { key: record.key.clone(), message })
                })
            });
        };
        let reader = self.with_consistency(Consistency::Linearizable);
        match reader.walk(range, |rest| page(rest).into(), look).await {
            // Such a store also denies the check to a user who may only write.
            Err(KvError::Call(error)) if error.is_denied() => Ok(guard),
            walked => refusal.map_or(walked, Err).map(|()| walking),
        }
    }
}
