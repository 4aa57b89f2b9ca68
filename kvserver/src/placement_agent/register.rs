//! Has placement confirm a start, before the store takes part: a new one learns who it is, an old one whether its directory
//! is still its newest state (`starts.rs` in this crate, and in placement).
//!
//! While placement is away, or an empty one has taken its address, a store starts all the same if
//! its directory is where it was at its last start; otherwise it waits. A start that was not confirmed
//! at first is confirmed when placement answers again.

use super::AgentError;
use super::identity::IdentityService;
use crate::config::Address;
use crate::store_dir::{Member, StoreDir};
use flotilla_placement::pb;
use flotilla_placement::starts::Start;
use flotilla_placement_server::client::{PlacementClient, PlacementError};
use flotilla_placement_server::hold::LEVEL_MIN;
use flotilla_placement_server::old_cluster::OldCluster;
use flotilla_placement_server::witness;
use flotilla_raftstore::{FEATURE_LEVEL, StoreId};
use flotilla_server::health::{Health, Phase};
use std::time::Duration;
use tokio::time::Instant;

const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// A store that waits for placement says so this often.
const WAITING_LOG_INTERVAL: Duration = Duration::from_secs(3);
const OUTDATED_LOG_INTERVAL: Duration = Duration::from_secs(30);
/// How long a store that could start without placement waits for it.
const FALLBACK_TIMEOUT: Duration = Duration::from_millis(2_500);

/// Why a copy waits when it needs nothing more from the other stores.
pub const COPY_WAITS: &str = "waiting for placement to confirm this start, since the data \
    directory was copied or moved; if it is surely the store's newest state: kvserver trust --dir";

/// Whether placement has confirmed a start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartStatus {
    /// It has.
    Confirmed,
    /// Placement is away: it is asked again later.
    Unconfirmed,
}

/// What is needed to have a start confirmed.
pub struct ConfirmContext<'a> {
    /// The way to placement.
    pub client: &'a PlacementClient,
    /// Where others reach the store.
    pub advertise: &'a Address,
    /// Its setting `hold_feature_level`.
    pub hold: Option<u32>,
    /// The end of its log, see `LogStore::end`.
    pub log_end: u64,
    /// Set while the store has not started yet. Then it can wait until its directory is accepted, and
    /// probes are told why it waits.
    pub starting: Option<&'a Health>,
    /// Gets the identity of the store.
    pub identity_service: &'a IdentityService,
    /// Why the other stores have found the data directory outdated, if they have.
    pub outdated: Option<String>,
}

impl ConfirmContext<'_> {
    fn report_waiting(&self, why: &str) {
        if let Some(health) = self.starting {
            health.enter(Phase::Waiting, why);
        }
    }
}

/// Tells placement that the store runs on a copy, and why it `waits`. The answer has the addresses of
/// the other stores. If there is no answer, the health page shows the reason.
pub async fn announce_waiting(
    context: &ConfirmContext<'_>,
    folder: &mut StoreDir,
    waits: &str,
) -> Result<Option<pb::RegisterResponse>, AgentError> {
    let begun = begin_start(context, folder)?;
    let request = pb::RegisterRequest {
        waiting: waits.to_owned(),
        ..register_request(folder, begun, context)
    };
    let reason = match context.client.register(request).await {
        Ok(response) => return Ok(Some(response)),
        Err(PlacementError::OlderCopy(reason)) => {
            folder.starts_mut().retire(&reason)?;
            return Err(AgentError::Retired(reason));
        }
        Err(PlacementError::Outdated(reason)) => reason,
        Err(PlacementError::Unavailable(_)) => waits.to_owned(),
        Err(error) => return Err(refused(error, folder)),
    };
    context.starting.inspect(|health| witness::report_waiting(health, &reason));
    Ok(None)
}

/// Records the start of this process, and tells it to whoever asks on the store's port.
fn begin_start(context: &ConfirmContext<'_>, folder: &mut StoreDir) -> Result<Start, AgentError> {
    let begun = folder.starts_mut().begin()?;
    context.identity_service.update(|who| {
        let identity = folder.identity();
        let member = identity.member.as_ref();
        who.cluster = member.map(|m| m.cluster.clone()).unwrap_or_default();
        who.store = member.map_or(0, |m| m.store.0);
        (who.start, who.nonce) = (Some(begun.into()), identity.nonce.clone());
        who.cluster_level = folder.starts().level();
    });
    Ok(begun)
}

