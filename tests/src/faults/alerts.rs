//! Checks the alert rules during a run: a fault must fire its alerts, and a healthy cluster none.
//!
//! Prometheus runs in the router's namespace, so it reaches every machine during every cut. These
//! functions block the run's main thread. The workloads have threads of their own.

use super::Result;
use crate::prometheus::{MINUTE, Prometheus};
use flotilla_harness::wait;
use serde_json::json;
use std::path::Path;
use std::time::{Duration, Instant};

pub(super) const SERVER_DOWN: &str = "FlotillaServerDown";
pub(super) const STORE_DOWN: &str = "FlotillaStoreDown";
pub(super) const NO_PLACEMENT_LEADER: &str = "FlotillaPlacementHasNoLeader";

/// How long a healthy cluster is observed. Almost all rules wait at most 15 minutes.
const OBSERVATION: Duration = MINUTE.saturating_mul(17);

pub(super) struct Alerts(Prometheus);

impl Alerts {
    pub fn start(directory: &Path, rules: &Path, targets: &[String]) -> Result<Alerts> {
        let scrape = json!({"static_configs": [{"targets": targets}]});
        Prometheus::start(&directory.join("prometheus"), "127.0.0.1:9090", rules, scrape)
            .map(Alerts)
    }

    /// Waits until none of these alerts fires. Afterwards, only a new fault can fire them.
    pub fn await_resolved(&self, names: &[&str]) -> Result<()> {
        let resolved = self.0.wait_for(|firing| !names.iter().any(|name| firing.contains(*name)));
        Ok(resolved.map_err(|error| format!("{names:?} are not resolved: {error}"))?)
    }

    pub fn await_firing(&self, names: &[&str]) -> Result<()> {
        let fired = self.0.wait_for(|firing| names.iter().all(|name| firing.contains(*name)));
        Ok(fired.map_err(|error| format!("the fault must fire {names:?}: {error}"))?)
    }

    pub fn await_silence(&self) -> Result<()> {
        let silent = self.0.wait_for(|firing| firing.is_empty());
        Ok(silent.map_err(|error| format!("the cluster is healthy, but {error}"))?)
    }

    /// Fails if an alert fires while a healthy cluster is observed.
    pub fn observe_healthy(&self) -> Result<()> {
        self.await_silence()?;
        // The last sample of a resolved alert must be before the start.
        std::thread::sleep(MINUTE / 2);
        let start = Instant::now();
        std::thread::sleep(OBSERVATION);
        let fired = self.0.fired_since(start)?;
        Ok(wait::require(fired.is_empty(), format!("a healthy cluster has fired {fired:?}"))?)
    }

    /// Prints the alerts that have fired since `start`.
    pub fn report(&self, start: Instant) -> Result<()> {
        let fired = Vec::from_iter(self.0.fired_since(start)?);
        println!("  alerts: {}", if fired.is_empty() { "none".into() } else { fired.join(" ") });
        Ok(())
    }
}
