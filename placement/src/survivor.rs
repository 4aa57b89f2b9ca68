//! Lets a stopped placement member continue after most members are permanently lost.
//!
//! The member keeps its log and its map, so rules, key groups and labels survive. Members that still
//! answer get new replicas. A lost member that returns hears that it was removed.

use crate::client::channel;
use crate::config::Settings;
use crate::folder::{Folder, LockedFolder};
use crate::members::peers::greet;
use crate::members::{GROUP, store_of};
use crate::pb::Greeting;
use crate::state_machine::MapStateMachine;
use flotilla_raftstore::log::{self, LogOptions};
use flotilla_raftstore::{
    GroupWithoutQuorum, LogStore, OperationId, RecoverRequest, ReplicaId, force_leader,
    groups_without_quorum,
};
use futures::future::join_all;
use std::collections::BTreeSet;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

/// A leader that has just lost its majority still calls itself the leader, but not after this time.
const RESIGNS_WITHIN: Duration = Duration::from_secs(3);
const NO_STATE: &str = "the placement member of this peer has no state: use another surviving \
    peer, or rebuild placement as docs/guides/runbooks/majority-lost.md describes";

/// A stopped member whose Raft group has no majority. It holds the lock of the data directory.
pub struct Survivor {
    log: Arc<dyn LogStore>,
    group: GroupWithoutQuorum,
    request: RecoverRequest,
    _folder: Folder,
}

impl Survivor {
    /// Asks the other members. `None`: placement has a majority when this member runs.
    pub async fn find(settings: &Settings) -> Result<Option<Survivor>, Box<dyn Error>> {
        let locked = LockedFolder::new(&settings.dir)?;
        let identity = locked.identity().filter(|it| !it.removed).ok_or(NO_STATE)?;
        let folder = locked.open(identity)?;
        let known = MapStateMachine::open(folder.path(), GROUP)?.read(|map| map.members.clone());
        let listed = settings.members.iter().map(ToString::to_string);
        let addresses: BTreeSet<String> = known.into_values().chain(listed).collect();
        let ask = async |address: &String| greet(channel(address)?, Greeting::default()).await;
        let ask_all = async || {
            let answers = join_all(addresses.iter().map(ask)).await.into_iter().flatten();
            Vec::from_iter(answers.filter(|other| other.lineage == folder.lineage()))
        };
        let has_leader = |others: &[Greeting]| others.iter().any(|other| other.member_max > 0);
        let mut others = ask_all().await;
        if has_leader(&others) {
            tokio::time::sleep(RESIGNS_WITHIN).await;
            others = ask_all().await;
        }
        if has_leader(&others) {
            return Ok(None);
        }
        let alive = others.iter().map(|other| other.member).chain([identity.member]);
        let alive: Vec<_> = alive.map(store_of).collect();

        let (log, _) = log::open(&folder.log_dir(), None, LogOptions::default())?;
        let record = log.load()?.pop().ok_or(NO_STATE)?.record;
        let mut request = RecoverRequest {
            operation: OperationId(rand::random::<u64>().into()),
            lost: record.desc.replicas.iter().map(|replica| replica.store).collect(),
            gone: Vec::new(),
            replica_max: ReplicaId(0),
        };
        // The end of the log may have later members than the record.
        let latest = groups_without_quorum(&*log, &request)?;
        request.lost.extend(latest.iter().flat_map(|it| &it.desc.replicas).map(|it| it.store));
        request.lost.retain(|store| !alive.contains(store));
        let group = groups_without_quorum(&*log, &request)?.pop();
        Ok(group.map(|group| Survivor { log, group, request, _folder: folder }))
    }

    /// Makes the member the only voter, with one durable write.
    pub fn force(self) -> Result<(), Box<dyn Error>> {
        force_leader(&*self.log, &self.group, &self.request)?;
        Ok(())
    }
}
