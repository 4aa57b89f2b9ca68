//! Gets, lists and range scans. Each call here returns at most one page of a store. A value with
//! parts ends its page.

use super::cache::{Cache, Stored};
use super::failure::OxiaResult;
use super::kv::{Found, Kv};
use super::layout::{Layout, Space};
use super::parts;
use super::pb::{self, KeyComparisonType};
use super::record::Record;
use bytes::Bytes;
use flotilla_client::{KeyRange, KeyValue, KvError, Op, Txn};
use flotilla_server::budget::Budget;
use futures::FutureExt;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;

const PAGE_RECORDS: usize = 1_000;

/// Answers the first of `gets`, which is not empty. Gets of equal keys share one call of a store.
/// All entries of `cache` are those of its revision.
pub async fn answer_some(
    kv: &dyn Kv,
    budget: &Arc<Budget>,
    layout: &Layout,
    gets: &[pb::GetRequest],
    cache: &Mutex<Cache>,
) -> OxiaResult<Vec<pb::GetResponse>> {
    let is_plain = |get: &&pb::GetRequest| {
        get.secondary_index_name.is_none() && get.comparison_type() == KeyComparisonType::Equal
    };
    let plain = gets.iter().take(PAGE_RECORDS).take_while(is_plain).count();
    if plain == 0 {
        return Ok(vec![search(kv, budget, layout, &gets[0]).boxed().await?]);
    }
    let keys = layout.records(gets[..plain].iter().map(|get| get.key.as_str()));
    let results = fetch_cached(kv, layout, &keys, cache).await?;
    let mut responses = Vec::with_capacity(results.len());
    for ((result, key), get) in results.into_iter().zip(&keys).zip(gets) {
        match record_in(key, result)? {
            Some(large) if large.parts.is_some() && get.include_value => {
                responses
                    .push(response(parts::load(kv, budget, layout, &get.key, large).await?, true));
                break;
            }
            record => responses.push(response(record, get.include_value)),
        }
    }
    Ok(responses)
}

/// As [`fetch`]. If the shard has not changed, one linearizable read of its revision confirms all keys.
async fn fetch_cached(
    kv: &dyn Kv,
    layout: &Layout,
    keys: &[Bytes],
    cache: &Mutex<Cache>,
) -> OxiaResult<Vec<Option<Stored>>> {
    let known = {
        let cache = cache.lock();
        cache.get_all(keys).filter(|_| keys.len() > 1).map(|found| (found, cache.revision))
    };
    // Every round runs in the region of the tombstone, also after a forced split.
    if let Some((found, revision)) = known
        && kv.transact(Op::get(layout.tombstone()).into()).await?.revision == revision
    {
        return Ok(found);
    }
    let (found, revision) = fetch(kv, keys).await?;
    let mut cache = cache.lock();
    // A shard that changes between all reads costs no copies.
    if std::mem::replace(&mut cache.revision, revision) == revision {
        keys.iter().zip(&found).for_each(|(key, it)| cache.set(key, it.as_ref()));
    } else {
        cache.clear();
    }
    Ok(found)
}

/// Gets the first of `keys`: as many as one transaction can answer. Also returns its revision.
async fn fetch(kv: &dyn Kv, mut keys: &[Bytes]) -> OxiaResult<(Vec<Option<Stored>>, u64)> {
    loop {
        let then = Vec::with_capacity(keys.len());
        let txn = Txn::from(flotilla_client::pb::Txn { then, ..Default::default() });
        match kv.transact(keys.iter().cloned().map(Op::get).fold(txn, Txn::then)).await {
            Err(KvError::TooLarge { .. } | KvError::CrossRegion { .. }) if keys.len() > 1 => {
                keys = &keys[..keys.len() / 2];
            }
            result => {
                let result = result?;
                return Ok((result.results.into_iter().map(Stored::of).collect(), result.revision));
            }
        }
    }
}

/// The record of `key`, without the parts of its value.
pub async fn record(kv: &dyn Kv, layout: &Layout, key: &str) -> OxiaResult<Option<Record>> {
    let keys = [layout.record(key)];
    record_in(&keys[0], fetch(kv, &keys).await?.0.remove(0))
}

fn record_in(key: &[u8], stored: Option<Stored>) -> OxiaResult<Option<Record>> {
    stored.map(|it| Record::read(key, &it.value, it.mod_revision)).transpose()
}

fn response(record: Option<Record>, include_value: bool) -> pb::GetResponse {
    let Some(Record { version, value, .. }) = record else {
        return pb::GetResponse { status: pb::Status::KeyNotFound.into(), ..Default::default() };
    };
    let (version, value) = (Some(version), include_value.then_some(value));
    pb::GetResponse { version, value, ..Default::default() }
}

