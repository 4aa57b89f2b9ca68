//! `/metrics`: placement's own metrics, and those of `raftstore`. Names are constants here.

use crate::config::Settings;
use crate::disk_metrics::DiskMetrics;
use flotilla_placement::driver::{Driver, Survival};
use flotilla_placement::observe::Symptom;
use flotilla_placement::replicated::ReplicatedMap;
use flotilla_placement::state::ClusterMap;
use flotilla_raftstore::Nanos;
use flotilla_server::context::NodeContext;
use prometheus::core::Collector;
use prometheus::proto::MetricFamily;
use prometheus::{
    Gauge, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry, TextEncoder,
};
use std::sync::mpsc::Sender;

const STORES: &str = "flotilla_placement_stores";
const REGIONS: &str = "flotilla_placement_regions";
const LEADERS: &str = "flotilla_placement_region_leaders";
const LEADS: &str = "flotilla_placement_leads";
const REGISTRATIONS: &str = "flotilla_placement_registrations_total";
const HEARTBEATS: &str = "flotilla_placement_heartbeats_total";
const GREETINGS: &str = "flotilla_placement_greetings_total";
const TRANSFERS: &str = "flotilla_placement_leader_transfers_total";
const SLOW: &str = "flotilla_placement_slow_stores";
const UNREACHABLE: &str = "flotilla_placement_unreachable_stores";
const BROKEN_LINKS: &str = "flotilla_placement_broken_links";
const STORE_LINKS: &str = "flotilla_placement_store_broken_links";
const SILENT_MEMBERS: &str = "flotilla_placement_silent_members";
const UNHEALTHY: &str = "flotilla_placement_store_unhealthy";
const TRANSFERS_PENDING: &str = "flotilla_placement_leader_transfers_under_way";
const OPERATORS: &str = "flotilla_placement_operators";
const OPERATORS_ENDED: &str = "flotilla_placement_operators_ended_total";
const PASS_SECONDS: &str = "flotilla_placement_pass_seconds";
const MAP_INVALID: &str = "flotilla_placement_map_invalid";
const FAILURES_SURVIVED: &str = "flotilla_placement_failures_survived";
const FAILURES_POSSIBLE: &str = "flotilla_placement_possible_failures_survived";
const REPLICAS_MIN: &str = "flotilla_placement_region_replicas_min";

/// Counters that the service increases, and gauges that are set when the metrics are read.
pub(crate) struct Metrics {
    registry: Registry,
    /// Those of the process and its port.
    server: Registry,
    /// Keeps the disk measured. `None` inside a store, which reports the disk and the process.
    disk: Option<Sender<()>>,
    pub(crate) registrations: IntCounter,
    pub(crate) heartbeats: IntCounter,
    pub(crate) greetings: IntCounter,
    pub(crate) transfers: IntCounter,
    pub(crate) pass_seconds: Gauge,
    operators: IntGauge,
    operators_ended: IntCounterVec,
    stores: IntGaugeVec,
    regions: IntGauge,
    leaders: IntGauge,
    leads: IntGauge,
    pending_transfers: IntGauge,
    slow: IntGauge,
    unreachable: IntGauge,
    broken_links: IntGauge,
    store_links: IntGaugeVec,
    pub(crate) silent_members: IntGauge,
    unhealthy: IntGaugeVec,
    map_invalid: IntGauge,
}

