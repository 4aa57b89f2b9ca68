//! Stores the marks and doubts of `repair`. The key of each ends with the key of its record.

use super::tables::{Comparison, RECORDS_AT_ONCE};
use super::{Follow, SetName, report};
use crate::catalog::records;
use crate::context::now_ms;
use crate::keys;
use crate::rocketmq::repair::{Case, Doubts, Mark, Marks, Step, number};
use bytes::Bytes;
use flotilla_client::mq::MqResult;
use flotilla_client::{Condition, Op, Txn};
use futures::TryStreamExt;
use prost::Message;
use std::collections::BTreeMap;

pub(super) const MARKS: &str = "mark";
/// Pending marks have a table of their own, because every round looks for them.
pub(super) const PENDING: &str = "pending";
pub(super) const DOUBTS: &str = "doubt";
/// Files that are older than this can bring a deleted topic or consumer group back.
const KEPT_MS: u64 = 30 * 24 * 3_600_000;
/// A working follower has copied a change after this time.
const COPIED_MS: u64 = 600_000;

impl SetName {
    pub(super) fn mark_key(&self, is_pending: bool, record: &[u8]) -> Bytes {
        [self.prefix_in(if is_pending { PENDING } else { MARKS }).as_bytes(), record]
            .concat()
            .into()
    }

    pub(super) fn doubt_key(&self, record: &[u8]) -> Bytes {
        [self.prefix_in(DOUBTS).as_bytes(), record].concat().into()
    }
}

/// For the status of a set. It is empty without doubts.
pub(super) fn describe(set: &SetName, doubts: &Doubts) -> String {
    // Topics sort last.
    let example = doubts.last_key_value().and_then(|(key, doubt)| {
        Some(report::named(&set.difference(key, None, None)?, &doubt.reason))
    });
    example.map_or_else(String::new, |example| match doubts.len() {
        1 => format!("1 record is in doubt: {example}"),
        count => format!("{count} records are in doubt, such as {example}"),
    })
}

impl Follow {
    pub(super) async fn put_all(&self, records: Vec<(Bytes, Bytes)>) -> MqResult<()> {
        for some in records.chunks(RECORDS_AT_ONCE) {
            self.context.kv.put_list(some.to_vec()).await?;
        }
        Ok(())
    }

    pub(super) async fn delete_all(&self, keys: Vec<Bytes>) -> MqResult<()> {
        for some in keys.chunks(RECORDS_AT_ONCE) {
            self.context.kv.delete_list(some.to_vec()).await?;
        }
        Ok(())
    }

    pub(super) async fn clear(&self, set: &SetName, table: &str) -> MqResult<()> {
        self.context.kv.delete_prefix(set.prefix_in(table)).await?;
        Ok(())
    }

    async fn table<T: Message + Default>(
        &self,
        set: &SetName,
        table: &str,
    ) -> MqResult<BTreeMap<Bytes, T>> {
        let (prefix, mut found) = (set.prefix_in(table), BTreeMap::new());
        for it in records::all(self.context.kv.prefix_scanner(prefix.clone())).await? {
            let record = Bytes::copy_from_slice(&it.key[prefix.len()..]);
            found.insert(record, keys::decode(&it.key, &it.value)?);
        }
        Ok(found)
    }

    pub(super) async fn mark(&self, set: &SetName, marks: Vec<(Bytes, Mark)>) -> MqResult<()> {
        let mut puts = Vec::new();
        for (record, mark) in marks {
            puts.push((set.mark_key(mark.is_pending, &record), mark.encode_to_vec().into()));
        }
        self.put_all(puts).await
    }

    /// It is empty if the record has none.
    pub(super) async fn mark_of(
        &self,
        set: &SetName,
        is_pending: bool,
        record: &[u8],
    ) -> MqResult<Mark> {
        let key = set.mark_key(is_pending, record);
        keys::decode(&key, &self.context.kv.get(key.clone()).await?.value.unwrap_or_default())
    }

    pub(super) async fn marks(&self, set: &SetName) -> MqResult<Marks> {
        let mut marks = self.table(set, MARKS).await?;
        marks.extend(self.pending(set).await?);
        Ok(marks)
    }

    pub(super) async fn pending(&self, set: &SetName) -> MqResult<Marks> {
        self.table(set, PENDING).await
    }

    pub(super) async fn has_pending(&self, set: &SetName) -> MqResult<bool> {
        let first = self.context.kv.prefix_scanner(set.prefix_in(PENDING)).limit(1);
        Ok(!records::all(first).await?.is_empty())
    }

    pub(super) async fn doubts(&self, set: &SetName) -> MqResult<Doubts> {
        self.table(set, DOUBTS).await
    }

    pub(super) async fn save_doubts(&self, case: &Case, steps: &[Step]) -> MqResult<()> {
        let mut puts = Vec::new();
        for step in steps {
            let key = &step.record.key;
            let doubt = step.doubt(case.doubts.get(key), now_ms());
            puts.extend(doubt.map(|it| (case.set.doubt_key(key), it.encode_to_vec().into())));
        }
        self.put_all(puts).await
    }

    /// Ends the doubts that these tables of the master settle, and returns the others. A record that the
    /// master lacks stays in the catalog while it is in doubt.
    pub(super) async fn review_doubts(
        &self,
        set: &SetName,
        comparisons: &mut [Comparison],
    ) -> MqResult<Doubts> {
        let (mut doubts, mut settled) = (self.doubts(set).await?, Vec::new());
        if doubts.is_empty() {
            return Ok(doubts);
        }
        for Comparison { snapshot, differences } in comparisons {
            let embedded = set.embedded_offsets(&snapshot.records);
            doubts.retain(|key, doubt| {
                let now = snapshot.records.get(key).or(embedded.get(key)).cloned();
                let it = set.difference(key, None, now).filter(|it| snapshot.table.has(it));
                let is_settled = it.is_some_and(|it| doubt.is_settled(it.kind, &it.actual));
                settled.extend(is_settled.then(|| set.doubt_key(key)));
                !is_settled
            });
            differences.retain(|it| {
                let is_retained = doubts.get(&it.key).is_some_and(|doubt| doubt.retains(it));
                snapshot.index.extend(is_retained.then(|| (it.key.clone(), 0)));
                !is_retained
            });
        }
        self.delete_all(settled).await.map(|()| doubts)
    }

    /// Removes the marks that no longer decide anything, or have expired.
    pub(super) async fn prune_marks(&self, set: &SetName) -> MqResult<()> {
        let (kv, prefix) = (&self.context.kv, set.prefix_in(MARKS));
        let mut pages = records::pages(kv.prefix_scanner(prefix.clone()));
        let mut removed = 0;
        while let Some(page) = pages.try_next().await? {
            let marked: Vec<_> = page.iter().map(|it| it.key.slice(prefix.len()..)).collect();
            for (it, stored) in page.into_iter().zip(kv.multi_get(marked).await?) {
                let mark: Mark = keys::decode(&it.key, &it.value)?;
                let stored = stored.map(|record| record.value);
                let is_needed = match mark.replaced {
                    Some(replaced) => number(&stored).is_none_or(|offset| offset < replaced),
                    None => stored.is_none(),
                };
                if now_ms().saturating_sub(mark.time_ms)
                    > if is_needed { KEPT_MS } else { COPIED_MS }
                {
                    let unchanged = Condition::mod_revision(it.key.clone(), it.mod_revision);
                    kv.txn(Txn::from(Op::delete(it.key)).when(unchanged)).await?;
                    removed += 1;
                }
                // The next round of the follower waits for this.
                if removed == RECORDS_AT_ONCE {
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}
