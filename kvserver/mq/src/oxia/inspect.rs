//! The management calls that show the records, sessions and changes of a namespace.

use super::change_log;
use super::feed::Feed;
use super::generation::{self, Needed};
use super::guard::Guard;
use super::layout::Layout;
use super::namespace::{self, or_default};
use super::pb::{NotificationEntry, NotificationType, SecondaryIndex, Version};
use super::read::next_page;
use super::record::{Record, decode};
use super::session::Owner;
use super::{ledger_ids, parts};
use crate::context::{Context, now_ms};
use flotilla_client::mq::{MqError, MqResult, MqStream, pb};
use flotilla_client::{KeyRange, Op, Txn};
use futures::{StreamExt, stream};
use prost::Message;
use std::sync::Arc;

const PAGE_RECORDS: usize = 1_000;
const PAGE_SESSIONS: usize = 100;
const PAGE_SESSION_BYTES: usize = 1 << 20;
const SESSION_KEYS_MAX: u32 = 1_000;

pub fn describe(layout: &Layout, key: String, version: Version, value: Vec<u8>) -> pb::OxiaRecord {
    pb::OxiaRecord {
        shard: layout.shard,
        key,
        value,
        version_id: version.version_id,
        modifications_count: version.modifications_count,
        created_ms: version.created_timestamp,
        modified_ms: version.modified_timestamp,
        session: version.session_id,
        client_identity: version.client_identity,
    }
}

pub async fn scan(
    context: Arc<Context>,
    request: pb::ScanOxiaRecordsRequest,
) -> MqResult<pb::OxiaEntries> {
    let kv = &context.kv;
    let layout =
        namespace::get(kv, or_default(&request.namespace)).await?.0.layout(request.shard)?;
    let mut rest = layout.space(None).range(&request.start, "", false);
    let records = next_page(kv, &mut rest, PAGE_RECORDS, true).await?.unwrap_or_default();
    let next = rest.map(|rest| layout.key_of_record(&rest.start));
    if next.as_ref().is_some_and(|next| layout.record(next) <= layout.record(&request.start)) {
        return Err(MqError::unavailable("the shard spans several regions: merge them"));
    }
    let (mut page, mut is_full) = (pb::OxiaEntries { next, ..Default::default() }, false);
    for stored in records {
        let key = layout.key_of_record(&stored.key);
        if is_full {
            page.next = Some(key);
            break;
        }
        let Ok(mut record) = Record::read(&stored.key, &stored.value, stored.mod_revision) else {
            page.damaged_keys.push(key);
            continue;
        };
        let mut value = Vec::new();
        if request.with_values {
            let Some(loaded) = parts::load(kv, context.budget(), &layout, &key, record).await?
            else {
                continue;
            };
            (is_full, value, record) = (loaded.parts.is_some(), loaded.value.to_vec(), loaded);
        }
        let index = |it: SecondaryIndex| pb::OxiaIndexEntry {
            index: it.index_name,
            secondary_key: it.secondary_key,
        };
        page.entries.push(pb::OxiaEntry {
            value_bytes: record.value_bytes() as u64,
            record: Some(describe(&layout, key, record.version, value)),
            indexes: record.indexes.into_iter().map(index).collect(),
            partition_key: record.partition_key,
        });
    }
    Ok(page)
}

pub async fn sessions(
    context: Arc<Context>,
    request: pb::ListOxiaSessionsRequest,
) -> MqResult<pb::OxiaSessions> {
    let kv = &context.kv;
    let layout =
        namespace::get(kv, or_default(&request.namespace)).await?.0.layout(request.shard)?;
    let start = layout.opened(request.start.max(0));
    let mut rest = Some(KeyRange { start, ..KeyRange::prefix(layout.all_opened()) });
    let mut page = pb::OxiaSessions::default();
    for opened in next_page(kv, &mut rest, PAGE_SESSIONS + 1, true).await?.unwrap_or_default() {
        let Some(id) = layout.number_in(&opened.key).map(|id| id as i64) else { continue };
        if page.sessions.len() == PAGE_SESSIONS || page.encoded_len() > PAGE_SESSION_BYTES {
            page.next = Some(id);
            break;
        }
        let owner: Owner = decode(&opened.key, &opened.value).unwrap_or_default();
        let prefix = layout.owned(id, "");
        let owned = Op::get(prefix.clone()).prefix().limit(SESSION_KEYS_MAX);
        let result = kv.txn(Txn::new().then(Op::get(layout.alive(id))).then(owned)).await?;
        let keys = result.results[1].records.iter().map(|it| &it.key[prefix.len()..]);
        page.sessions.push(pb::OxiaSession {
            id,
            client_identity: owner.identity,
            client_address: owner.address,
            timeout_ms: owner.timeout_ms,
            ended: result.record(0).is_none(),
            keys: keys.map(|key| String::from_utf8_lossy(key).into()).collect(),
            has_more_keys: result.results[1].next.is_some(),
        });
    }
    Ok(page)
}

