//! Rolling upgrades under load, from the programs of each released version.
//!
//! `make test-system` starts only the latest release. The others belong to `make test-long`.

mod from_0_1;
mod from_0_2;
mod from_0_3;
mod from_0_4;
mod held;
mod rolling;

use flotilla_harness::not_run;
use flotilla_harness::process::released;
use flotilla_raftstore::FEATURE_LEVEL;
use std::path::PathBuf;

/// The format of a data directory after a complete upgrade.
const FORMAT: u32 = FEATURE_LEVEL + 1;

/// The directory with the programs of `version`. Without them the test is reported as not run.
pub(crate) fn old_programs(version: &str) -> Option<PathBuf> {
    let programs = released(version);
    if programs.is_none() {
        let advice = format!("`make released RELEASE={version}` builds them");
        not_run(format!("the programs of version {version} are not built ({advice})"));
    }
    programs
}
