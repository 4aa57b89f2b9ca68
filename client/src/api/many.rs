//! Calls for many keys, in any number of regions.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt, TryStreamExt};
use tokio::time::Instant;

use super::client::Client;
use crate::limits::{REVISIONS, check_range, check_txn};
use crate::observer::observed;
use crate::pb::op::Kind;
use crate::{Error, KeyRange, KeyValue, KvError, KvResult, Op, Txn, TxnResult, pb};

/// Operations that one call has in flight.
const WINDOW: usize = 1_024;

/// None of these is atomic. A write that fails after a part was applied ends with
/// [`Error::Unknown`]; calling it again completes it.
impl Client {
    /// Reads the keys, each at a moment of its own, and returns their records in the same order.
    pub async fn multi_get(
        &self,
        keys: impl IntoIterator<Item = impl Into<Bytes>>,
    ) -> KvResult<Vec<Option<KeyValue>>> {
        observed!(self, "multi_get", {
            let deadline = self.deadline();
            let keys: Vec<Bytes> = keys.into_iter().map(Into::into).collect();
            let get = |key| async move { self.until(deadline).get_record(key).await };
            futures::stream::iter(keys).map(get).buffered(self.window()).try_collect().await
        })
    }

    /// Sets all keys to their values; of several for one key the last counts.
    pub async fn put_list(
        &self,
        records: impl IntoIterator<Item = (impl Into<Bytes>, impl Into<Bytes>)>,
    ) -> KvResult<()> {
        let mut last: BTreeMap<Bytes, Bytes> = BTreeMap::new();
        last.extend(records.into_iter().map(|(key, value)| (key.into(), value.into())));
        let ops = last.into_iter().map(|(key, value)| Op::put(key, value)).collect();
        observed!(self, "put_list", self.write_each(ops)).map(drop)
    }

    /// Removes the keys, and returns how many of them have existed.
    pub async fn delete_list(
        &self,
        keys: impl IntoIterator<Item = impl Into<Bytes>>,
    ) -> KvResult<u64> {
        let ops = keys.into_iter().map(Op::delete).collect();
        observed!(self, "delete_list", self.write_each(ops))
    }

    /// All later revisions in `range`, and so all fencing tokens, are above `revision`: for a
    /// cluster that is restored from a dump. Each region has its own deadline.
    pub async fn raise_revision(&self, range: KeyRange, revision: u64) -> KvResult<()> {
        observed!(self, "raise_revision", {
            let number = i64::try_from(revision).ok().filter(|number| REVISIONS.contains(number));
            let number = number.ok_or_else(|| {
                Error::invalid(format!("revision: {revision}, at most {}", REVISIONS.end()))
            })?;
            let mut regions = 0;
            let raise = |rest: KeyRange| Op::new(Kind::RaiseRevision, rest.start, number).into();
            let walked = self.walk(range, raise, |_| regions += 1).await;
            walked.map_err(|error| error.in_part(regions, "regions"))
        })
    }

    /// Runs the transaction of one operation that `step` makes for what is left of `range`, until its
    /// result names no next key in it.
    pub(super) async fn walk(
        &self,
        range: KeyRange,
        step: impl Fn(KeyRange) -> Txn,
        mut done: impl FnMut(&TxnResult),
    ) -> KvResult<()> {
        check_range(&range.start, &range.end).map_err(Error::invalid)?;
        let mut left = Some(range);
        while let Some(range) = left {
            let result = self.txn(step(range.clone())).await?;
            done(&result);
            left = result.results[0].next.as_ref().and_then(|next| range.behind(next));
        }
        Ok(())
    }

    /// Each is a transaction of its own, so that no split refuses it. Returns how many records they
    /// have deleted.
    async fn write_each(&self, ops: Vec<Op>) -> KvResult<u64> {
        let deadline = self.deadline();
        let txns: Vec<pb::Txn> = ops.into_iter().map(|op| Txn::from(op).into()).collect();
        txns.iter().try_for_each(check_txn).map_err(Error::invalid)?;
        let (mut txns, mut running) = (txns.into_iter(), FuturesUnordered::new());
        let (mut applied, mut deleted, mut failure) = (0, 0, None::<KvError>);
        loop {
            let room = if failure.is_none() { self.window() - running.len() } else { 0 };
            for txn in txns.by_ref().take(room) {
                running.push(async move { self.until(deadline).txn(txn).await });
            }
            match running.next().await {
                Some(Ok(done)) => {
                    (applied, deleted) = (applied + 1, deleted + done.results[0].deleted)
                }
                Some(Err(error)) if failure.is_none() || error.applied().is_none() => {
                    failure = Some(error);
                }
                Some(Err(_)) => {}
                None => break,
            }
            if failure.is_none() && txns.len() > 0 && Instant::now() >= deadline {
                failure = Some(Error::unavailable("the deadline has passed").into());
            }
        }
        failure.map_or(Ok(deleted), |error| Err(error.in_part(applied, "keys")))
    }

    /// Leaves room for other callers.
    fn window(&self) -> usize {
        WINDOW.min(self.inner().in_flight_max.div_ceil(2))
    }
}
