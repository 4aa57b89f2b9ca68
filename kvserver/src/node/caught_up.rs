//! The check behind `/readyz?caught-up`: whether this store counts for all quorums that need it.
//!
//! 1. Once after each start, placement confirms that the store has all its replicas. An empty store
//!    cannot know by itself what it lacks.
//! 2. Each voting replica passes a follower's read barrier. It has then applied all that was
//!    committed. A replica whose log has not changed since is not asked again, so it can hibernate.

use super::running::RunningStore;
use flotilla_base::scope::watched_call;
use flotilla_client::pb;
use flotilla_placement::regions::REPLICAS;
use flotilla_placement::reply::oneshot_reply;
use flotilla_raftstore::{GroupId, ReadMode, ReplicaStatus};
use futures::{StreamExt, stream};
use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

const BARRIERS_TIMEOUT: Duration = Duration::from_secs(3);
const BARRIERS_AT_ONCE: usize = 256;
/// A store that was caught up stays so during an election or a split of this length.
const TOLERATED: Duration = Duration::from_secs(8);

pub(super) struct CaughtUp<'a> {
    running: &'a RunningStore,
    has_joined: bool,
    /// The term and the commit index with which each replica has last passed its barrier.
    confirmed: BTreeMap<GroupId, (u64, u64)>,
    last_success: Option<Instant>,
}

impl<'a> CaughtUp<'a> {
    pub(super) fn new(running: &'a RunningStore) -> Self {
        CaughtUp { running, has_joined: false, confirmed: BTreeMap::new(), last_success: None }
    }

    pub(super) async fn check(&mut self) -> Result<(), String> {
        if !self.has_joined {
            self.check_joined().await.map_err(|error| error.to_string())?;
            self.has_joined = true;
        }
        match self.count_lagging().await {
            0 => self.last_success = Some(Instant::now()),
            _ if self.last_success.is_some_and(|at| at.elapsed() < TOLERATED) => {}
            count => return Err(format!("{count} replicas of this store have not caught up")),
        }
        Ok(())
    }

    async fn check_joined(&self) -> Result<(), Box<dyn Error>> {
        let RunningStore { settings, member, store, .. } = self.running;
        // Anybody may read the answer, so it has no details about the cluster.
        let silent = |_| "placement does not answer";
        let client = self.running.client().await.map_err(silent)?;
        let mut peers = 0;
        if let Some(own) = &settings.placement_member {
            let mut members = client.admin().placement_members().await.map_err(silent)?;
            members.retain(|it| it.address == own.advertise_addr.as_str());
            if !matches!(&members[..], [only] if only.role == "voter" && only.state == "up") {
                return Err("the placement member of this peer does not vote yet".into());
            }
            peers = own.members.len();
        }
        let rules = client.scheduling().policy().await.map_err(silent)?.rules;
        let routes = client.routes().await.map_err(silent)?;
        if routes.cache_age_ms.is_some() || routes.regions.is_empty() {
            return Err("placement has not listed the regions yet".into());
        }
        let id = member.store.0;
        let here = routes.stores.iter().filter(|it| it.address == settings.advertise.as_str());
        let replaced: Vec<u64> = here.map(|it| it.store).filter(|other| *other != id).collect();
        let waits = |region: &&pb::Region| {
            let lacks_replica = match region.replicas.iter().find(|it| it.store == id) {
                Some(own) => own.role == "joining" || store.group(GroupId(region.group)).is_none(),
                None => lacks_voters(region, &rules, peers),
            };
            lacks_replica || region.replicas.iter().any(|it| replaced.contains(&it.store))
        };
        match routes.regions.iter().filter(waits).count() {
            0 => Ok(()),
            count => Err(format!("{count} regions still wait for a replica").into()),
        }
    }

    async fn count_lagging(&mut self) -> usize {
        let (running, store) = (self.running, self.running.store.clone());
        let replicas = tokio::task::spawn_blocking(watched_call(move || store.describe())).await;
        let replicas = replicas.unwrap_or_default().into_iter().map(|it| (it.group, it));
        let replicas: BTreeMap<GroupId, ReplicaStatus> = replicas.collect();
        self.confirmed.retain(|group, _| replicas.contains_key(group));
        let is_cut_off = replicas.values().all(|replica| replica.leader.is_none());
        // Leaders may send no entries to a full disk. Its logs then do not change.
        let is_full = running.store.queues().disk_shortage.is_some();
        let (mut lagging, mut due) = (0, Vec::new());
        for view in running.store.groups() {
            let (desc, own) = (&view.record.desc, running.member.store);
            let Some(voter) = desc.replicas.iter().find(|it| it.store == own && it.role.votes())
            else {
                continue;
            };
            let works = |it: &&ReplicaStatus| {
                it.replica == voter.replica && it.damage.is_none() && !it.installing
            };
            let Some(replica) = replicas.get(&desc.group).filter(works) else {
                lagging += 1;
                continue;
            };
            let (state, before) = ((replica.term, replica.commit), self.confirmed.get(&desc.group));
            if replica.leader.is_none() {
                // One region without a majority must not take all its stores out of a load balancer.
                lagging += usize::from(is_cut_off || before.is_none());
            } else if is_full || before != Some(&state) {
                due.push((desc.group, state));
            }
        }
        let deadline = Instant::now() + BARRIERS_TIMEOUT;
        let barrier = |(group, state)| async move {
            running.passes_barrier(group, deadline).await.then_some((group, state))
        };
        let mut results = stream::iter(due).map(barrier).buffer_unordered(BARRIERS_AT_ONCE);
        while let Some(passed) = results.next().await {
            lagging += usize::from(passed.is_none());
            self.confirmed.extend(passed);
        }
        lagging
    }
}

/// Whether `region` has fewer voters than placement will give it on so many `peers`.
fn lacks_voters(region: &pb::Region, rules: &[pb::Rule], peers: usize) -> bool {
    let matching = rules.iter().filter(|rule| region.start.starts_with(&rule.prefix));
    let wanted = matching.max_by_key(|rule| rule.prefix.len()).and_then(|rule| rule.replicas);
    let wanted = wanted.map_or(REPLICAS, |count| count as usize);
    let voters = region.replicas.iter().filter(|it| !["learner", "joining"].contains(&&*it.role));
    wanted <= peers && voters.count() < wanted
}

impl RunningStore {
    /// Whether the replica here applies all that its leader has committed, before `deadline`.
    pub(super) async fn passes_barrier(&self, group: GroupId, deadline: Instant) -> bool {
        if Instant::now() >= deadline {
            return false;
        }
        let (reply, outcome) = oneshot_reply();
        self.store.read_barrier(group, ReadMode::Follower, reply);
        matches!(timeout_at(deadline, outcome).await, Ok(Ok(Ok(_))))
    }
}
