//! Metrics of the comparison of replicas.

use super::verdict::{DIFFERENT, EQUAL, INCOMPLETE};
use prometheus::core::Collector;
use prometheus::{IntCounter, IntCounterVec, IntGauge, Opts, Registry};

const COMPARISONS: &str = "flotilla_check_comparisons_total";
const DIFFERING: &str = "flotilla_check_differing_replicas";
const OVERDUE: &str = "flotilla_check_overdue_replicas";
const LAST_SUCCESS: &str = "flotilla_check_last_success_timestamp_seconds";
const HASHED_BYTES: &str = "flotilla_check_hashed_bytes_total";

pub(super) struct Metrics {
    pub(super) registry: Registry,
    pub(super) comparisons: IntCounterVec,
    pub(super) differing: IntGauge,
    pub(super) overdue: IntGauge,
    pub(super) last_success: IntGauge,
    pub(super) hashed_bytes: IntCounter,
}

impl Default for Metrics {
    fn default() -> Metrics {
        let registry = Registry::new();
        let gauge = |name, help| register(&registry, IntGauge::new(name, help));
        let options = Opts::new(COMPARISONS, "Comparisons of replicas that this store has led");
        let comparisons = register(&registry, IntCounterVec::new(options, &["outcome"]));
        for outcome in [EQUAL, DIFFERENT, INCOMPLETE] {
            comparisons.with_label_values(&[outcome]).reset();
        }
        Metrics {
            comparisons,
            differing: gauge(DIFFERING, "Replicas with a report of a difference on this store"),
            overdue: gauge(OVERDUE, "Replicas without a complete comparison for two intervals"),
            last_success: gauge(
                LAST_SUCCESS,
                "When a replica here was last in a complete comparison",
            ),
            hashed_bytes: register(
                &registry,
                IntCounter::new(HASHED_BYTES, "Bytes that comparisons have hashed on this store"),
            ),
            registry,
        }
    }
}

fn register<C: Collector + Clone + 'static>(
    registry: &Registry,
    metric: prometheus::Result<C>,
) -> C {
    let metric = metric.expect("a valid metric name");
    registry.register(Box::new(metric.clone())).expect("every metric is registered once");
    metric
}
