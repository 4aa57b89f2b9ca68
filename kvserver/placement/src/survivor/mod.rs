//! Placement's side of `kvserver recover-cluster`.
//!
//! 1. Each surviving member yields a [`MemberReport`], from its port or from its data directory.
//! 2. The command compares the reports, and calls [`force()`] on the member with the newest log.

mod force;

pub use force::force;
pub(crate) use force::service;

use crate::client::reason;
use crate::data_dir::{LockedDir, MemberDir};
use crate::members::{GROUP, member_of};
use axum::http::Request;
use flotilla_client::Channel;
use flotilla_placement::pb::Greeting;
use flotilla_placement::state_machine::MapStateMachine;
use flotilla_raftstore::host::survivors::has_quorum;
use flotilla_raftstore::log::{self, LogOptions};
use flotilla_raftstore::{GroupLog, ReplicaRole};
use serde::Deserialize;
use std::error::Error;
use std::path::Path;
use tonic::Status;
use tonic::codegen::Service;

/// Programs of this feature level have the service `Survivor`.
const FORCE_LEVEL: u32 = 6;
const PAGE_BYTES_MAX: usize = 256 << 20;

/// What a surviving member holds.
#[derive(Clone, Debug, Default)]
pub struct MemberReport {
    /// Its number; 0 if it knows that it was removed.
    pub member: u64,
    /// Members of different lineages share no log.
    pub lineage: u64,
    /// The term and the index of its last log entry. Both are 0 while it has no state.
    pub log_end: (u64, u64),
    /// Its commit index.
    pub commit: u64,
    /// Whether it calls itself the leader.
    pub leads: bool,
    /// Whether its program has the service `Survivor`.
    pub can_be_forced: bool,
    /// The addresses in its settings.
    pub seeds: Vec<String>,
    /// The members of its Raft group.
    pub members: Vec<KnownMember>,
    /// The stores in its map.
    pub stores: Vec<KnownStore>,
}

/// A placement member, as a survivor knows it.
#[derive(Clone, Debug, Deserialize)]
pub struct KnownMember {
    pub member: u64,
    /// Empty if it is unknown.
    pub address: String,
    pub role: ReplicaRole,
    pub state: State,
}

/// A store, as a survivor knows it.
#[derive(Clone, Debug, Deserialize)]
pub struct KnownStore {
    pub store: u64,
    pub address: String,
    pub state: State,
}

/// What a survivor says of another server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub enum State {
    /// It has received a message from that server in the last seconds.
    #[serde(rename = "up", alias = "syncing")]
    Heard,
    /// Placement rejects that store permanently.
    #[serde(rename = "lost")]
    GivenUp,
    #[serde(other)]
    Unknown,
}

/// The parts of `/status` that a recovery reads.
#[derive(Deserialize)]
struct Page {
    members: Vec<KnownMember>,
    stores: Vec<KnownStore>,
    raft: Vec<Replica>,
}

#[derive(Default, Deserialize)]
struct Replica {
    last_term: u64,
    last_index: u64,
    commit: u64,
}

impl MemberReport {
    /// Asks the running member that has sent `greeting`. The caller limits the time.
    pub async fn ask(mut channel: Channel, greeting: Greeting) -> Result<Self, Box<dyn Error>> {
        let request = Request::get("/status").body(tonic::body::Body::empty())?;
        let response = channel.call(request).await;
        let response = response.map_err(|error| reason(&Status::from_error(error.into())))?;
        if !response.status().is_success() {
            return Err(format!("/status: {}", response.status()).into());
        }
        let body = axum::body::Body::new(response.into_body());
        let body = axum::body::to_bytes(body, PAGE_BYTES_MAX).await?;
        let Page { members, stores, mut raft } = serde_json::from_slice(&body)?;
        // A busy shard leaves its replica out. That must not pass for an empty log.
        if raft.is_empty() && !members.is_empty() {
            return Err("it does not describe its log".into());
        }
        let Replica { last_term, last_index, commit } = raft.pop().unwrap_or_default();
        Ok(MemberReport {
            member: greeting.member,
            lineage: greeting.lineage,
            log_end: (last_term, last_index),
            commit,
            leads: greeting.member_max > 0,
            can_be_forced: greeting.level >= FORCE_LEVEL,
            seeds: greeting.seeds,
            members,
            stores,
        })
    }

    /// Reads the data directory of a stopped member. `None`: it has never joined.
    pub fn read(dir: &Path) -> Result<Option<Self>, Box<dyn Error>> {
        let Some(locked) = dir.exists().then(|| LockedDir::lock(dir)).transpose()? else {
            return Ok(None);
        };
        let Some(&identity) = locked.found() else { return Ok(None) };
        let data_dir = MemberDir::open(locked, identity)?;
        let mut report =
            MemberReport { lineage: data_dir.lineage(), can_be_forced: true, ..Self::default() };
        if identity.removed {
            return Ok(Some(report));
        }
        report.member = identity.member;
        let (log, _) = log::open(&data_dir.log_dir(), None, LogOptions::default())?;
        let Some(group) = log.load()?.pop().filter(|group| !group.record.removed) else {
            return Ok(Some(report));
        };
        (report.log_end, report.commit) = (log_end(&group), group.hard_state.commit);
        MapStateMachine::open(data_dir.path(), GROUP)?.read(|map| {
            report.members.extend(group.record.desc.replicas.iter().map(|replica| {
                let member = member_of(replica.store);
                let address = map.members.get(&member).cloned().unwrap_or_default();
                KnownMember { member, address, role: replica.role, state: State::Unknown }
            }));
            report.stores.extend(map.stores.iter().map(|(store, record)| KnownStore {
                store: store.0,
                address: record.address.clone(),
                state: if record.lost { State::GivenUp } else { State::Unknown },
            }));
        });
        Ok(Some(report))
    }

    /// Whether the `survivors` are a majority, in both halves of a joint configuration.
    #[must_use]
    pub fn has_quorum(&self, survivors: &[u64]) -> bool {
        has_quorum(&self.members, |it| it.role, |it| survivors.contains(&it.member))
    }
}

/// The term and the index of the last entry of a stored log.
#[must_use]
pub fn log_end(group: &GroupLog) -> (u64, u64) {
    (group.terms.last().map_or(group.truncated.term, |(_, term)| *term), group.last_index)
}
