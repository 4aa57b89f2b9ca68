//! Sessions. Each is a Flotilla session with one ephemeral record, `a`, so the shard's leader counts
//! its time and any gate can renew it.
//!
//! The records of a session are permanent in the store. If the store deleted them, the change log
//! would have no entry for that. A gate *reaps* them instead, with ordinary rounds. Reaping twice or
//! late is harmless.

use super::commit::{OPERATIONS_MAX, commit_all};
use super::failure::{Failure, OxiaResult};
use super::kv::Kv;
use super::layout::Layout;
use super::operation::Operation;
use super::read::next_page;
use super::state::FIRST_GENERATION;
use bytes::Bytes;
use flotilla_base::planted;
use flotilla_client::{Condition, KeyRange, Op, Txn, pb};
use prost::Message;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

pub const TIMEOUT_MS: RangeInclusive<u32> = 2_000..=300_000;
const LIST_PAGE: usize = 1_000;
/// These bits of an id are those of the generation in which the session was opened.
const GENERATION_MASK: i64 = (1 << 20) - 1;

/// Who has opened a session. Gates of version 0.3 store an empty message.
#[derive(Clone, PartialEq, Message)]
pub struct Owner {
    #[prost(string, tag = "1")]
    pub identity: String,
    #[prost(string, tag = "2")]
    pub address: String,
    #[prost(uint32, tag = "3")]
    pub timeout_ms: u32,
}

pub fn new_id(generation: u64) -> i64 {
    let random: i64 = rand::random_range(GENERATION_MASK + 1..=i64::MAX);
    (random & !GENERATION_MASK) | (generation as i64 & GENERATION_MASK)
}

/// Whether a session is from before `generation`. If its keys were deleted behind the gate, nobody
/// could end it, and the store still renews it. The ids of version 0.4 need a read.
pub async fn is_outdated(
    kv: &dyn Kv,
    layout: &Layout,
    id: i64,
    generation: u64,
) -> OxiaResult<bool> {
    let is_current =
        generation <= FIRST_GENERATION || (id ^ generation as i64) & GENERATION_MASK == 0;
    Ok(!is_current && !exists(kv, layout.alive(id)).await?)
}

/// Opens the session `id`, which is positive and random.
pub async fn create(kv: &dyn Kv, layout: &Layout, id: i64, owner: &Owner) -> OxiaResult<()> {
    let timeout_ms = owner.timeout_ms;
    if !TIMEOUT_MS.contains(&timeout_ms) {
        return Err(Failure::InvalidSessionTimeout(timeout_ms));
    }
    // The session holds for this one key, so no split can divide it. The key must come first.
    let KeyRange { start, end } = KeyRange::key(layout.alive(id));
    let txn = Txn::new()
        .when(Condition::absent(start.clone()))
        .when(Condition::absent(layout.tombstone()))
        .then(Op::put(start.clone(), "").ephemeral())
        .then(Op::put(layout.opened(id), owner.encode_to_vec()));
    let (id, ttl_ms) = (id as u64, timeout_ms.into());
    let session = pb::Session { id, ttl_ms, start, end, ..Default::default() };
    let txn = pb::Txn { session: Some(session.into()), ..txn.into() };
    match kv.transact(txn.into()).await?.succeeded {
        true => Ok(()),
        false => Err(Failure::ShardNotFound(layout.shard)),
    }
}

/// Ends a session, and deletes its records.
pub async fn close(kv: &dyn Kv, layout: &Layout, id: i64, now_ms: u64) -> OxiaResult<()> {
    // The region may also have sessions of other shards and other programs.
    if !exists(kv, layout.opened(id)).await? {
        return Err(Failure::SessionNotFound);
    }
    let (kind, key) = (pb::op::Kind::EndSession.into(), layout.alive(id));
    let end =
        pb::Txn { then: vec![pb::Op { kind, key, ..Default::default() }], ..Default::default() };
    kv.transact(Txn::from(end).session(id as u64)).await?;
    reap(kv, layout, id, now_ms).await.map(drop)
}

/// Tells all gates not to renew a session. It expires at its timeout.
pub async fn revoke(kv: &dyn Kv, layout: &Layout, id: i64) -> OxiaResult<()> {
    let txn = Txn::new().when(Condition::exists(layout.alive(id)));
    kv.transact(txn.then(Op::put(layout.revoked(id), ""))).await?;
    Ok(())
}

pub async fn opened(kv: &dyn Kv, layout: &Layout) -> OxiaResult<BTreeSet<i64>> {
    list(kv, layout, layout.all_opened()).await
}

pub async fn revoked(kv: &dyn Kv, layout: &Layout) -> OxiaResult<BTreeSet<i64>> {
    list(kv, layout, layout.all_revoked()).await
}

async fn exists(kv: &dyn Kv, key: Bytes) -> OxiaResult<bool> {
    Ok(kv.transact(Txn::new().when(Condition::exists(key))).await?.succeeded)
}

/// Deletes the records of a session if it has ended. Returns whether this call has removed the session.
pub async fn reap(kv: &dyn Kv, layout: &Layout, session: i64, now_ms: u64) -> OxiaResult<bool> {
    // An ended session gains no record, because each put has a condition on `a`.
    if exists(kv, layout.alive(session)).await? {
        return Ok(false);
    }
    let owned = layout.owned(session, "");
    let mut rest = Some(KeyRange::prefix(owned.clone()));
    planted!(
        "oxia_reap_forgets_first",
        _ = kv.transact(Op::delete(layout.opened(session)).into()).await?
    );
    while let Some(page) = next_page(kv, &mut rest, OPERATIONS_MAX, false).await? {
        let keys = page.iter().map(|entry| String::from_utf8_lossy(&entry.key[owned.len()..]));
        let all: Vec<_> = keys.map(|key| Operation::Reap { key: key.into(), session }).collect();
        commit_all(kv, layout, &all, now_ms).await?;
    }
    let forget =
        Txn::from(Op::delete(layout.opened(session))).then(Op::delete(layout.revoked(session)));
    let result = kv.transact(forget).await?;
    Ok(result.results[0].deleted > 0)
}

/// The sessions that have ended and are not reaped.
pub async fn ended(kv: &dyn Kv, layout: &Layout) -> OxiaResult<Vec<i64>> {
    // In this order, a session that opens between the two reads does not count as ended.
    let opened = opened(kv, layout).await?;
    let alive = list(kv, layout, layout.all_alive()).await?;
    Ok(opened.difference(&alive).copied().collect())
}

async fn list(kv: &dyn Kv, layout: &Layout, prefix: Bytes) -> OxiaResult<BTreeSet<i64>> {
    let (mut rest, mut ids) = (Some(KeyRange::prefix(prefix)), BTreeSet::new());
    while let Some(page) = next_page(kv, &mut rest, LIST_PAGE, false).await? {
        ids.extend(page.iter().filter_map(|it| layout.number_in(&it.key)).map(|id| id as i64));
    }
    Ok(ids)
}