/// A get with a comparison or an index.
async fn search(
    kv: &dyn Kv,
    budget: &Arc<Budget>,
    layout: &Layout,
    get: &pb::GetRequest,
) -> OxiaResult<pb::GetResponse> {
    let index = get.secondary_index_name.as_deref();
    let space = layout.space(index);
    let KeyRange { start, end } = space.all();
    let (before, after) = (space.before(&get.key), space.after(&get.key));
    // Each range has a flag that says whether its highest key is wanted.
    let ranges = match get.comparison_type() {
        KeyComparisonType::Equal => vec![(before, after, false)],
        // Of several entries with an equal secondary key, Oxia answers the first.
        KeyComparisonType::Floor if index.is_some() => {
            vec![(before.clone(), after, false), (start, before, true)]
        }
        KeyComparisonType::Floor => vec![(start, after, true)],
        KeyComparisonType::Lower => vec![(start, before, true)],
        KeyComparisonType::Ceiling => vec![(before, end, false)],
        KeyComparisonType::Higher => vec![(after, end, false)],
    };
    for (start, end, descending) in ranges {
        let mut range = KeyRange { start, end };
        while let Some(found) = nearest(kv, range.clone(), descending).await? {
            let (key, secondary_index_key) = space.keys_in(&found.key);
            let mut record = match index {
                None => Some(Record::read(&found.key, &found.value, found.mod_revision)?),
                Some(_) => record(kv, layout, &key).await?,
            };
            if let Some(found) = record.take_if(|_| get.include_value) {
                record = parts::load(kv, budget, layout, &key, found).await?;
            }
            if let Some((name, secondary)) = index.zip(secondary_index_key.as_deref()) {
                record = record.filter(|record| record.has_index_entry(name, secondary));
            }
            if record.is_some() {
                let response = response(record, get.include_value);
                return Ok(pb::GetResponse { key: Some(key), secondary_index_key, ..response });
            }
            // The record has changed since its entry was read.
            match descending {
                true => range.end = found.key,
                false => range.start = KeyRange::key(found.key).end,
            }
        }
    }
    Ok(response(None, false))
}

async fn nearest(kv: &dyn Kv, range: KeyRange, descending: bool) -> OxiaResult<Option<Found>> {
    let mut rest = Some(range).filter(|range| range.start < range.end);
    if descending && let Some(range) = rest {
        return Ok(kv.last(range).await?);
    }
    while let Some(mut records) = next_page(kv, &mut rest, 1, true).await? {
        if let Some(KeyValue { key, value, mod_revision, .. }) = records.pop() {
            return Ok(Some(Found { key, value, mod_revision }));
        }
    }
    Ok(None)
}

/// Reads the first records of `rest`, and removes their keys from it. A page may be empty.
pub async fn next_page(
    kv: &dyn Kv,
    rest: &mut Option<KeyRange>,
    limit: usize,
    with_values: bool,
) -> OxiaResult<Option<Vec<KeyValue>>> {
    let Some(KeyRange { start, end }) = rest.clone() else { return Ok(None) };
    let get = Op::get(start).up_to(end.clone()).limit(limit as u32);
    let get = if with_values { get } else { get.keys_only() };
    let page = kv.transact(get.into()).await?.results.remove(0);
    *rest = page.next.map(|start| KeyRange { start, end });
    Ok(Some(page.records))
}

/// A list or a range scan. Each page is read at a moment of its own.
pub struct Scan {
    space: Space,
    index: Option<String>,
    rest: Option<KeyRange>,
    /// Index entries whose records are not read yet: the primary and the secondary key.
    entries: VecDeque<(String, Option<String>)>,
}

impl Scan {
    pub fn new(layout: &Layout, request: &pb::RangeRequest) -> Scan {
        let index = request.secondary_index_name.clone();
        let space = layout.space(index.as_deref());
        let rest = space.range(&request.start, &request.end, request.end_inclusive);
        Scan { space, index, rest, entries: VecDeque::new() }
    }

    /// The next primary keys. `None` after the last page.
    pub async fn keys(&mut self, kv: &dyn Kv) -> OxiaResult<Option<Vec<String>>> {
        let page = next_page(kv, &mut self.rest, PAGE_RECORDS, false).await?;
        Ok(page.map(|page| page.iter().map(|it| self.space.keys_in(&it.key).0).collect()))
    }

    /// The next records. `None` after the last page.
    pub async fn records(
        &mut self,
        kv: &dyn Kv,
        budget: &Arc<Budget>,
        layout: &Layout,
    ) -> OxiaResult<Option<Vec<pb::GetResponse>>> {
        let mut responses = Vec::new();
        let mut add = |(key, secondary_index_key), record| {
            let response = response(Some(record), true);
            responses.push(pb::GetResponse { key: Some(key), secondary_index_key, ..response });
        };
        if self.entries.is_empty() {
            // The entries stay in memory between pages.
            let limit = if self.index.is_some() { PAGE_RECORDS / 10 } else { PAGE_RECORDS };
            let range = self.rest.clone();
            let Some(page) = next_page(kv, &mut self.rest, limit, true).await? else {
                return Ok(None);
            };
            for KeyValue { key, value, mod_revision, .. } in page {
                let keys = self.space.keys_in(&key);
                if self.index.is_some() {
                    self.entries.push_back(keys);
                    continue;
                }
                let record = Record::read(&key, &value, mod_revision)?;
                let is_large = record.parts.is_some();
                if let Some(record) = parts::load(kv, budget, layout, &keys.0, record).await? {
                    add(keys, record);
                }
                if is_large {
                    let rest =
                        range.map(|range| KeyRange { start: KeyRange::key(key).end, ..range });
                    self.rest = rest.filter(|rest| rest.start < rest.end);
                    break;
                }
            }
        }
        if let Some(name) = self.index.as_deref().filter(|_| !self.entries.is_empty()) {
            let stored = layout.records(self.entries.iter().map(|(key, _)| key.as_str()));
            for (result, key) in fetch(kv, &stored).await?.0.into_iter().zip(&stored) {
                let (Some(keys), Some(record)) =
                    (self.entries.pop_front(), record_in(key, result)?)
                else {
                    continue;
                };
                let (secondary, is_large) =
                    (keys.1.as_deref().unwrap_or_default(), record.parts.is_some());
                let record = parts::load(kv, budget, layout, &keys.0, record).await?;
                if let Some(record) = record.filter(|it| it.has_index_entry(name, secondary)) {
                    add(keys, record);
                }
                if is_large {
                    break;
                }
            }
        }
        Ok(Some(responses))
    }
}
