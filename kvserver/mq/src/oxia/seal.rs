//! The *seal* of a shard: two records that show what has happened to the shard behind the gates.
//!
//! The head `b` sorts before the shard's records, and has their generation. The tail `w` sorts after
//! them. Its key has the revision of the head, and its value is a limit for the region's revision.
//!
//! | event | evidence |
//! |---|---|
//! | a range delete has begun, or the region was lost | no head |
//! | the load of a dump is unfinished | no tail |
//! | a restore or a load has written the records again | the tail names another revision |
//! | a forced recovery, or a restore of the data directories | the revision has jumped beyond the limit |
//!
//! Version 0.4 ignores both records.

use super::failure::{Failure, OxiaResult};
use super::kv::Kv;
use super::layout::Layout;
use super::record::decode;
use crate::context::now_ms;
use flotilla_client::{Client, Condition, KeyRange, Op, Txn};
use prost::Message;

/// More than a region writes between two renewals.
const HEADROOM_MIN: u64 = 2_000_000;
/// Half of the jump of a forced recovery whose clock is far behind.
const HEADROOM_MAX: u64 = 500_000_000_000;

#[derive(Clone, PartialEq, Message)]
pub struct Head {
    /// The `identity` of its namespace.
    #[prost(string, tag = "1")]
    pub owner: String,
    #[prost(uint64, tag = "2")]
    pub generation: u64,
    /// The generation is not served yet.
    #[prost(bool, tag = "3")]
    pub is_closed: bool,
    /// The transfer of this generation has begun with an empty shard.
    #[prost(bool, tag = "4")]
    pub is_copy: bool,
    /// An interrupted delete may have left records without their index and ownership entries.
    #[prost(bool, tag = "5")]
    pub needs_repair: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Seal {
    #[default]
    Absent,
    Intact,
    /// The records are complete, but may be older than those that clients have seen.
    SetBack,
    /// One half is missing or damaged.
    Broken,
}

/// A shard at one revision.
#[derive(Clone, Debug, Default)]
pub struct View {
    pub seal: Seal,
    pub head: Head,
    /// 0 without a head.
    pub head_revision: u64,
    pub revision: u64,
    pub limit: u64,
    pub has_records: bool,
    pub has_sessions: bool,
    /// A restore has written the change log. This is the only evidence in a shard of version 0.4.
    pub has_restored_log: bool,
    pub is_deleted: bool,
}

/// How far a region at `revision` may advance. Every restore and recovery raises it to the time in
/// microseconds, so the limit is halfway there. Writes and most merges stay far below that.
pub fn headroom(revision: u64, now_ms: u64) -> u64 {
    (now_ms.saturating_mul(1_000).saturating_sub(revision) / 2).clamp(HEADROOM_MIN, HEADROOM_MAX)
}

pub fn changed() -> Failure {
    Failure::Unavailable("the namespace has changed its state or its generation".to_owned())
}

impl View {
    pub async fn read(kv: &dyn Kv, layout: &Layout) -> OxiaResult<View> {
        let first = |prefix| Op::get(prefix).prefix().limit(1).keys_only();
        let txn = Txn::from(Op::get(layout.seal_head()))
            .then(Op::get(layout.all_seal_tails()).prefix().limit(2))
            .then(first(layout.space(None).all().start))
            .then(first(layout.all_alive()))
            .then(first(layout.log()))
            .then(Op::get(layout.tombstone()));
        let result = kv.transact(txn).await?;
        let head = result.record(0).and_then(|it| decode::<Head>(&it.key, &it.value).ok());
        let head_revision = result.record(0).map_or(0, |it| it.mod_revision);
        let limit = result.record(1).and_then(|it| str::from_utf8(&it.value).ok()?.parse().ok());
        let (limit, revision) = (limit.unwrap_or(0), result.revision);
        let seal = match (&head, &result.results[1].records[..]) {
            (None, []) if head_revision == 0 => Seal::Absent,
            (None, _) | (_, []) => Seal::Broken,
            (_, [tail]) if tail.key == layout.seal_tail(head_revision) && revision < limit => {
                Seal::Intact
            }
            _ => Seal::SetBack,
        };
        Ok(View {
            seal,
            head: head.unwrap_or_default(),
            head_revision,
            revision,
            limit,
            has_records: result.record(2).is_some(),
            has_sessions: result.record(3).is_some(),
            has_restored_log: result
                .record(4)
                .is_some_and(|entry| entry.key != layout.log_entry(entry.mod_revision)),
            is_deleted: result.record(5).is_some(),
        })
    }

    pub fn new_limit(&self) -> u64 {
        self.revision.saturating_add(headroom(self.revision, now_ms()))
    }

    fn if_unchanged(&self, layout: &Layout) -> Txn {
        Txn::new()
            .when(Condition::mod_revision(layout.seal_head(), self.head_revision))
            .when(Condition::absent(layout.tombstone()))
    }

    /// Replaces the seal if it has not changed. That fences all guards of the old one.
    pub fn replacement(&self, layout: &Layout, head: &Head, limit: u64) -> Txn {
        self.if_unchanged(layout)
            .then(Op::put(layout.seal_head(), head.encode_to_vec()))
            .then(Op::delete(layout.all_seal_tails()).prefix())
            .then(Op::put_sequential(layout.all_seal_tails(), limit.to_string()))
    }

    /// Commits [`View::replacement`].
    pub async fn replace(&self, kv: &dyn Kv, layout: &Layout, head: Head) -> OxiaResult<View> {
        let limit = self.new_limit();
        let result = kv.transact(self.replacement(layout, &head, limit)).await?;
        let (revision, head_revision) = (result.revision, result.revision);
        let view = View { seal: Seal::Intact, head, head_revision, revision, limit, ..*self };
        result.succeeded.then_some(view).ok_or_else(changed)
    }

    /// Raises the region's revision. The limit comes first, so that the seal stays intact.
    pub async fn raise_revision(
        &self,
        kv: &Client,
        layout: &Layout,
        revision: u64,
    ) -> OxiaResult<()> {
        View { revision, ..self.clone() }.renew(kv, layout).await?;
        Ok(kv.raise_revision(KeyRange::key(layout.tombstone()), revision).await?)
    }

    /// Moves the limit of an intact seal ahead, if a quarter of the headroom is missing.
    pub async fn renew(&self, kv: &dyn Kv, layout: &Layout) -> OxiaResult<()> {
        let limit = self.new_limit();
        if self.seal == Seal::Intact && self.limit < limit - (limit - self.revision) / 4 {
            let tail = layout.seal_tail(self.head_revision);
            let txn = self.if_unchanged(layout).when(Condition::exists(tail.clone()));
            kv.transact(txn.then(Op::put(tail, limit.to_string()))).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_lies_between_a_merge_and_a_recovery() {
        let (restored_ms, restored) = (1_800_000_000_000, 1_800_000_000_000_000);
        assert!((100_000_000_000..1_000_000_000_000).contains(&headroom(17, restored_ms)));
        assert_eq!(headroom(restored, restored_ms + 60_000), 30_000_000);
        assert_eq!(headroom(2 * restored, restored_ms), HEADROOM_MIN);
    }
}
