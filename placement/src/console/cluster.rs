//! The reports on the cluster, its stores and its regions. They read only this member's memory.

use super::key_label::{label, searchable};
use super::query::{Column, Query};
use super::{Console, report};
use crate::driver::Driver;
use crate::plan::Stats;
use crate::state::Region;
use crate::traffic::SLOT_MS;
use bytes::Bytes;
use flotilla_client::mq::{MqError, MqResult};
use flotilla_client::{escape, json as describe, pb};
use flotilla_raftstore::{Nanos, StoreId};
use serde_json::{Value, json};

/// Heartbeats wait while so many regions are copied.
const REGIONS_PER_LOCK: usize = 2_048;
const OPERATORS_MAX: usize = 100;

/// What the list of regions is sorted by.
struct RegionRow {
    position: usize,
    region: u64,
    leader: u64,
    stats: Stats,
}

const REGION_COLUMNS: &[Column<RegionRow>] = &[
    ("start", |a, b| a.position.cmp(&b.position)),
    ("region", |a, b| a.region.cmp(&b.region)),
    ("leader", |a, b| a.leader.cmp(&b.leader)),
    ("bytes", |a, b| a.stats.bytes.cmp(&b.stats.bytes)),
    ("keys", |a, b| a.stats.keys.cmp(&b.stats.keys)),
    ("reads", |a, b| a.stats.reads_per_second.cmp(&b.stats.reads_per_second)),
    ("writes", |a, b| a.stats.writes_per_second.cmp(&b.stats.writes_per_second)),
];

impl Console {
    pub(super) fn cluster_report(&self) -> MqResult<Value> {
        let overview = self.overview().map_err(|why| MqError::unavailable(why.message()))?;
        let mut report = describe::overview(&overview);
        for (index, range) in overview.ranges.iter().enumerate() {
            report["ranges"][index]["start"] = label(&range.start);
            report["ranges"][index]["end"] = label(&range.end);
        }
        report["busiest"] = overview.busiest.iter().map(describe_region).collect();
        let member = |one: pb::PlacementMember| {
            let pb::PlacementMember { member, address, state, leader, .. } = one;
            json!({"member": member, "address": address, "state": state, "leader": leader})
        };
        report["members"] = self.shared.member_list().into_iter().map(member).collect();
        report["traffic"] = self.traffic(None);
        Ok(report)
    }

    pub(super) fn store_report(&self, query: &Query) -> MqResult<Value> {
        let id = query.required_id()?;
        let stores = self.shared.with_driver(|driver, map, now| driver.stores(map, now));
        let store = stores.into_iter().find(|store| store.route.store == id);
        let store = store.ok_or_else(|| MqError::not_found(format!("there is no store {id}")))?;
        let mut alerts = flotilla_client::warnings(std::slice::from_ref(&store.route));
        alerts.extend(report::store_alerts(&store));
        let store = describe::store_detail(&report::store(store));
        Ok(json!({"store": store, "alerts": alerts, "traffic": self.traffic(Some(id))}))
    }

    fn traffic(&self, store: Option<u64>) -> Value {
        let points = self.shared.traffic.lock().points(store, self.shared.now());
        json!({"interval_ms": SLOT_MS, "points": points})
    }

    /// A search finds a region by its id, by a key that it holds, and by a part of its first key.
    pub(super) fn regions_report(&self, query: &Query) -> MqResult<Value> {
        let key = escape::unescape(&query.search).unwrap_or_default();
        let holder = self.shared.replicated.read(|map| Some(map.regions.find(&key)?.region));
        let wanted = [holder.filter(|_| !key.is_empty()), query.search.parse().ok()];
        let (mut rows, mut start, mut position) = (Vec::new(), Some(Bytes::new()), 0);
        while let Some(from) = start.take() {
            let mut copied = Vec::new();
            self.shared.with_driver(|driver, map, now| {
                for region in map.regions.range(&from, b"").take(REGIONS_PER_LOCK) {
                    start = Some(region.end.clone()).filter(|end| !end.is_empty());
                    position += 1;
                    if query.store.is_none_or(|store| region.is_on(StoreId(store))) {
                        copied.push((region.start.clone(), row(driver, region, position, now)));
                    }
                }
            });
            let found = copied.into_iter().filter(|(start, row)| {
                query.search.is_empty()
                    || wanted.contains(&Some(row.region))
                    || query.matches(&searchable(start))
            });
            rows.extend(found.map(|(_, row)| row));
        }
        let mut page = query.page(rows, REGION_COLUMNS, |row| {
            self.region(row.region).as_ref().map_or(Value::Null, describe_region)
        })?;
        // A region may have been merged in the meantime.
        if let Some(rows) = page["rows"].as_array_mut() {
            rows.retain(|row| !row.is_null());
        }
        Ok(page)
    }

    fn region(&self, id: u64) -> Option<pb::RegionDetail> {
        self.shared
            .with_driver(|driver, map, now| Some(report::region(driver, map.regions.get(id)?, now)))
    }

    pub(super) fn region_report(&self, query: &Query) -> MqResult<Value> {
        let id = query.required_id()?;
        let absent = || MqError::not_found(format!("there is no region {id}; it may have merged"));
        let detail = self.region(id).ok_or_else(absent)?;
        let route = detail.region.clone().unwrap_or_default();
        let mut report = self.shared.with_driver(|driver, map, now| {
            let left = map.regions.get(id).and_then(|region| map.regions.left_of(region));
            let right = map.regions.find(&route.end).filter(|_| !route.end.is_empty());
            let operators = driver.operators().filter(|one| one.region == id).take(OPERATORS_MAX);
            let operators = operators.map(|one| describe::operator(&report::operator(one, now)));
            let mut stores = driver.store_routes(map, now);
            stores.retain(|store| route.replicas.iter().any(|one| one.store == store.store));
            json!({
                "previous": left.map(|region| region.region),
                "next": right.map(|region| region.region),
                "operators": operators.collect::<Vec<_>>(),
                "stores": stores.iter().map(describe::store).collect::<Vec<_>>(),
            })
        });
        let ranges = self.heat.lock().ranges();
        if let Some(range) = ranges.iter().rfind(|range| range.start <= route.start) {
            let interval_ms = super::heat::SAMPLE_INTERVAL.as_millis() as u64;
            report["load"] =
                json!({"interval_ms": interval_ms, "regions": range.regions, "heat": range.heat});
        }
        report["region"] = describe_region(&detail);
        Ok(report)
    }
}

fn row(driver: &Driver, region: &Region, position: usize, now: Nanos) -> RegionRow {
    let leader = driver.observed.leader(region.region, now).map_or(0, |(store, _)| store.0);
    let stats = driver.observed.stats(region.region);
    RegionRow { position, region: region.region, leader, stats }
}

fn describe_region(detail: &pb::RegionDetail) -> Value {
    let mut object = describe::region_detail(detail);
    if let Some(route) = &detail.region {
        object["start"] = label(&route.start);
        object["end"] = label(&route.end);
    }
    object
}