impl Metrics {
    /// With those of the `server`, whose names differ.
    pub(crate) fn new(server: Registry, settings: &Settings) -> Result<Self, prometheus::Error> {
        let registry = Registry::new();
        let watch = || DiskMetrics::new(&registry).watch(settings.dir.clone());
        let disk = (!settings.in_stores).then(watch).transpose()?;
        let metrics = Metrics {
            registry,
            disk,
            server,
            registrations: IntCounter::new(REGISTRATIONS, "New stores.")?,
            heartbeats: IntCounter::new(HEARTBEATS, "Heartbeats of stores.")?,
            greetings: IntCounter::new(GREETINGS, "Greetings of other members.")?,
            transfers: IntCounter::new(TRANSFERS, "Orders to move a leader, given to stores.")?,
            pass_seconds: Gauge::new(PASS_SECONDS, "Duration of the schedulers' last pass.")?,
            operators: IntGauge::new(OPERATORS, "Running operators.")?,
            operators_ended: IntCounterVec::new(
                Opts::new(OPERATORS_ENDED, "Operators that have ended."),
                &["kind", "state"],
            )?,
            stores: IntGaugeVec::new(Opts::new(STORES, "Stores by state."), &["state"])?,
            regions: IntGauge::new(REGIONS, "Regions.")?,
            leaders: IntGauge::new(LEADERS, "Regions whose leader is known and up.")?,
            leads: IntGauge::new(LEADS, "1 when this member leads the placement group.")?,
            slow: IntGauge::new(SLOW, "Stores whose disks are slow: they get no leaders.")?,
            unreachable: IntGauge::new(UNREACHABLE, "Stores that are up, but are not reached.")?,
            broken_links: IntGauge::new(BROKEN_LINKS, "Missing connections between stores.")?,
            store_links: IntGaugeVec::new(
                Opts::new(STORE_LINKS, "Running stores to which a store has no connection."),
                &["store", "to"],
            )?,
            silent_members: IntGauge::new(SILENT_MEMBERS, "Members that this one does not hear.")?,
            unhealthy: IntGaugeVec::new(
                Opts::new(UNHEALTHY, "1 while a store is sick or on probation."),
                &["store", "reason"],
            )?,
            map_invalid: IntGauge::new(MAP_INVALID, "1 while the map violates an invariant.")?,
            pending_transfers: IntGauge::new(
                TRANSFERS_PENDING,
                "Orders to move a leader, not yet seen done.",
            )?,
        };
        let registry = &metrics.registry;
        registry.register(Box::new(metrics.registrations.clone()))?;
        registry.register(Box::new(metrics.heartbeats.clone()))?;
        registry.register(Box::new(metrics.greetings.clone()))?;
        registry.register(Box::new(metrics.transfers.clone()))?;
        registry.register(Box::new(metrics.stores.clone()))?;
        registry.register(Box::new(metrics.regions.clone()))?;
        registry.register(Box::new(metrics.leaders.clone()))?;
        registry.register(Box::new(metrics.leads.clone()))?;
        registry.register(Box::new(metrics.pending_transfers.clone()))?;
        registry.register(Box::new(metrics.slow.clone()))?;
        registry.register(Box::new(metrics.unreachable.clone()))?;
        registry.register(Box::new(metrics.broken_links.clone()))?;
        registry.register(Box::new(metrics.store_links.clone()))?;
        registry.register(Box::new(metrics.silent_members.clone()))?;
        registry.register(Box::new(metrics.unhealthy.clone()))?;
        registry.register(Box::new(metrics.pass_seconds.clone()))?;
        registry.register(Box::new(metrics.operators.clone()))?;
        registry.register(Box::new(metrics.operators_ended.clone()))?;
        registry.register(Box::new(metrics.map_invalid.clone()))?;
        // A metric without any value would not be listed.
        metrics.operators_ended.with_label_values(&["move", "done"]);
        Ok(metrics)
    }

    /// Everything in Prometheus' text format.
    pub(crate) fn text(
        &self,
        node: &NodeContext,
        replicated: &ReplicatedMap,
        survival: Option<Survival>,
    ) -> String {
        self.leads.set(replicated.is_leader().into());
        let mut families = self.registry.gather();
        families.extend(survival.iter().flat_map(survival_gauges));
        families.extend(self.server.gather());
        families.extend(replicated.store().metrics().gather());
        let text = TextEncoder::new().encode_to_string(&families);
        let mut text = text.expect("every registered metric has a name and values");
        if self.disk.is_some() {
            text += &flotilla_server::metrics::text(node);
        }
        text
    }

