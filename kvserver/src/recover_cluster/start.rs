//! Keeps the survivor of an interrupted recovery from ending the peers that have returned.

use super::local::Local;
use super::refusal::Refusal;
use super::{ask, decide};
use crate::config::Settings;
use crate::node::{self, NodeError};

/// As [`node::run`]. After an interrupted recovery, it first asks the other servers.
pub fn run_store(settings: Settings) -> Result<(), NodeError> {
    settings.security().start().map_err(NodeError::Tls)?;
    check_majority(&settings)?;
    node::run_secured(settings, |_| {})
}

/// Refuses the start if a recovery was interrupted, and the lost majority has returned.
pub(crate) fn check_majority(settings: &Settings) -> Result<(), NodeError> {
    match is_majority_back(settings) {
        Some(true) => Err(NodeError::Retired(Refusal::MajorityIsBack.to_string())),
        _ => Ok(()),
    }
}

/// `None` without an interrupted recovery, and after an error. The start reports that error itself.
fn is_majority_back(settings: &Settings) -> Option<bool> {
    let local = Local::find(settings).ok()?;
    local.evidence().unfinished?;
    let (_lock, known) = local.read(settings).ok()?;
    let runtime = flotilla_server::runtime::build("ask", 1).ok()?;
    let evidence = runtime.block_on(ask::complete(known, Some(&local.member.cluster)));
    Some(decide::is_majority_back(&evidence))
}