pub async fn check_ledger_ids(
    context: Arc<Context>,
    _: pb::CheckOxiaLedgerIdsRequest,
) -> MqResult<pb::OxiaLedgerIdProblems> {
    let mut problems = Vec::new();
    for namespace in namespace::list(&context.kv).await? {
        if !namespace.is_deleting && namespace.transfer.is_none() {
            problems.extend(ledger_ids::check(&context.kv, &namespace).await?);
        }
    }
    Ok(pb::OxiaLedgerIdProblems { problems })
}

pub async fn watch(
    context: Arc<Context>,
    request: pb::WatchOxiaKeysRequest,
) -> MqResult<MqStream<pb::OxiaChanges>> {
    let name = or_default(&request.namespace);
    let survey = generation::settle(&context.kv, name, Needed::All, false).await?;
    let (mut starts, mut streams) = (Vec::new(), Vec::new());
    let prefix: Arc<str> = request.prefix.into();
    for (layout, view) in survey.shards() {
        let (kv, shard) = (Arc::new(Guard::of(&context.kv, &layout, view)), layout.shard);
        let start = request.offsets.get(&shard).copied();
        let first = change_log::first_batch(&*kv, &layout, start, now_ms()).await?;
        if first.timestamp == 0 {
            return Err(MqError::refused(format!(
                "shard {shard} no longer has the next changes: start a new watch"
            )));
        }
        starts.push(Ok(pb::OxiaChanges { shard, offset: first.offset, changes: Vec::new() }));
        let feed = Feed::start(context.kv.clone(), Arc::clone(&kv), layout.clone());
        let watch =
            ShardWatch { kv, layout, feed, prefix: Arc::clone(&prefix), offset: first.offset };
        streams.push(stream::try_unfold(watch, ShardWatch::advance).boxed());
    }
    Ok(stream::iter(starts).chain(stream::select_all(streams)).boxed())
}

struct ShardWatch {
    kv: Arc<Guard>,
    layout: Layout,
    feed: Feed,
    prefix: Arc<str>,
    offset: i64,
}

impl ShardWatch {
    async fn advance(self) -> MqResult<Option<(pb::OxiaChanges, ShardWatch)>> {
        let page = match self.feed.page_after(self.offset).await? {
            Some(shared) => shared,
            None => Arc::new(change_log::read(&*self.kv, &self.layout, self.offset).await?),
        };
        let entries = page.following(self.offset)?.iter().flat_map(|batch| &batch.notifications);
        let changes = entries.filter_map(|entry| self.change(entry)).collect();
        let (shard, offset) = (self.layout.shard, page.through);
        Ok(Some((pb::OxiaChanges { shard, offset, changes }, ShardWatch { offset, ..self })))
    }

    fn change(&self, entry: &NotificationEntry) -> Option<pb::OxiaChange> {
        let change = entry.value.as_ref()?;
        let kind = match change.r#type() {
            NotificationType::KeyRangeDeleted => "range_deleted",
            _ if !entry.key().starts_with(&*self.prefix) => return None,
            NotificationType::KeyCreated => "created",
            NotificationType::KeyModified => "modified",
            NotificationType::KeyDeleted => "deleted",
        };
        Some(pb::OxiaChange {
            kind: kind.to_owned(),
            key: entry.key().to_owned(),
            version_id: change.version_id,
            range_end: change.key_range_last.clone(),
        })
    }
}
