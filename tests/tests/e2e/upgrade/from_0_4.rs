//! Upgrades both deployments from version 0.4.

use super::rolling::{self, Release};

pub(super) const RELEASE: Release = Release { version: "0.4", feature_level: 5 };

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_placement_members_three_stores_and_a_gate_are_upgraded_under_load() {
    rolling::upgrade_separate_servers(RELEASE).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_peers_are_upgraded_under_load() {
    rolling::upgrade_peers(RELEASE).await;
}
