//! Recovery from lost quorums: after stores are lost for good, finds the groups that cannot elect a
//! leader any more and has their most up-to-date replica continue.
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
//! 3. Placement rejects the lost stores from then on. Only then are the groups recovered, one by
//!    one. Without a group to recover no store needs to be rejected.

use std::collections::BTreeMap;

use super::admin::{Admin, AdminTarget, OnLostReply, StoreReplicas, max_replica_id};
use super::placement::Effect;
use crate::pb::stores_client::StoresClient;
use crate::{Error, Refusal, Result, pb};

#[allow(deprecated)]
pub use crate::compat::{Fate, Unable};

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
    /// All lost stores, including those that were declared lost before.
    lost: Vec<u64>,
    /// Stores to be declared lost that are not down as far as placement knows; it would refuse
    /// them.
    pub not_down: Vec<u64>,
}

impl Admin<'_> {
    /// Plans the recovery of `group`, or of every group, when the stores `lost` never come back.
    /// Changes nothing.
    ///
    /// # Errors
    /// [`Error::NotApplied`] with [`Refusal::Refused`] when a store that is not lost does not
    /// answer, or nobody knows of a lost one; [`Error::Unavailable`] when nobody tells which stores
    /// there are.
    pub async fn plan_recovery(&self, lost: &[u64], group: Option<u64>) -> Result<Plan> {
        let routes = self.routes().await?;
        let described = self.describe(group.unwrap_or(0)).await?;
        // Stores that were declared lost before never come back, either.
        let before = routes.stores.iter().filter(|s| s.state == "lost").map(|s| s.store);
        let mut all_lost: Vec<u64> = lost.iter().copied().chain(before).collect();
        all_lost.sort_unstable();
        all_lost.dedup();
        let given_up = |store: u64| all_lost.contains(&store);
        let silent = |one: &&StoreReplicas| !given_up(one.store) && one.replicas.is_err();
        if let Some(StoreReplicas { store, replicas: Err(why) }) = described.iter().find(silent) {
            let message = format!(
                "store {store} does not answer ({why}), and may hold what others lack: start it, or \
                 name it as lost, too"
            );
            return Err(Error::NotApplied { kind: Refusal::Refused, message });
        }
        check_known(lost, &routes, &described)?;
        let answered = described.into_iter().filter(|one| !given_up(one.store));
        let answered: Vec<StoreReplicas> = answered.collect();
        let stores: Vec<u64> = answered.iter().map(|one| one.store).collect();
        let described = answered.into_iter().flat_map(|one| {
            let store = one.store;
            one.replicas.unwrap_or_default().into_iter().map(move |replica| (store, replica))
        });
        let known = routes.regions.iter().filter(|r| group.is_none_or(|group| r.group == group));
        let mut plan = plan(&all_lost, &stores, known, described.collect());
        let state =
            |store: &u64| routes.stores.iter().find(|s| s.store == *store).map(|s| &*s.state);
        let not_down = |store: &u64| state(store).is_some_and(|s| !["down", "lost"].contains(&s));
        plan.not_down = lost.iter().copied().filter(not_down).collect();
        Ok(plan)
    }

    /// Declares the stores lost: placement rejects them from now on.
    ///
    /// # Errors
    /// [`Error::NotApplied`] with [`Refusal::Refused`] when one of them is not down (`force`
    /// overrules that), or none of the client's addresses is placement's.
    pub async fn give_up_stores(&self, stores: &[u64], force: bool) -> Result<()> {
        let ask = |to, request| async { StoresClient::new(to).give_up(request).await };
        let request = pb::GiveUpRequest { stores: stores.to_vec(), force };
        let message = match self.client.ask_placement(Effect::Idempotent, request, ask).await {
            Ok(pb::AdminResponse { error: None }) => return Ok(()),
            Ok(pb::AdminResponse { error: Some(error) }) => error.message,
            Err(why) => format!("no placement member took the order, name one: {}", why.message()),
        };
        Err(Error::NotApplied { kind: Refusal::Refused, message })
    }

    /// Has the survivor of `recovery` continue the group. Repeating the same operation id has no
    /// further effect.
    ///
    /// # Errors
    /// As [`Admin::change_members`].
    pub async fn recover(
        &self,
        plan: &Plan,
        recovery: &GroupRecovery,
        operation: &str,
    ) -> Result<()> {
        let Some(survivor) = &recovery.survivor else {
            let message = format!("group {}: no replica is left", recovery.group);
            return Err(Error::NotApplied { kind: Refusal::Refused, message });
        };
        let request = pb::RecoverRequest {
            group: recovery.group,
            operation: operation.to_owned(),
            lost_stores: plan.lost.clone(),
            replica_max: plan.replica_max(recovery.group),
            gone_replicas: recovery.gone.clone(),
        };
        self.send_request(
            recovery.group,
            AdminTarget::Store(survivor.store),
            OnLostReply::Retry,
            async |mut admin| {
                let request = self.request(request.clone());
                admin.recover(request).await.map(|answer| answer.into_inner().error)
            },
        )
        .await
    }
}

