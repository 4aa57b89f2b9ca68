//! The periodic work of a member, on its main thread, which may wait for the disk.
//!
//! Each member creates its replicas of new groups. Each leader adds and removes replicas until its
//! group has the directory's members. Copies of the directory may lag, so a replica is removed only
//! if its member is listed as removed.

use super::directory::{Directory, public_id};
use super::error::Error;
use super::requests::{Node, ask};
use super::settings::Settings;
use super::trim::trim_expired;
use super::{compare, greetings};
use crate::host::joining::{Goal, Seat, next_steps};
use crate::simulation;
use crate::transport::grpc::GrpcTransport;
use crate::{
    Change, ChangeRequest, DiskGauge, GroupDesc, GroupId, GroupRecord, OperationId, Pending,
    Priority, ReplicaDesc, ReplicaId, Store, StoreId,
};
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const ROUND_PAUSE: Duration = Duration::from_millis(100);
const SLOW_ROUND_PAUSE: Duration = Duration::from_secs(1);
/// A later round repeats a request that takes longer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs until the member must stop, and returns why.
pub(super) async fn run(
    node: &Node,
    transport: &GrpcTransport,
    mut disk: DiskGauge,
    settings: &Settings,
) -> Error {
    let rounds = async {
        loop {
            if let Err(reason) = round(node, transport).await {
                return reason;
            }
            sleep(ROUND_PAUSE).await;
        }
    };
    let markers = async {
        loop {
            sleep(Duration::from_millis(settings.compare_interval_ms)).await;
            compare::write_markers(node).await;
        }
    };
    let trims = async {
        loop {
            sleep(SLOW_ROUND_PAUSE).await;
            trim_expired(node, &settings.retention).await;
        }
    };
    let files = async {
        loop {
            disk.measure().into_iter().for_each(|shortage| node.store.set_disk(shortage));
            node.network.tls().into_iter().for_each(|tls| tls.reload());
            sleep(SLOW_ROUND_PAUSE).await;
        }
    };
    simulation::select! {
        reason = rounds => reason,
        never = greetings::run(node, settings) => match never {},
        never = markers => never,
        never = trims => never,
        never = files => never,
    }
}

/// Creates the replica of `member` in a group that begins with `voters`.
pub(super) fn create_replica(
    store: &Store,
    group: GroupId,
    voters: impl IntoIterator<Item = u32>,
    member: u32,
) -> Pending {
    let desc = GroupDesc::of_voters(group, voters.into_iter().map(|id| StoreId(id.into())));
    ask(|reply| store.create_group(GroupRecord::new(desc, ReplicaId(member.into())), reply))
}

async fn round(node: &Node, transport: &GrpcTransport) -> Result<(), Error> {
    let store = &node.store;
    let read = |directory: &Directory| {
        let mut creations = Vec::new();
        for (group, voters) in &directory.groups {
            let group = GroupId((*group).into());
            let is_new = store.group(group).is_none() && store.removed(group).is_none();
            if is_new && voters.contains(&node.id) {
                creations.push((group, voters.clone()));
            }
        }
        let Directory { removed, preferred, .. } = directory;
        (directory.members(node.founders), removed.clone(), preferred.clone(), creations)
    };
    let (members, removed, preferred, creations) = match node.directory(read) {
        Err(Error::ReplicaStopped(reason)) => return Err(Error::Failed(reason)),
        other => other.unwrap_or_default(),
    };
    let peers = {
        let mut record = node.identity.record();
        removed.into_iter().for_each(|id| record.peers.entry(id).or_default().removed = true);
        record.peers.clone()
    };
    node.identity.save().map_err(Error::Failed)?;
    for (id, peer) in peers.iter().filter(|(_, peer)| !peer.address.is_empty()) {
        transport.set_address(StoreId((*id).into()), &peer.address);
    }
    // Other members also report removals: this member's directory may be gone already.
    let removed = peers.iter().filter(|(_, peer)| peer.removed).map(|(id, _)| id);
    let stores = |id: &u32| StoreId((*id).into());
    let removed: BTreeSet<StoreId> = removed.map(stores).collect();
    let members = &members.iter().map(stores).collect::<BTreeSet<_>>() - &removed;
    let groups = store.groups();
    if groups.is_empty() && removed.contains(&stores(&node.id)) {
        return Err(Error::Removed);
    }
    let created =
        creations.into_iter().map(|(id, voters)| create_replica(store, id, voters, node.id));
    let _ = timeout(REQUEST_TIMEOUT, join_all(created)).await;
    let led = groups.iter().filter(|view| view.leading).map(|view| &view.record.desc);
    let changed = led.map(|desc| {
        let mut choices = next_changes(desc, &members, &removed);
        choices.extend(new_priorities(desc, &preferred));
        change(store, desc.group, choices)
    });
    let _ = timeout(REQUEST_TIMEOUT, join_all(changed)).await;
    Ok(())
}

