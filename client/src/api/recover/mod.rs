//! Recovery from lost quorums: after stores are lost for good, finds the groups that cannot elect a
//! leader any more and has their most up-to-date replica continue. `kvserver recover-cluster` runs
//! these steps.
//!
//! 1. Every remaining store describes all of its replicas. A store that does not answer may hold
//!    the longest log of a group, so that there is no plan without it unless it is declared lost,
//!    too.
//! 2. In each group without a leader and without a quorum of voters, the replica with the most
//!    up-to-date log by (term, index) survives (Raft paper, 5.4.1: its log contains every other
//!    one). A replica that is quarantined, or whose state machine has failed, cannot survive and is
//!    listed: its log may be longer.
//!
//!    The voters are those of the newest membership that any remaining replica has applied. A
//!    change that is only in a log does not count yet: replicas campaign, vote and count votes by
//!    the membership that they have applied.
//! 3. Placement rejects the lost stores from then on. Only then are the groups recovered.
//!    Without a group to recover no store needs to be rejected.
//! 4. A survivor may have missed splits and merges, so its region is *fenced*: it applies the rest of
//!    its log and serves nothing. That may make new groups without a quorum, so the steps are repeated
//!    (`execute.rs`).
//! 5. Each key goes to the latest region that has it (`claims.rs`), and the fenced regions *resume*
//!    with what is theirs. Below feature level 2 ranges are fixed, and nothing is fenced.

mod claims;
mod execute;
mod overlaps;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use flotilla_base::survivors::{is_majority, newest};
use tokio::time::Instant;

pub use crate::KeyRange;
pub use claims::Resumption;
use claims::{Claims, Health};
pub use execute::{Progress, Report};

use super::admin::{Admin, IDS_AHEAD_MAX, StoreReplicas, max_replica_id};
use super::placement::Effect;
use crate::observer::observed;
use crate::pb::stores_client::StoresClient;
use crate::simulation::planted;
use crate::{Error, Refusal, Result, pb};

/// The recovery of one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupRecovery {
    /// The group.
    pub group: u64,
    /// Its region.
    pub region: u64,
    /// Number of its voters, including those on lost stores.
    pub voters: usize,
    /// How many of them remain.
    pub left: usize,
    /// The replica that continues; `None` when no replica can, and the data is lost.
    pub survivor: Option<Survivor>,
    /// Voters on remaining stores that do not take part any more: they are damaged, or were
    /// destroyed for a rebuild.
    pub gone: Vec<u64>,
    /// Remaining replicas that cannot continue. Writes that only they hold are lost, too.
    pub unable: Vec<UnusableReplica>,
}

impl GroupRecovery {
    /// Why the group is not recovered: no replica can continue it, or others are damaged and may have
    /// a longer log.
    pub fn refusal(&self, without_damaged: bool) -> Option<String> {
        let unable = self.unable.first().map(|UnusableReplica { replica, store, why }| {
            format!("replica {replica} at store {store} cannot go on ({why})")
        });
        let reason = match (&self.survivor, unable) {
            (None, None) => "no replica is left: its data is gone".to_owned(),
            (None, Some(unable)) => format!("{unable}, and no sound one is left: mend it"),
            (Some(_), Some(unable)) if !without_damaged => format!(
                "{unable} and may hold writes that the others lack; mend it, or go on without it with --without-damaged"
            ),
            (Some(_), _) => return None,
        };
        Some(format!("group {}: {reason}", self.group))
    }
}

/// A replica that cannot continue its group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnusableReplica {
    /// The replica.
    pub replica: u64,
    /// Its store.
    pub store: u64,
    /// What is wrong with it.
    pub why: String,
}

/// The replica that continues its group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Survivor {
    /// The replica.
    pub replica: u64,
    /// Its store.
    pub store: u64,
    /// Term of its log's last entry.
    pub last_term: u64,
    /// Index of its log's last entry. Entries that were acknowledged after it are lost, and their
    /// number is unknown.
    pub last_index: u64,
    /// Its commit index.
    pub commit: u64,
}

/// The plan for all groups that lost their quorum.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Ordered by group. Groups that still have a quorum are not in it.
    pub fates: Vec<GroupRecovery>,
    /// The largest known replica id of each group.
    max_replica_ids: BTreeMap<u64, u64>,
    /// The same, without their groups.
    replica_ids: BTreeSet<u64>,
    /// All lost stores, including those that were declared lost before.
    lost: Vec<u64>,
    claims: Claims,
}