    /// Brings what the driver knows up to date.
    pub(crate) fn observe(&self, driver: &mut Driver, map: &ClusterMap, now: Nanos) {
        for ((kind, state), count) in driver.take_ends() {
            self.operators_ended.with_label_values(&[kind, state.as_str()]).inc_by(count);
        }
        let observed = &driver.observed;
        self.stores.reset();
        self.unhealthy.reset();
        self.store_links.reset();
        let unhealthy = observed.unhealthy(now);
        for (store, record) in map.stores.iter() {
            // A store that was removed or replaced needs no administrator once it has no replica.
            let is_gone = (record.lost || record.wiped) && map.regions.replicas_on(*store) == 0;
            if record.unlisted || is_gone {
                continue;
            }
            self.stores.with_label_values(&[observed.liveness(*store, now).as_str()]).inc();
            let (id, found) = (store.to_string(), unhealthy.get(store).map(|it| it.symptom));
            let to =
                Vec::from_iter(observed.broken_links_of(*store, now).iter().map(u64::to_string));
            self.store_links
                .with_label_values(&[id.as_str(), to.join(",").as_str()])
                .set(to.len() as i64);
            for symptom in Symptom::ALL {
                let gauge = self.unhealthy.with_label_values(&[id.as_str(), symptom.as_str()]);
                gauge.set((found == Some(symptom)).into());
            }
        }
        let led: usize = map.stores.keys().map(|store| observed.leaders_on(*store, now)).sum();
        self.regions.set(map.regions.len() as i64);
        // Leaders report new regions before the map has them.
        self.leaders.set(led.min(map.regions.len()) as i64);
        self.pending_transfers.set(driver.pending_transfers() as i64);
        self.operators.set(driver.operators().filter(|o| o.ended.is_none()).count() as i64);
        self.slow.set(observed.slow_stores(now) as i64);
        self.unreachable.set(observed.unreachable(now).len() as i64);
        self.broken_links.set(observed.broken_links(now) as i64);
        self.map_invalid.set(driver.violation().is_some().into());
    }
}

/// These are in no registry: a member that does not know them must not report 0.
fn survival_gauges(survival: &Survival) -> Vec<MetricFamily> {
    let gauges = [
        (
            FAILURES_SURVIVED,
            "Failures that every region and placement survive.",
            survival.failures(),
        ),
        (
            FAILURES_POSSIBLE,
            "Failures survived after the `kv rules set` that `kv status` prints.",
            survival.possible,
        ),
        (REPLICAS_MIN, "The fewest voters of a region.", survival.replicas),
    ];
    let collect = |(name, help, value): (&str, &str, usize)| {
        let gauge = IntGauge::new(name, help).expect("the name is valid");
        gauge.set(value as i64);
        gauge.collect()
    };
    gauges.into_iter().flat_map(collect).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::RunArgs;
    use flotilla_placement::observe::Timing;
    use flotilla_placement::state::{Epoch, Region};
    use flotilla_raftstore::GroupId;

    #[test]
    fn a_gauge_shows_a_wrong_map_until_it_is_corrected() {
        let (dir, addr) = (Some("/d".into()), "127.0.0.1:7100".parse().ok());
        let settings = Settings::load(RunArgs { dir, addr, ..RunArgs::default() }).unwrap();
        // Inside a store, placement does not measure the disk.
        let settings = Settings { in_stores: true, ..settings };
        let metrics = Metrics::new(Registry::new(), &settings).unwrap();
        let (valid, mut wrong) = (ClusterMap::default(), ClusterMap::default());
        let with_unallocated_id = Region {
            region: 9,
            group: GroupId(9),
            start: "".into(),
            end: "".into(),
            epoch: Epoch::default(),
            replicas: Vec::new(),
        };
        wrong.regions.add(with_unallocated_id, false);
        let mut driver = Driver::new(Timing::default(), Nanos(0));
        for (map, value) in [(&valid, 0), (&wrong, 1), (&valid, 0)] {
            driver.tick(map, Nanos(0));
            metrics.observe(&mut driver, map, Nanos(0));
            let text = TextEncoder::new().encode_to_string(&metrics.registry.gather()).unwrap();
            assert!(text.contains(&format!("\n{MAP_INVALID} {value}\n")), "{text}");
        }
    }
}