impl Plan {
    /// Whether placement or a remaining store knows the group.
    pub fn knows(&self, group: u64) -> bool {
        self.max_replica_ids.contains_key(&group)
    }

    /// The id that new replicas of `group` must exceed: above all ids of the cluster that are near.
    fn replica_max(&self, group: u64) -> u64 {
        let own = self.max_replica_ids.get(&group).copied().unwrap_or_default();
        max_replica_id(own, self.max_replica_ids.values().copied())
    }
}

/// Checks that each lost store is known. If placement has lost its state, a store may only be known
/// as a member of groups.
fn check_known(
    lost: &[u64],
    routes: &pb::RoutesResponse,
    described: &[StoreReplicas],
) -> Result<()> {
    let replicas = || described.iter().filter_map(|one| one.replicas.as_ref().ok()).flatten();
    let known = |store: u64| {
        routes.stores.iter().any(|known| known.store == store)
            || routes.regions.iter().any(|region| region.replicas.iter().any(|r| r.store == store))
            || replicas().any(|replica| replica.members.iter().any(|m| m.store == store))
    };
    match lost.iter().find(|store| !known(**store)) {
        Some(store) => {
            let message = format!("there is no store {store}: `kv stores` lists the stores");
            Err(Error::NotApplied { kind: Refusal::Refused, message })
        }
        None => Ok(()),
    }
}