/// Has the start of the store in `store_dir` confirmed; a new one learns who it is and writes it down. Waits for
/// placement as long as it takes where the store must not start without it.
pub async fn confirm_start(
    context: &ConfirmContext<'_>,
    folder: &mut StoreDir,
) -> Result<(Member, StartStatus), AgentError> {
    let begun = begin_start(context, folder)?;
    let fallback = folder
        .identity()
        .member
        .filter(|_| context.outdated.is_none())
        .filter(|_| folder.starts().is_in_place().is_ok_and(|is| is));
    let mut backoff = Backoff::default();
    let mut logged: Option<Instant> = None;
    loop {
        let request = register_request(folder, begun, context);
        let answer = context.client.register(request);
        let answer = match &fallback {
            None => answer.await,
            Some(_) => tokio::time::timeout(FALLBACK_TIMEOUT, answer).await.unwrap_or_else(|_| {
                Err(PlacementError::Unavailable(format!(
                    "no answer within {} s",
                    FALLBACK_TIMEOUT.as_secs()
                )))
            }),
        };
        let reason = match answer {
            Ok(response) => {
                let member = accept(folder, response)?;
                context.identity_service.update(|who| {
                    (who.cluster, who.store) = (member.cluster.clone(), member.store.0);
                    who.start = folder.starts().last_confirmed().or(Some(begun)).map(Into::into);
                    who.cluster_level = folder.starts().level();
                });
                return Ok((member, StartStatus::Confirmed));
            }
            Err(PlacementError::OlderCopy(reason)) => {
                folder.starts_mut().retire(&reason)?;
                return Err(AgentError::Retired(reason));
            }
            // A directory that is no longer the newest one waits, wherever it lies.
            Err(PlacementError::Outdated(reason)) if context.starting.is_some() => {
                context.report_waiting(&reason);
                if logged.is_none_or(|at| at.elapsed() >= OUTDATED_LOG_INTERVAL) {
                    tracing::error!(reason, "this store does not take part yet");
                    logged = Some(Instant::now());
                }
                tokio::time::sleep(backoff.next()).await;
                continue;
            }
            Err(PlacementError::Outdated(reason)) => return Err(AgentError::Outdated(reason)),
            Err(PlacementError::Unavailable(reason)) => reason,
            Err(error) => return Err(refused(error, folder)),
        };
        if let Some(member) = fallback {
            if context.starting.is_some() {
                tracing::warn!(
                    reason,
                    "placement does not confirm this start: going on with what is known"
                );
            }
            return Ok((member, StartStatus::Unconfirmed));
        }
        if logged.is_none_or(|at| at.elapsed() >= WAITING_LOG_INTERVAL) {
            let new = folder.identity().member.is_none();
            if new {
                tracing::warn!(reason, new, "waiting for placement to confirm this start");
                // The reason names each address, with its error.
                context.report_waiting(&format!("waiting for placement at {reason}"));
            } else {
                tracing::warn!(reason, new, "{COPY_WAITS}");
                context.report_waiting(COPY_WAITS);
            }
            logged = Some(Instant::now());
        }
        tokio::time::sleep(backoff.next()).await;
    }
}

fn accept(folder: &mut StoreDir, response: pb::RegisterResponse) -> Result<Member, AgentError> {
    let member = Member { cluster: response.cluster, store: StoreId(response.store) };
    // It did not answer yet when this store asked before its start.
    if response.level < LEVEL_MIN {
        return Err(OldCluster { server: "placement".to_owned() }.into());
    }
    // Before the first thing that an older program would not know.
    folder.prepare(response.level)?;
    match &folder.identity().member {
        Some(known) if *known == member => {}
        None if member.is_sound() => folder.set_member(member.clone())?,
        _ => {
            let Member { cluster, store } = member;
            return Err(AgentError::InvalidResponse(format!("cluster '{cluster}', store {store}")));
        }
    }
    let starts = folder.starts_mut();
    starts.set_level(response.level)?;
    if let Some(start) = response.start {
        let outdated = Some(response.outdated).filter(|why| !why.is_empty());
        if let Some(reason) = &outdated {
            tracing::error!(
                reason,
                "this data directory is not the newest state of its store: its replicas take no \
                 part until they are rebuilt"
            );
        }
        starts.set_confirmed(start.into(), outdated)?;
    }
    Ok(member)
}

fn register_request(
    folder: &StoreDir,
    start: Start,
    context: &ConfirmContext<'_>,
) -> pb::RegisterRequest {
    let identity = folder.identity();
    let member = identity.member.as_ref();
    let starts = folder.starts();
    pb::RegisterRequest {
        cluster: member.map(|m| m.cluster.clone()).unwrap_or_default(),
        store: member.map_or(0, |m| m.store.0),
        address: context.advertise.to_string(),
        nonce: identity.nonce.clone(),
        level: FEATURE_LEVEL,
        hold: context.hold,
        cluster_level: starts.level(),
        start: Some(start.into()),
        before: starts.last_confirmed().map(Into::into),
        log_end: context.log_end,
        vouched: starts.is_vouched_for(),
        outdated: context.outdated.clone().unwrap_or_default(),
        waiting: String::new(),
    }
}

/// A refusal with who the store thinks it is.
pub fn refused(error: PlacementError, folder: &StoreDir) -> AgentError {
    let identity = match &folder.identity().member {
        Some(member) => format!("store {} of cluster {}", member.store, member.cluster),
        None => "a new store".to_owned(),
    };
    AgentError::Placement { error, identity }
}

/// Exponential backoff from 100 ms to a limit, with jitter, so that stores do not all ask at once.
#[derive(Default)]
pub struct Backoff {
    failures: u32,
}

impl Backoff {
    /// Whether the last attempt failed.
    pub fn failed(&self) -> bool {
        self.failures > 0
    }

    /// Counts a failure and says how long to wait.
    pub fn next(&mut self) -> Duration {
        let wait = Duration::from_millis(100 << self.failures.min(6)).min(BACKOFF_MAX);
        self.failures += 1;
        wait.mul_f64(rand::random_range(0.5..1.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_grow_to_a_limit() {
        let mut backoff = Backoff::default();
        assert!(!backoff.failed());
        let waits: Vec<_> = (0..20).map(|_| backoff.next()).collect();
        assert!(waits[0] <= Duration::from_millis(100) && backoff.failed());
        assert!(waits.iter().all(|wait| *wait <= BACKOFF_MAX));
        assert!(waits[19] >= BACKOFF_MAX / 2);
    }
}