/// Requests the first of `choices` that the group accepts.
async fn change(store: &Store, group: GroupId, choices: Vec<Vec<Change>>) {
    for changes in choices {
        let operation = OperationId(simulation::random().into());
        let request = ChangeRequest { operation, changes, force: false };
        match ask(|reply| store.change_members(group, request, reply)).await {
            Ok(_) => return,
            Err(error) => tracing::debug!(group = group.0, %error, "members not changed"),
        }
    }
}

/// The requests that bring a group closer to `members`, the preferred one first.
fn next_changes(
    desc: &GroupDesc,
    members: &BTreeSet<StoreId>,
    removed: &BTreeSet<StoreId>,
) -> Vec<Vec<Change>> {
    let seat = |&ReplicaDesc { replica, store, role }: &ReplicaDesc, goal| Seat {
        store,
        replica,
        role: Some(role),
        goal,
    };
    let unused = ReplicaId(desc.replica_max().0 + 1);
    // A member has two replicas while one of them is rebuilt.
    let leaving = desc.replicas.iter().filter(|it| removed.contains(&it.store));
    let staying = members.iter().map(|&store| match desc.on_store(store) {
        Some(own) => seat(&own, Goal::Vote),
        None => Seat { store, replica: unused, role: None, goal: Goal::Vote },
    });
    let seats = Vec::from_iter(leaving.map(|it| seat(it, Goal::Leave)).chain(staying));
    next_steps(&seats, desc.membership.pending.as_ref().map(|pending| pending.operation))
}

/// The request that gives only the group's preferred leader a priority, if that changes something.
fn new_priorities(desc: &GroupDesc, preferred: &BTreeMap<u32, u32>) -> Option<Vec<Change>> {
    let leader = preferred.get(&public_id(desc.group)?).map(|id| StoreId((*id).into()));
    let changes = desc.replicas.iter().filter_map(|&ReplicaDesc { replica, store, .. }| {
        let priority = if leader == Some(store) { Priority(1) } else { Priority::OFF };
        (desc.priority(replica) != priority).then_some(Change::SetPriority { replica, priority })
    });
    Some(changes.collect::<Vec<_>>()).filter(|changes| !changes.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ReplicaRole;
    use crate::members::PendingChange;

    #[test]
    fn a_member_that_dies_during_the_rebuild_of_its_replica_is_removed() {
        let mut desc = GroupDesc::of_voters(GroupId(1), [1, 2, 3].map(StoreId));
        let (replica, operation) = (ReplicaId(4), OperationId(7));
        desc.replicas.push(ReplicaDesc { replica, store: StoreId(3), role: ReplicaRole::Joining });
        let (demote, remove) = (Vec::new(), vec![ReplicaId(3)]);
        let pending = PendingChange { operation, force: false, demote, remove };
        desc.membership.pending = Some(Box::new(pending));
        let changes = next_changes(&desc, &[1, 2].map(StoreId).into(), &[StoreId(3)].into());
        assert_eq!(changes, [[Change::Cancel(operation), Change::Remove(replica)]]);
    }
}
