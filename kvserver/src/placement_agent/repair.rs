//! Carries out placement's orders to repair a region that is led here.

use crate::kv::KvStateMachine;
use flotilla_placement::pb::{self, repair};
use flotilla_placement::state::MEMBERS_AS_CREATED;
use flotilla_raftstore::{
    Change, ChangeRequest, GroupDesc, OnceCompletion, OperationId, Outcome, ReplicaId, Store,
    StoreId,
};

/// Begins the change. Heartbeats show placement what comes of it.
pub fn carry_out(order: &pb::Repair, store: &Store, machine: &KvStateMachine) {
    let region = order.region;
    let Some(view) = machine.region(region).and_then(|meta| store.group(meta.group)) else {
        return;
    };
    let Some(changes) = changes(order, &view.record.desc) else { return };
    let operation = OperationId(rand::random::<u128>() >> 1);
    let reply = OnceCompletion::reply(move |outcome: Outcome| match outcome {
        Ok(_) => tracing::info!(region, %operation, "repair begun"),
        Err(error) => tracing::info!(region, %error, "repair not begun"),
    });
    let request = ChangeRequest { operation, changes, force: false };
    store.change_members(view.record.desc.group, request, reply);
}

/// `None`: the members have changed since the order was given. Should they change after this check,
/// the group refuses to do the same twice, because each change names what it ends.
fn changes(order: &pb::Repair, desc: &GroupDesc) -> Option<Vec<Change>> {
    if order.members != MEMBERS_AS_CREATED + desc.membership.version {
        return None;
    }
    let new = ReplicaId(desc.replica_max().0.saturating_add(1));
    Some(match order.change? {
        repair::Change::Add(to) => vec![Change::AddVoter { replica: new, store: StoreId(to) }],
        repair::Change::Replace(pb::Replacement { replica, to_store }) => {
            let add = Change::AddVoter { replica: new, store: StoreId(to_store) };
            vec![add, Change::Remove(ReplicaId(replica))]
        }
        repair::Change::Remove(replica) => vec![Change::Remove(ReplicaId(replica))],
        repair::Change::Cancel(_) => {
            vec![Change::Cancel(desc.membership.pending.as_ref()?.operation)]
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_raftstore::GroupId;

    #[test]
    fn an_order_that_was_overtaken_does_nothing() {
        let mut desc = GroupDesc::of_voters(GroupId(1), (1..=3).map(StoreId));
        let order = pb::Repair { region: 1, members: 1, change: Some(repair::Change::Remove(3)) };
        assert_eq!(changes(&order, &desc), Some(vec![Change::Remove(ReplicaId(3))]));
        desc.membership.version += 1;
        assert_eq!(changes(&order, &desc), None);
    }
}
