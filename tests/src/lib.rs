//! Workloads, fault runs and power cuts for the end-to-end tests of Flotilla.

pub mod faults;
pub mod load;
pub mod power;
pub mod prometheus;
pub mod scans;