impl Admin<'_> {
    /// The plan for all groups, from placement's regions and the stores that are not `lost`.
    async fn survey(&self, lost: &[u64]) -> Result<Plan> {
        let routes = self.client.routes().await?;
        // Stores that were declared lost before never come back, either.
        let before = routes.stores.iter().filter(|s| s.state == "lost").map(|s| s.store);
        let mut all_lost: Vec<u64> = lost.iter().copied().chain(before).collect();
        all_lost.sort_unstable();
        all_lost.dedup();
        let remaining = routes.stores.iter().filter(|s| !all_lost.contains(&s.store)).cloned();
        let deadline = Instant::now() + self.client.timeout();
        let described = self.describe_on(remaining.collect(), 0, deadline).await?;
        let silent = |one: &&StoreReplicas| one.replicas.is_err();
        if let Some(StoreReplicas { store, replicas: Err(why) }) = described.iter().find(silent) {
            let message = format!(
                "store {store} does not answer ({why}), and may hold what others lack: start it, or \
                 name it as lost, too"
            );
            return Err(Error::NotApplied { kind: Refusal::Refused, message });
        }
        let stores: Vec<u64> = described.iter().map(|one| one.store).collect();
        let described = described.into_iter().flat_map(|one| {
            let store = one.store;
            one.replicas.unwrap_or_default().into_iter().map(move |replica| (store, replica))
        });
        Ok(plan(&all_lost, &stores, routes.regions.iter(), described.collect()))
    }

    /// Declares the stores lost: placement rejects them from now on.
    ///
    /// # Errors
    /// [`Error::NotApplied`] with [`Refusal::Refused`] when one of them is not down (`force`
    /// overrules that), or none of the client's addresses is placement's.
    pub async fn give_up_stores(&self, stores: &[u64], force: bool) -> Result<()> {
        observed!(self.client, "admin_give_up_stores", {
            let ask = |to, request| async { StoresClient::new(to).give_up(request).await };
            let request = pb::GiveUpRequest { stores: stores.to_vec(), force };
            let message = match self.client.ask_placement(Effect::Idempotent, request, ask).await {
                Ok(pb::AdminResponse { error: None }) => return Ok(()),
                Ok(pb::AdminResponse { error: Some(error) }) => error.message,
                Err(why) => {
                    format!("no placement member took the order, name one: {}", why.message())
                }
            };
            Err(Error::NotApplied { kind: Refusal::Refused, message })
        })
    }
}

impl Plan {
    /// The plan for the `replicas` of all stores that have `answered`, without placement. Only quorums
    /// count, because a replica can name a leader that has just died.
    pub fn of_replicas(
        lost: &[u64],
        answered: &[u64],
        mut replicas: Vec<(u64, pb::ReplicaState)>,
    ) -> Plan {
        for (_, replica) in &mut replicas {
            (replica.leader, replica.role) = (0, String::new());
        }
        // Any group that has run may have moved to the lost stores.
        let has_run = replicas.iter().filter(|(_, it)| it.last_index > 0 && !lost.is_empty());
        let changed = has_run.map(|(_, replica)| replica.group).collect();
        plan_groups(lost, answered, &[], &changed, replicas)
    }

    /// The keys that each region would serve after the recovery. A split or a merge that no remaining
    /// replica has applied yet may still change that. `without_damaged`: an older region gets the keys
    /// of one that has only damaged replicas left.
    pub fn resumptions(&self, without_damaged: bool) -> Vec<Resumption> {
        self.claims.resumptions(without_damaged)
    }

    /// The keys that no remaining replica has. Below feature level 2 only `fates` tells of them.
    pub fn lost_keys(&self) -> Vec<KeyRange> {
        self.claims.unclaimed()
    }

    /// The id that new replicas of `group` must exceed: above all ids of the cluster that are near.
    fn replica_max(&self, group: u64) -> u64 {
        let own = self.max_replica_ids.get(&group).copied().unwrap_or_default();
        max_replica_id(
            own,
            self.replica_ids.range(..=own.saturating_add(IDS_AHEAD_MAX)).next_back().copied(),
        )
    }
}

/// Computes the plan from the replicas of all stores that `answered`.
fn plan<'a>(
    lost: &[u64],
    answered: &[u64],
    known: impl Iterator<Item = &'a pb::Region>,
    described: Vec<(u64, pb::ReplicaState)>,
) -> Plan {
    let routes: Vec<&pb::Region> = known.collect();
    let changed = routes.iter().filter(|region| region.epoch.unwrap_or_default().members > 1);
    plan_groups(lost, answered, &routes, &changed.map(|region| region.group).collect(), described)
}

