//! The counters of the gate. `docs/reference/metrics.md` lists them.

use crate::context::Context;
use flotilla_server::requests::{Api, Series};
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{IntCounter, IntGauge};
use std::sync::{Arc, OnceLock};

/// The methods whose calls end with an answer, and whether they only read.
const METHODS: [(&str, bool); 7] = [
    ("Write", false),
    ("Read", true),
    ("List", true),
    ("RangeScan", true),
    ("CreateSession", false),
    ("KeepAlive", false),
    ("CloseSession", false),
];

pub struct Metrics {
    pub calls: IntCounter,
    pub writes: IntCounter,
    pub reads: IntCounter,
    pub rounds: IntCounter,
    pub conflicts: IntCounter,
    pub unavailable: IntCounter,
    pub notification_gaps: IntCounter,
    pub sessions_reaped: IntCounter,
    /// The port's own gauge, once it is served.
    pub connections: Arc<OnceLock<IntGauge>>,
    series: [&'static Series; METHODS.len()],
}

impl Metrics {
    pub fn new(context: &Context) -> Metrics {
        let counter = |name, help| context.counter(&format!("flotilla_mq_oxia_{name}_total"), help);
        let help = "Open connections that use Oxia's protocol.";
        let gauge = IntGauge::new("flotilla_mq_oxia_connections", help).expect("the name is valid");
        let connections = Arc::new(OnceLock::new());
        let collector = OpenConnections { gauge, of_port: Arc::clone(&connections) };
        context.metrics.register(Box::new(collector)).expect("the name is unique");
        Metrics {
            connections,
            series: METHODS.map(|(name, reads)| Series::of(Api::Oxia, name, reads)),
            calls: counter("calls", "Calls in Oxia's protocol."),
            writes: counter("writes", "Puts, deletes and range deletes that were answered."),
            reads: counter("reads", "Gets that were answered."),
            rounds: counter("rounds", "Rounds of writes that were committed."),
            conflicts: counter("conflicts", "Rounds that were repeated after a concurrent write."),
            unavailable: counter("unavailable", "Calls that ended with RESOURCE_UNAVAILABLE."),
            notification_gaps: counter("notification_gaps", "Clients that missed notifications."),
            sessions_reaped: counter("sessions_reaped", "Ended sessions that the job has removed."),
        }
    }

    /// The request metrics of a method. `None` for a method that streams without an end.
    pub fn series(&self, method: &str) -> Option<&'static Series> {
        METHODS.iter().position(|(name, _)| *name == method).map(|index| self.series[index])
    }
}

/// Exports the connections of Oxia's port under a name of their own.
struct OpenConnections {
    gauge: IntGauge,
    of_port: Arc<OnceLock<IntGauge>>,
}

impl Collector for OpenConnections {
    fn desc(&self) -> Vec<&Desc> {
        self.gauge.desc()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        self.gauge.set(self.of_port.get().map_or(0, IntGauge::get));
        self.gauge.collect()
    }
}
