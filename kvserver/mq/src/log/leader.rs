//! The Raft group that has the head of a log: its peers, and which of them leads.

use super::head::{Log, after_write};
use flotilla_client::mq::{MqError, MqResult, pb};
use flotilla_client::pb::change::What;
use flotilla_client::pb::{Change, ChangeMembersRequest, Member, NewPriority, ReplicaState, Store};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A description waits so long for stores that are silent.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(1);
/// For an election, or for the routes to show a split.
const LEADER_WAIT: Duration = Duration::from_secs(5);
const LEADER_PAUSE: Duration = Duration::from_millis(100);
const PREFERRED: i32 = 10;
const NO_PREFERENCE: i32 = -1;

/// A group as its leader describes it.
struct Group {
    leader: ReplicaState,
    stores: Vec<Store>,
}

impl Group {
    fn voter(&self, store: u64) -> MqResult<&Member> {
        let voters = || self.leader.members.iter().filter(|member| member.role == "voter");
        voters().find(|voter| voter.store == store).ok_or_else(|| {
            let stores: Vec<u64> = voters().map(|voter| voter.store).collect();
            MqError::refused(format!("store = {store}: name one of the log's voters, {stores:?}"))
        })
    }
}

impl Log {
    async fn group(&self) -> MqResult<Group> {
        let (keys, deadline) = (self.head_keys(), Instant::now() + LEADER_WAIT);
        let hasty = self.kv.with_timeout(DESCRIBE_TIMEOUT);
        while Instant::now() < deadline {
            let routes = self.kv.routes_in(keys.start.clone(), keys.end.clone()).await?;
            if let Some(region) = routes.regions.first()
                && let Ok(stores) = hasty.admin().describe(region.group).await
            {
                let replicas = stores.into_iter().flat_map(|store| store.replicas).flatten();
                let latest = replicas.max_by_key(|state| (state.term, state.role == "leader"));
                if let Some(leader) = latest.filter(|state| state.role == "leader") {
                    return Ok(Group { leader, stores: routes.stores });
                }
            }
            sleep(LEADER_PAUSE).await;
        }
        Err(MqError::unavailable(format!("log {:?} has no leader", self.name)))
    }

    pub(super) async fn metadata(&self) -> MqResult<pb::LogMetadata> {
        let info = Some(self.info(self.head().await?));
        let Group { leader, stores } = self.group().await?;
        let peer = |Member { store, role, priority, .. }| {
            let known = stores.iter().find(|known| known.store == store);
            let address = known.map(|known| known.address.clone()).unwrap_or_default();
            pb::LogPeer { store, address, role, preferred: priority > 0 }
        };
        let ReplicaState { group, term, leader_store: leader, members, .. } = leader;
        let peers = members.into_iter().map(peer).collect();
        Ok(pb::LogMetadata { info, group, term, leader, peers })
    }

    pub(super) async fn transfer(&self, store: u64) -> MqResult<pb::LogMetadata> {
        self.head().await?;
        let group = self.group().await?;
        let priority = group.voter(store)?.priority.max(0);
        if let Some(preferred) = group.leader.members.iter().find(|peer| peer.priority > priority) {
            return Err(MqError::refused(format!(
                "store {} is preferred, and would lead again: see `kv mq log prefer`",
                preferred.store
            )));
        }
        // Through placement, whose balance then leaves the leader there for a while.
        self.kv.scheduling().transfer_leader(group.leader.region, store).await?;
        self.metadata().await.map_err(after_write)
    }

    /// Prefers no store if it is 0.
    pub(super) async fn prefer(&self, store: u64) -> MqResult<pb::LogMetadata> {
        self.head().await?;
        if store != 0 {
            self.group().await?.voter(store)?;
            // Priorities are a group's. No merge removes borders that were ordered.
            let keys = self.head_keys();
            self.kv.scheduling().split_at([keys.start, keys.end]).await?;
        }
        let ReplicaState { group, members, .. } = self.group().await?.leader;
        let change = |member: Member| {
            let others = if member.priority > 0 { NO_PREFERENCE } else { member.priority };
            let priority = if member.store == store { PREFERRED } else { others };
            let what = Some(What::SetPriority(NewPriority { replica: member.replica, priority }));
            (priority != member.priority).then_some(Change { what })
        };
        let changes: Vec<Change> = members.into_iter().filter_map(change).collect();
        if !changes.is_empty() {
            let operation = format!("{:032x}", rand::random::<u128>());
            let request = ChangeMembersRequest { group, operation, changes, force: false };
            self.kv.admin().change_members(request).await?;
        }
        self.metadata().await.map_err(after_write)
    }
}