/// `changed`: the groups whose members may have changed since they were created.
fn plan_groups(
    lost: &[u64],
    answered: &[u64],
    routes: &[&pb::Region],
    changed: &BTreeSet<u64>,
    described: Vec<(u64, pb::ReplicaState)>,
) -> Plan {
    let mut max_replica_ids: BTreeMap<u64, u64> = BTreeMap::new();
    for (_, replica) in &described {
        let known = max_replica_ids.entry(replica.group).or_default();
        *known = replica.replica_max.max(*known);
    }
    let mut groups: BTreeMap<u64, Vec<(u64, pb::ReplicaState)>> = BTreeMap::new();
    for (store, replica) in described {
        groups.entry(replica.group).or_default().push((store, replica));
    }
    let known: BTreeMap<u64, &pb::Region> =
        routes.iter().copied().map(|region| (region.group, region)).collect();
    let mut fates: Vec<GroupRecovery> = groups
        .iter()
        .filter_map(|(group, left)| {
            plan_group(*group, changed.contains(group), left, lost, answered)
        })
        .collect();
    let health = |group| match fates.binary_search_by_key(&group, |recovery| recovery.group) {
        Ok(at) if fates[at].survivor.is_some() => Health::Recoverable,
        Ok(_) => Health::Damaged,
        Err(_) => Health::Serving,
    };
    let claims = Claims::new(&groups, routes, health);
    // Groups without any remaining replica.
    for region in known.values().filter(|region| !groups.contains_key(&region.group)) {
        max_replica_ids.entry(region.group).or_default();
        // Only the first regions are created empty on the stores that lack them.
        let reshaped = region.epoch.unwrap_or_default().version > 1;
        let is_gone =
            |r: &pb::Replica| lost.contains(&r.store) || (reshaped && answered.contains(&r.store));
        if !region.replicas.is_empty() && region.replicas.iter().all(is_gone) {
            fates.push(GroupRecovery {
                group: region.group,
                region: region.region,
                voters: region.replicas.iter().filter(|r| r.role != "learner").count(),
                left: 0,
                gone: Vec::new(),
                survivor: None,
                unable: Vec::new(),
            });
        }
    }
    fates.retain(|recovery| recovery.survivor.is_some() || !claims.is_replaced(recovery.group));
    fates.sort_by_key(|recovery| recovery.group);
    let replica_ids = max_replica_ids.values().copied().collect();
    Plan { fates, max_replica_ids, replica_ids, lost: lost.to_vec(), claims }
}

/// `changed`: its members have changed since it was created, which those `left` may have missed.
fn plan_group(
    group: u64,
    changed: bool,
    left: &[(u64, pb::ReplicaState)],
    lost: &[u64],
    answered: &[u64],
) -> Option<GroupRecovery> {
    let led = |(_, replica): &(u64, pb::ReplicaState)| {
        let follows = replica.leader != 0 && !lost.contains(&replica.leader_store);
        replica.role == "leader" || follows
    };
    if left.iter().any(led) || claims::has_ended(left) {
        return None;
    }
    // A replica that was invited and never received its first snapshot has no data.
    let has_state = |replica: &pb::ReplicaState| {
        (replica.members_version == 0 && !replica.split_off) || replica.last_index > 0
    };
    let usable = left.iter().filter(|(_, replica)| replica.damage.is_empty() && has_state(replica));
    let end = |replica: &pb::ReplicaState| {
        planted!("recover_region_by_length", return (0, replica.last_index));
        (replica.last_term, replica.last_index)
    };
    // With equal logs a voter is preferred.
    let votes = |replica: &pb::ReplicaState| {
        replica.members.iter().any(|m| m.replica == replica.replica && m.role == "voter")
    };
    let best = newest(usable, |(store, replica)| (end(replica), (votes(replica), Reverse(*store))));
    let (_, latest) = left.iter().max_by_key(|(_, replica)| replica.members_version)?;
    // A split is not made up for on a store that has missed it, if the parent has no quorum either.
    let orphaned = latest.split_off && latest.members.iter().any(|m| lost.contains(&m.store));
    // A store without a replica of the group, with another or a damaged one, does not vote for this
    // member.
    let is_gone = |member: &&pb::Member| {
        let sound = |(store, replica): &(u64, pb::ReplicaState)| {
            (*store, replica.replica) == (member.store, member.replica) && replica.damage.is_empty()
        };
        let there = left.iter().any(|(store, _)| *store == member.store);
        // The initial members may not have been created yet; later ones existed once.
        let came = there || changed || orphaned || latest.members_version > 0;
        answered.contains(&member.store) && came && !left.iter().any(sound)
    };
    let votes = |member: &&pb::Member| !["learner", "joining"].contains(&member.role.as_str());
    // The survivor counts with the members that it knows.
    let known = left.iter().flat_map(|(_, replica)| &replica.members);
    let known = known.filter(votes).filter(|member| !lost.contains(&member.store));
    let mut gone: Vec<u64> = known.filter(is_gone).map(|member| member.replica).collect();
    gone.sort_unstable();
    gone.dedup();
    let in_half = |roles: &[&str]| {
        let voters = latest.members.iter().filter(|m| roles.contains(&m.role.as_str()));
        let (out, left): (Vec<_>, Vec<_>) =
            voters.partition(|m| lost.contains(&m.store) || gone.contains(&m.replica));
        (left.len() + out.len(), left.len())
    };
    let halves = [in_half(&["voter", "incoming"]), in_half(&["voter", "outgoing", "demoting"])];
    if best.is_some() && halves.iter().all(|(voters, left)| is_majority(*left, *voters)) {
        return None;
    }
    let unable = left.iter().filter(|(_, replica)| !replica.damage.is_empty());
    let unable = unable.map(|(store, replica)| UnusableReplica {
        replica: replica.replica,
        store: *store,
        why: replica.damage.clone(),
    });
    let unable = unable.collect();
    let (voters, left) = halves[0];
    let survivor = best.map(|(store, replica)| Survivor {
        replica: replica.replica,
        store: *store,
        last_term: replica.last_term,
        last_index: replica.last_index,
        commit: replica.commit,
    });
    let region = latest.region;
    Some(GroupRecovery { group, region, voters, left, gone, survivor, unable })
}

#[cfg(test)]
mod plan_test;
