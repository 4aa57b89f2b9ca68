//! Converts between the types of the cluster map and the messages to and from stores.

use crate::pb;
use crate::state::Region;
use flotilla_client::pb as client;
use flotilla_raftstore::{GroupId, ReplicaDesc, ReplicaId, StoreId};

/// A store as clients see it, with the numbers of its leaders and replicas.
#[must_use]
pub fn store_route(info: pb::StoreInfo, leaders: u64, replicas: u64) -> client::Store {
    let pb::StoreInfo {
        store,
        address,
        state,
        unreachable,
        missing,
        waiting,
        quarantined,
        repair,
        zone,
        diverged,
    } = info;
    client::Store {
        store,
        address,
        state,
        leaders,
        replicas,
        unreachable,
        missing,
        waiting,
        quarantined,
        repair,
        zone,
        diverged,
    }
}

/// A replica as a message.
#[must_use]
pub fn replica_to_pb(replica: &ReplicaDesc) -> pb::Replica {
    let ReplicaDesc { replica, store, role } = replica;
    pb::Replica { replica: replica.0, store: store.0, role: role.to_string() }
}

/// The replica of a message; the error says what is wrong with it.
pub fn replica_from_pb(message: &pb::Replica) -> Result<ReplicaDesc, String> {
    let role = message.role.parse().map_err(|why| format!("replica {}: {why}", message.replica))?;
    Ok(ReplicaDesc { replica: ReplicaId(message.replica), store: StoreId(message.store), role })
}

/// A region as a message.
#[must_use]
pub fn region_to_pb(region: &Region) -> pb::Region {
    pb::Region {
        region: region.region,
        group: region.group.0,
        start: region.start.clone(),
        end: region.end.clone(),
        epoch: Some(region.epoch),
        replicas: region.replicas.iter().map(replica_to_pb).collect(),
    }
}

/// The region that a store reports; the error says what is wrong with it.
pub fn region_from_pb(message: &pb::Region) -> Result<Region, String> {
    let id = message.region;
    let replicas = message.replicas.iter().map(replica_from_pb).collect::<Result<Vec<_>, String>>();
    let replicas = replicas.map_err(|why| format!("region {id}: {why}"))?;
    let epoch = message.epoch.unwrap_or_default();
    if id == 0 || message.group == 0 || replicas.is_empty() {
        return Err(format!(
            "region {id} of group {}: an id or the replicas are missing",
            message.group
        ));
    }
    Ok(Region {
        region: id,
        group: GroupId(message.group),
        start: message.start.clone(),
        end: message.end.clone(),
        epoch,
        replicas,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_raftstore::ReplicaRole;

    #[test]
    fn regions_survive_the_contract_and_odd_ones_are_refused() {
        let replica = |id, role| ReplicaDesc { replica: ReplicaId(id), store: StoreId(id), role };
        let region = Region {
            region: 3,
            group: GroupId(4),
            start: "a".into(),
            end: "".into(),
            epoch: pb::Epoch { version: 1, members: 9 },
            replicas: ReplicaRole::ALL.into_iter().zip(1..).map(|(r, id)| replica(id, r)).collect(),
        };
        let message = region_to_pb(&region);
        assert_eq!(region_from_pb(&message), Ok(region));
        let mut odd = message.clone();
        odd.replicas[0].role = "king".to_owned();
        assert!(region_from_pb(&odd).unwrap_err().contains("\"king\""));
        assert!(region_from_pb(&pb::Region { replicas: Vec::new(), ..message.clone() }).is_err());
        assert!(region_from_pb(&pb::Region { group: 0, ..message }).is_err());
    }
}
