//! The second step of a start: the other members check that the data directory is not an old copy.
//!
//! An outdated member has forgotten votes, so it must never vote under its number again. It joins as
//! a new member, which replaces the old one at the same address.

use super::NodeError;
use crate::client::channel;
use crate::config::Settings;
use crate::data_dir::MemberDir;
use crate::members::member_of;
use crate::members::peers::newcomer_greeting;
use crate::service::MemberState;
use crate::witness::{remedy, report_waiting};
use flotilla_placement::pb::members_client::MembersClient;
use flotilla_placement::state_machine;
use flotilla_raftstore::log::{self, LogOptions};
use flotilla_raftstore::witness::{RETRY_INTERVAL, RolledBack, Witness};
use flotilla_server::context::NodeContext;
use flotilla_server::health::Health;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns when the member in `data_dir` may vote.
pub(super) async fn admit(
    node: &NodeContext,
    settings: &Settings,
    data_dir: &MemberDir,
    witness: &Witness,
    health: &Health,
) -> Result<(), NodeError> {
    let mut log_end = open(settings, data_dir, witness).await?;
    let seeds = newcomer_greeting(settings).seeds;
    let outdated = match data_dir.outdated_dir().exists() {
        true => Some("its replacement was interrupted".to_owned()),
        false => wait_for_verdict(settings, &seeds, witness, health).await?,
    };
    if let Some(reason) = outdated {
        let waits = format!(
            "the data directory of this placement member is not its newest state: {reason}; it waits for a \
             majority of the other members, to join as a new member: {}",
            remedy(program(settings))
        );
        report_waiting(health, &waits);
        let member = join_again(node, settings, data_dir, &seeds, witness).await;
        let old_files = data_dir.outdated_dir();
        data_dir.replace_member(member, state_machine::FILE)?;
        tracing::warn!(member, old_files = %old_files.display(), "joined as a new placement member");
        log_end = open(settings, data_dir, witness).await?;
    }
    witness.begin(log_end, 0).await?;
    // A witness may have become reachable since the verdict.
    if witness.is_copy() { Err(RolledBack.into()) } else { Ok(()) }
}

/// Opens the witness, and returns the end of the log.
async fn open(
    settings: &Settings,
    data_dir: &MemberDir,
    witness: &Witness,
) -> Result<u64, NodeError> {
    let log_end = log::open(&data_dir.log_dir(), None, LogOptions::default())?.0.end();
    let identity = data_dir.identity();
    let cluster = format!("{}/{}", identity.cluster, data_dir.lineage());
    witness.open(&cluster, identity.member, settings.advertise_addr.as_str(), log_end).await?;
    Ok(log_end)
}

/// Returns the reason if the directory is outdated.
async fn wait_for_verdict(
    settings: &Settings,
    seeds: &[String],
    witness: &Witness,
    health: &Health,
) -> Result<Option<String>, NodeError> {
    let on_wait = |waits| {
        report_waiting(health, &format!("{waits}: {}", remedy(program(settings))));
        Ok(())
    };
    let outdated = witness.await_verdict(seeds, "placement member", on_wait).await?;
    Ok(outdated.map(|outdated| outdated.reason))
}

/// Returns a new member number. Only a leader gives one, so the others have a majority.
async fn join_again(
    node: &NodeContext,
    settings: &Settings,
    data_dir: &MemberDir,
    seeds: &[String],
    witness: &Witness,
) -> u64 {
    let own = newcomer_greeting(settings);
    loop {
        let known = witness.addresses();
        let others = known.values().chain(seeds).filter(|address| **address != own.address);
        for channel in others.filter_map(|address| channel(address, node.credentials()).ok()) {
            let mut client = MembersClient::new(channel);
            let greeting = timeout(JOIN_TIMEOUT, client.greet(own.clone())).await;
            if matches!(greeting, Ok(Ok(other)) if other.get_ref().lineage == data_dir.lineage())
                && let Ok(Ok(joined)) = timeout(JOIN_TIMEOUT, client.join(own.clone())).await
            {
                return joined.get_ref().member;
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Tells the witness whom a copy of this directory must ask.
pub(super) fn note_members(shared: &MemberState) {
    let Some(view) = shared.replicated.view() else { return };
    let replicas = &view.record.desc.replicas;
    let voters = replicas.iter().filter(|replica| replica.role.votes());
    shared.witness.set_groups([voters.map(|voter| member_of(voter.store)).collect()].into());
    let members = replicas.iter().map(|replica| member_of(replica.store));
    shared.witness.set_addresses(members.map(|member| {
        (member, shared.peers.heard.address(member).unwrap_or_else(|| shared.address_of(member)))
    }));
}

/// Exchanges progress with the other members while this one runs.
pub(super) async fn exchange_progress(shared: &MemberState) -> RolledBack {
    let observe = || {
        note_members(shared);
        // A member that has not learned its Raft group would count as a sole member if it is copied.
        let level = shared.replicated.view().map_or(0, |_| shared.level());
        (shared.replicated.store().log_end(), level)
    };
    shared.witness.run(observe).await
}

/// The program whose command `trust` covers this member.
fn program(settings: &Settings) -> &'static str {
    if settings.in_stores { "kvserver" } else { "placement" }
}
