//! Keeps the survivor of an interrupted recovery from ending the peers that have returned.

use super::local::Local;
use super::refusal::Refusal;
use super::{ask, decide};
use crate::config::Settings;
use crate::node::{self, NodeError};
use tokio::runtime::Runtime;

/// As [`node::run`]. After an interrupted recovery, it first asks the other servers.
pub fn run_store(settings: Settings) -> Result<(), NodeError> {
    flotilla_server::start_security(&settings.tls, Some(&settings.dir)).map_err(NodeError::Tls)?;
    if is_majority_back(&settings) == Some(true) {
        return Err(NodeError::Retired(Refusal::MajorityIsBack.to_string()));
    }
    node::run_secured(settings, |_| {})
}

/// `None` without an interrupted recovery, and after an error. The start reports that error itself.
fn is_majority_back(settings: &Settings) -> Option<bool> {
    let local = Local::find(settings).ok()?;
    local.evidence().unfinished?;
    let (_lock, known) = local.read(settings).ok()?;
    let evidence = Runtime::new().ok()?.block_on(ask::complete(known, Some(&local.member.cluster)));
    Some(decide::is_majority_back(&evidence))
}