/// Computes the plan of [`Admin::plan_recovery`] from the replicas of all stores that `answered`.
fn plan<'a>(
    lost: &[u64],
    answered: &[u64],
    known: impl Iterator<Item = &'a pb::Region>,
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
    let known: BTreeMap<u64, &pb::Region> = known.map(|region| (region.group, region)).collect();
    let changed = |group| known.get(group).is_some_and(|r| r.epoch.unwrap_or_default().members > 1);
    let mut fates: Vec<GroupRecovery> = groups
        .iter()
        .filter_map(|(group, left)| plan_group(*group, changed(group), left, lost, answered))
        .collect();
    // Groups without any remaining replica.
    for region in known.values().filter(|region| !groups.contains_key(&region.group)) {
        max_replica_ids.entry(region.group).or_default();
        if !region.replicas.is_empty() && region.replicas.iter().all(|r| lost.contains(&r.store)) {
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
    fates.sort_by_key(|recovery| recovery.group);
    Plan { fates, max_replica_ids, lost: lost.to_vec(), not_down: Vec::new() }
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
    if left.iter().any(led) {
        return None;
    }
    // A replica that joined and never received its first snapshot has no data.
    let has_state =
        |replica: &pb::ReplicaState| replica.members_version == 0 || replica.last_index > 0;
    let usable = left.iter().filter(|(_, replica)| replica.damage.is_empty() && has_state(replica));
    let end = |replica: &pb::ReplicaState| (replica.last_term, replica.last_index);
    // With equal logs a voter is preferred.
    let votes = |replica: &pb::ReplicaState| {
        replica.members.iter().any(|m| m.replica == replica.replica && m.role == "voter")
    };
    let best = usable
        .max_by_key(|(store, replica)| (end(replica), votes(replica), std::cmp::Reverse(*store)));
    let (_, latest) = left.iter().max_by_key(|(_, replica)| replica.members_version)?;
    // A store without a replica of the group, with another or a damaged one, does not vote for this
    // member.
    let is_gone = |member: &&pb::Member| {
        let sound = |(store, replica): &(u64, pb::ReplicaState)| {
            (*store, replica.replica) == (member.store, member.replica) && replica.damage.is_empty()
        };
        let there = left.iter().any(|(store, _)| *store == member.store);
        // The initial members may not have been created yet; later ones existed once.
        let came = there || changed || latest.members_version > 0;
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
    if halves.iter().all(|(voters, left)| left * 2 > *voters) {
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
mod tests {
    use super::*;

    fn replica(
        group: u64,
        replica: u64,
        last: (u64, u64),
        members: &[(u64, &str)],
    ) -> pb::ReplicaState {
        let member = |(store, role): &(u64, &str)| pb::Member {
            replica: *store,
            store: *store,
            role: (*role).to_owned(),
            priority: -1,
        };
        pb::ReplicaState {
            group,
            replica,
            role: "follower".to_owned(),
            last_term: last.0,
            last_index: last.1,
            members: members.iter().map(member).collect(),
            replica_max: 10 + replica,
            ..pb::ReplicaState::default()
        }
    }

    const FIVE: [(u64, &str); 5] =
        [(1, "voter"), (2, "voter"), (3, "voter"), (4, "voter"), (5, "voter")];

    #[test]
    fn replica_with_the_most_up_to_date_log_survives() {
        let described = vec![
            (4, replica(1, 4, (2, 90), &FIVE)),
            (5, replica(1, 5, (3, 7), &FIVE)),
            // Three of five are left.
            (4, replica(2, 4, (1, 1), &[(1, "voter"), (4, "voter"), (5, "voter")])),
            (5, replica(2, 5, (1, 1), &[(1, "voter"), (4, "voter"), (5, "voter")])),
        ];
        let plan = plan(&[1, 2, 3], &[4, 5], [].iter(), described);
        let survivor = Survivor { replica: 5, store: 5, last_term: 3, last_index: 7, commit: 0 };
        let recovery = GroupRecovery {
            group: 1,
            region: 0,
            voters: 5,
            left: 2,
            gone: Vec::new(),
            survivor: Some(survivor),
            unable: Vec::new(),
        };
        assert_eq!(plan.fates, [recovery]);
        assert_eq!((plan.replica_max(1), &plan.lost[..]), (15, &[1, 2, 3][..]));
    }

    /// Such a replica is empty; without another one the data is lost.
    #[test]
    fn replica_without_its_first_snapshot_cannot_survive() {
        let invited = |group| {
            let replica = replica(group, 4, (0, 0), &FIVE);
            (4, pb::ReplicaState { members_version: 2, ..replica })
        };
        let first = |group| (5, replica(group, 5, (0, 0), &FIVE));
        let plan = plan(&[1, 2, 3], &[4, 5], [].iter(), vec![invited(1), invited(2), first(2)]);
        let stores = plan.fates.iter().map(|recovery| recovery.survivor.as_ref().map(|s| s.store));
        assert_eq!(stores.collect::<Vec<_>>(), [None, Some(5)]);
        assert!(plan.fates.iter().all(|recovery| recovery.unable.is_empty()));
    }

    /// One store is lost. On another one the replica is damaged, or was destroyed while its
    /// successor is empty or does not exist yet.
    #[test]
    fn quarantined_replicas_do_not_count_for_the_quorum() {
        const THREE: [(u64, &str); 3] = [(3, "voter"), (4, "voter"), (5, "voter")];
        let mut damaged = replica(1, 4, (2, 9), &THREE);
        damaged.damage = "a hole".to_owned();
        let next = replica(2, 44, (0, 0), &THREE);
        let next = pb::ReplicaState { members_version: 2, ..next };
        let described = vec![
            (5, replica(1, 5, (2, 9), &THREE)),
            (4, damaged),
            (5, replica(2, 5, (2, 9), &THREE)),
            (4, next),
            (5, pb::ReplicaState { members_version: 1, ..replica(3, 5, (2, 9), &THREE) }),
            // Just being created.
            (5, replica(4, 5, (2, 9), &THREE)),
        ];
        let plan = plan(&[3], &[4, 5], [].iter(), described);
        let fates =
            plan.fates.iter().map(|recovery| (recovery.group, recovery.left, &recovery.gone[..]));
        assert_eq!(fates.collect::<Vec<_>>(), [(1, 1, &[4][..]), (2, 1, &[4]), (3, 1, &[4])]);
        let stores = plan.fates.iter().map(|recovery| recovery.survivor.as_ref().map(|s| s.store));
        assert_eq!(stores.collect::<Vec<_>>(), [Some(5), Some(5), Some(5)]);
    }

    /// Replica ids are unique in a cluster by convention, and in a group by rule.
    #[test]
    fn max_replica_id_ignores_distant_ids_of_other_groups() {
        let with = |group, replica_max| {
            (4, pb::ReplicaState { replica_max, ..replica(group, 4, (1, 1), &FIVE) })
        };
        let described = vec![with(1, 20), with(2, 900), with(3, u64::MAX), with(4, 1 << 40)];
        let plan = plan(&[1, 2, 3], &[4], [].iter(), described);
        assert_eq!(
            [1, 2, 3, 4].map(|group| plan.replica_max(group)),
            [900, 900, u64::MAX, 1 << 40]
        );
    }

    #[test]
    fn recovery_distinguishes_led_damaged_and_lost_replicas() {
        let mut led = replica(1, 3, (1, 1), &FIVE);
        led.leader = 9;
        let mut damaged = replica(2, 3, (9, 9), &FIVE);
        damaged.damage = "a hole".to_owned();
        let described = vec![
            (3, led),
            (3, damaged.clone()),
            (4, replica(2, 4, (1, 1), &FIVE)),
            (3, { pb::ReplicaState { group: 3, ..damaged } }),
        ];
        let gone = pb::Region {
            region: 40,
            group: 4,
            replicas: vec![pb::Replica { replica: 1, store: 1, role: "voter".to_owned() }],
            ..pb::Region::default()
        };
        let half = pb::Region {
            group: 5,
            replicas: [1, 9]
                .map(|store| pb::Replica { replica: store, store, role: "voter".to_owned() })
                .to_vec(),
            ..gone.clone()
        };
        let plan = plan(&[1, 2, 5], &[3, 4], [gone, half].iter(), described);
        let survivors: Vec<_> =
            plan.fates.iter().map(|f| (f.group, f.survivor.as_ref().map(|s| s.store))).collect();
        assert_eq!(survivors, [(2, Some(4)), (3, None), (4, None)]);
        let unable = |at: usize| plan.fates[at].unable.iter().map(|u| (u.store, &*u.why)).collect();
        let unable: [Vec<(u64, &str)>; 3] = [0, 1, 2].map(unable);
        let damaged = [(3, "a hole")];
        assert_eq!(unable, [&damaged[..], &damaged[..], &[]], "they are shown");
    }

    /// Replica 4 was removed and does not know it yet: 5, 6 and 7 will elect a leader among
    /// themselves.
    #[test]
    fn voters_are_those_of_the_newest_applied_membership() {
        const NEXT: [(u64, &str); 3] = [(5, "voter"), (6, "voter"), (7, "voter")];
        let mut behind = replica(1, 4, (3, 10), &FIVE);
        behind.members_version = 3;
        let ahead = |store| {
            let mut ahead = replica(1, store, (3, 10), &NEXT);
            ahead.members_version = 4;
            (store, ahead)
        };
        let both = |others: &[u64]| {
            let others = others.iter().map(|store| ahead(*store));
            let described = [(4, behind.clone())].into_iter().chain(others).collect();
            plan(&[1, 2, 3], &[4, 5, 6, 7], [].iter(), described).fates
        };
        assert_eq!(both(&[5, 6, 7]), []);
        // Judged by the membership of the replica that lags behind.
        assert_eq!(both(&[])[0].survivor.as_ref().map(|s| s.store), Some(4));
    }

    /// The group had moved to stores 4 to 6 while store 3 was away.
    #[test]
    fn a_replica_that_missed_its_removal_can_go_on() {
        let kept = replica(1, 3, (1, 9), &[(1, "voter"), (2, "voter"), (3, "voter")]);
        let kept = pb::ReplicaState { members_version: 0, ..kept };
        let epoch = Some(pb::Epoch { version: 1, members: 10 });
        let region = pb::Region { group: 1, epoch, ..pb::Region::default() };
        let fates = plan(&[4, 5, 6], &[1, 2, 3], [&region].into_iter(), vec![(3, kept)]).fates;
        assert_eq!(fates[0].gone, [1, 2]);
        assert_eq!(fates[0].survivor.as_ref().map(|survivor| survivor.store), Some(3));
    }
}
