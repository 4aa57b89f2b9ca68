//! A delete of a range that knows the records of locks and sequences.

use bytes::Bytes;

use super::client::Client;
use super::many::DELETE_PAGE;
use super::txn::SEQUENCE;
use crate::limits::check_range;
use crate::observer::observed;
use crate::{Consistency, Error, KeyRange, KvResult, Op, TxnResult};

/// What follows a lock's name in the key of its record.
pub(crate) const LOCK: &str = "#lock";
/// What follows a lock's name in the keys of its waiters.
pub(crate) const WAITER: &str = "#lock#waiter-";

/// What [`Client::delete_range_keeping`] does not delete. The default keeps nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct Keep {
    locks: bool,
    sequences: bool,
}

/// What [`Client::delete_range_keeping`] has deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Deleted {
    /// All records.
    pub records: u64,
    /// The locks among them. Their holders have lost them.
    pub locks: u64,
    /// The sequences among them. They start at 0 again.
    pub sequences: u64,
}

impl Keep {
    /// Whether to keep locks and elections, with their waiters.
    pub fn locks(self, locks: bool) -> Self {
        Keep { locks, ..self }
    }

    /// Whether to keep sequences.
    pub fn sequences(self, sequences: bool) -> Self {
        Keep { sequences, ..self }
    }

    /// Whether a delete of `range` leaves `key`.
    #[doc(hidden)]
    #[must_use]
    pub fn keeps(self, range: &KeyRange, key: &[u8]) -> bool {
        // A store protects the users from a delete of a wider range, but not from deletes key by key.
        let is_user = |key: &[u8]| key.starts_with(crate::auth::PREFIX.as_bytes());
        let is_waiter = || key.windows(WAITER.len()).any(|part| part == WAITER.as_bytes());
        (self.locks && (key.ends_with(LOCK.as_bytes()) || is_waiter()))
            || (self.sequences && key.ends_with(SEQUENCE.as_bytes()))
            || (self != Keep::default() && is_user(key) && !is_user(&range.start))
    }
}

impl Deleted {
    fn count(&mut self, result: &TxnResult) {
        for record in result.results.iter().flat_map(|result| &result.records) {
            self.records += 1;
            self.locks += u64::from(record.key.ends_with(LOCK.as_bytes()));
            self.sequences += u64::from(record.key.ends_with(SEQUENCE.as_bytes()));
        }
    }
}

impl Client {
    /// Like [`delete_range`](Self::delete_range), but it can keep locks and sequences, and it counts
    /// those that it deletes. It recognizes them by their keys.
    pub async fn delete_range_keeping(&self, range: KeyRange, keep: Keep) -> KvResult<Deleted> {
        observed!(self, "delete_range_keeping", {
            check_range(&range.start, &range.end).map_err(Error::invalid)?;
            let mut deleted = Deleted::default();
            let done = match keep == Keep::default() {
                true => {
                    let page = |rest: KeyRange| {
                        let page = Op::delete(rest.start).up_to(rest.end).limit(DELETE_PAGE);
                        page.previous().keys_only().into()
                    };
                    self.walk(range, page, |result| deleted.count(result)).await
                }
                false => self.delete_by_key(range, keep, &mut deleted).await,
            };
            done.map(|()| deleted)
                .map_err(|error| error.in_part(deleted.records, "records deleted"))
        })
    }

    /// Deletes only keys that it has read: a delete of the range between two kept records would also
    /// delete a lock that was acquired since the read.
    async fn delete_by_key(
        &self,
        range: KeyRange,
        keep: Keep,
        deleted: &mut Deleted,
    ) -> KvResult<()> {
        let reader = self.with_consistency(Consistency::Linearizable);
        let mut scanner = reader.scanner(range.start.clone(), range.end.clone()).keys_only();
        while let Some(page) = scanner.page().await? {
            let keys = page.records.into_iter().map(|record| record.key);
            let keys: Vec<Bytes> = keys.filter(|key| !keep.keeps(&range, key)).collect();
            for keys in keys.chunks(DELETE_PAGE as usize) {
                let ops = keys.iter().map(|key| Op::delete(key.clone()).previous().keys_only());
                self.write_each(ops.collect(), |result| deleted.count(result)).await?;
            }
        }
        Ok(())
    }
}
