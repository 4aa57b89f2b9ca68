//! Changes of the members, on the leader: newcomers that join, an operator's orders, and what
//! [`next_changes`] plans.

use super::MemberState;
use crate::config::{Address, MEMBERS_MAX};
use crate::members::peers::greet;
use crate::members::{GREETING_INTERVAL, member_of};
use flotilla_client::pb::placement_members_server::PlacementMembers;
use flotilla_client::pb::{
    AddMemberRequest, ListMembersRequest, ListMembersResponse, MemberChange, PlacementMember,
    RemoveMemberRequest, Store,
};
use flotilla_client::{member_address, settled_status};
use flotilla_placement::members::{MemberView, next_changes};
use flotilla_placement::observe::Liveness;
use flotilla_placement::pb::members_server::Members;
use flotilla_placement::pb::{Greeting, JoinResponse};
use flotilla_placement::state::Command;
use flotilla_raftstore::host::survivors::keeps_majority;
use flotilla_raftstore::{Change, ChangeRefusal, GroupDesc, ReplicaId, ReplicaRole, StoreId};
use flotilla_server::access::Caller;
use futures::future::join_all;
use std::sync::Arc;
use tonic::{Request, Response, Status};

impl MemberState {
    /// The present members, for operators.
    pub(crate) fn member_list(&self) -> Vec<PlacementMember> {
        let leader = self.leader();
        let row = |MemberView { member, role, address, greeting, .. }| {
            let (state, level, address) = match greeting {
                Some(heard) if heard.synced => ("up", heard.level, heard.address),
                Some(heard) => ("syncing", heard.level, heard.address),
                None => ("down", 0, address),
            };
            let (role, state, leader) = (role.to_string(), state.into(), leader == Some(member));
            PlacementMember { member, address, role, state, leader, level }
        };
        self.members().into_iter().map(row).collect()
    }

    /// Greets one that counts as up: a dead leader is succeeded before its last greeting is old.
    async fn probe(&self, mut row: PlacementMember) -> PlacementMember {
        if row.member != self.member
            && row.state != "down"
            && let Some(channel) = self.peers.channel(&row.address)
            && greet(channel, self.greeting()).await.is_err()
        {
            (row.state, row.level) = ("down".to_owned(), 0);
        }
        row
    }

    async fn probed_members(&self) -> Vec<PlacementMember> {
        join_all(self.member_list().into_iter().map(|row| self.probe(row))).await
    }

    /// Makes the changes that are due whenever this member leads; runs until it is aborted.
    pub(crate) async fn maintain_members(self: Arc<Self>) {
        loop {
            tokio::time::sleep(GREETING_INTERVAL).await;
            if let Err(status) = self.make_due_changes().await {
                tracing::trace!(reason = status.message(), "the members are not changed now");
            }
        }
    }

    async fn make_due_changes(&self) -> Result<(), Status> {
        let _changing = self.peers.changing.lock().await;
        let desc = self.led_group()?;
        let members = self.members_in(&desc);
        for view in &members {
            if let Some(moved) = view.greeting.as_ref().filter(|g| g.address != view.address) {
                return self.set_address(view.member, moved.address.clone()).await;
            }
        }
        let changes = next_changes(&members, desc.membership.pending.as_ref().map(|p| p.operation));
        if changes.is_empty() { Ok(()) } else { self.change_members(changes).await }
    }

    fn led_group(&self) -> Result<Arc<GroupDesc>, Status> {
        let view = self.replicated.view().filter(|_| self.replicated.check_ready().is_ok());
        let view = view.ok_or_else(|| settled_status("this placement member does not lead"))?;
        Ok(Arc::clone(&view.record.desc))
    }

    pub(super) async fn set_address(&self, member: u64, address: String) -> Result<(), Status> {
        tracing::info!(member, address, "address of a placement member");
        self.replicated.execute(&Command::Join { cluster: self.cluster, member, address }).await?;
        Ok(())
    }

    async fn change_members(&self, changes: Vec<Change>) -> Result<(), Status> {
        match self.replicated.change_members(changes.clone()).await? {
            Ok(()) => {
                tracing::info!(?changes, "the members of placement change");
                Ok(())
            }
            Err(ChangeRefusal::NoVoter) => {
                Err(Status::failed_precondition("it is the last voter: add another member first"))
            }
            Err(ChangeRefusal::QuorumLost { voters, live }) => Err(no_quorum(voters, live)),
            Err(ChangeRefusal::Pending { .. }) => {
                Err(settled_status("another change of the members is under way"))
            }
            Err(other) => Err(settled_status(other.to_string())),
        }
    }

    async fn admit(&self, newcomer: Greeting) -> Result<JoinResponse, Status> {
        let address = newcomer.address.parse::<Address>().map_err(Status::invalid_argument)?;
        let busy = |_| Status::unavailable("the members are being changed");
        let _changing = self.peers.changing.try_lock().map_err(busy)?;
        self.check_level(&format!("the newcomer at {address}"), newcomer.level, 0).await?;
        let desc = self.led_group()?;
        check_room(&self.members_in(&desc), address.as_str())?;
        // Raft refuses a replica id that was ever used, whichever leader used it.
        let id = desc.replica_max().0 + 1;
        let (replica, store) = (ReplicaId(id), StoreId(id));
        self.change_members(vec![Change::AddLearner { replica, store }]).await?;
        let member = member_of(store);
        self.set_address(member, address.to_string()).await?;
        let lineage = self.peers.own.lineage;
        Ok(JoinResponse { cluster: self.cluster.to_string(), lineage, member })
    }

    async fn promote(&self, address: String) -> Result<MemberChange, Status> {
        let members = self.members_in(&*self.led_group()?);
        let found = members.iter().rfind(|view| view.address == address && view.greeting.is_some());
        if found.is_none()
            && let Some(store) = self.store_at(&address)
        {
            return Err(Status::failed_precondition(format!(
                "{address} is store {store}: give the address of a `placement run`"
            )));
        }
        // Not a refusal: it may have been started a moment ago.
        let found = found.ok_or_else(|| {
            settled_status(format!(
                "no member runs at {address}: start `placement run` there with a new --dir and --members {}",
                self.peers.own.address
            ))
        })?;
        // One that replaces a voter is promoted together with the removal of that.
        let replaces = members.iter().any(|view| view.address == address && view.role.votes());
        if found.role == ReplicaRole::Learner && !replaces {
            self.change_members(vec![Change::Promote(found.replica)]).await?;
        }
        Ok(MemberChange { member: found.member, address })
    }

    fn store_at(&self, address: &str) -> Option<StoreId> {
        self.with_driver(|driver, map, now| {
            let there = map.stores.iter().filter(|(_, record)| record.address == address);
            there.map(|(id, _)| *id).find(|id| driver.observed.liveness(*id, now) == Liveness::Up)
        })
    }

    async fn remove_member(&self, member: u64) -> Result<MemberChange, Status> {
        let address = self.address_of(member);
        if address.is_empty() {
            let text = format!("there is no member {member}: see `kv placement members`");
            return Err(Status::failed_precondition(text));
        }
        let members = self.members_in(&*self.led_group()?);
        if let Some(present) = members.iter().find(|view| view.member == member) {
            // Raft takes a voter for live until an election timeout after its end.
            let stays =
                |id| id != member && members.iter().any(|m| m.member == id && m.role.votes());
            let rows = self.probed_members().await;
            let stores = self.with_driver(|driver, map, now| driver.store_routes(map, now));
            check_peer_is_spare(member, &rows, &stores)?;
            let voters: Vec<_> = rows.iter().filter(|row| stays(row.member)).collect();
            let runs = || voters.iter().map(|row| row.state != "down");
            if !keeps_majority(runs()) {
                return Err(no_quorum(voters.len(), runs().filter(|runs| *runs).count()));
            }
            self.change_members(vec![Change::Remove(present.replica)]).await?;
        }
        Ok(MemberChange { member, address })
    }
}

/// The removal of a peer's member ends the peer's store too. While another server is down, that can
/// cost regions their majority. Probably the user means that other server, and has given its store id.
fn check_peer_is_spare(
    member: u64,
    members: &[PlacementMember],
    stores: &[Store],
) -> Result<(), Status> {
    let Some(target) = members.iter().find(|it| it.member == member && it.state != "down") else {
        return Ok(());
    };
    let with_replicas = stores.iter().filter(|it| it.replicas > 0);
    let (up, not_up): (Vec<&Store>, Vec<&Store>) = with_replicas.partition(|it| it.state == "up");
    let is_peer = |it: &&Store| member_address(&it.address).as_ref() == Some(&target.address);
    let Some(Store { store, address, .. }) = up.into_iter().find(is_peer) else { return Ok(()) };
    let remedy = match (members.iter().find(|it| it.state == "down"), not_up.first()) {
        (Some(down), _) => {
            format!("member {} at {} is down: start or remove it first", down.member, down.address)
        }
        (None, Some(down)) => {
            format!("store {} is not up: start it, or wait for its repair", down.store)
        }
        (None, None) => return Ok(()),
    };
    Err(Status::failed_precondition(format!(
        "member {member} is part of the running peer at {address} (store {store}), whose replicas \
         are needed; {remedy}"
    )))
}

fn no_quorum(voters: usize, live: usize) -> Status {
    Status::failed_precondition(format!(
        "of {voters} voters only {live} would be up, no quorum: start or remove those that are down first"
    ))
}

fn check_room(members: &[MemberView], address: &str) -> Result<(), Status> {
    if let Some(up) = members.iter().find(|m| m.address == address && m.greeting.is_some()) {
        return Err(Status::unavailable(format!(
            "{address} is the address of member {}, which does not count as down yet",
            up.member
        )));
    }
    if members.iter().filter(|m| m.address != address).count() >= MEMBERS_MAX {
        let text = format!("there are {MEMBERS_MAX} members already: remove one");
        return Err(Status::unavailable(text));
    }
    Ok(())
}

/// [`MemberState`] as the gRPC server needs it.
#[derive(Clone)]
pub(crate) struct MembersService(pub(crate) Arc<MemberState>);

#[tonic::async_trait]
impl Members for MembersService {
    async fn greet(&self, request: Request<Greeting>) -> Result<Response<Greeting>, Status> {
        self.0.metrics.greetings.inc();
        self.0.peers.record(request.get_ref());
        Ok(Response::new(self.0.greeting()))
    }

    async fn join(&self, request: Request<Greeting>) -> Result<Response<JoinResponse>, Status> {
        self.0.admit(request.into_inner()).await.map(Response::new)
    }
}

#[tonic::async_trait]
impl PlacementMembers for MembersService {
    async fn list(
        &self,
        request: Request<ListMembersRequest>,
    ) -> Result<Response<ListMembersResponse>, Status> {
        super::kv::check_cluster(self.0.cluster, &request)?;
        Ok(Response::new(ListMembersResponse { members: self.0.probed_members().await }))
    }

    async fn add(
        &self,
        request: Request<AddMemberRequest>,
    ) -> Result<Response<MemberChange>, Status> {
        super::kv::check_cluster(self.0.cluster, &request)?;
        Caller::set_target_of(request.extensions(), || format!("{:?}", request.get_ref()));
        let address =
            request.get_ref().address.parse::<Address>().map_err(Status::invalid_argument)?;
        self.0.promote(address.to_string()).await.map(Response::new)
    }

    async fn remove(
        &self,
        request: Request<RemoveMemberRequest>,
    ) -> Result<Response<MemberChange>, Status> {
        super::kv::check_cluster(self.0.cluster, &request)?;
        Caller::set_target_of(request.extensions(), || format!("{:?}", request.get_ref()));
        self.0.remove_member(request.get_ref().member).await.map(Response::new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_running_peer_with_replicas_stays_while_another_server_is_down() {
        let member = |id: u64, state: &str| PlacementMember {
            member: id,
            address: format!("h{id}:7101"),
            state: state.to_owned(),
            ..PlacementMember::default()
        };
        let store = |id: u64, state: &str, replicas| Store {
            store: id,
            address: format!("h{id}:7100"),
            state: state.to_owned(),
            replicas,
            ..Store::default()
        };
        let refusal = |members: &[PlacementMember], stores: &[Store]| {
            check_peer_is_spare(1, members, stores).err().map(|status| status.message().to_owned())
        };
        let all_up = [member(1, "up"), member(2, "up")];
        let other_down = [member(1, "up"), member(2, "down")];
        let needed = [store(1, "up", 1), store(3, "down", 1)];

        let text = refusal(&other_down, &needed[..1]).expect("a member is down");
        assert!(text.contains("member 2 at h2:7101 is down"), "{text}");
        let text = refusal(&all_up, &needed).expect("a store is down");
        assert!(text.contains("store 3 is not up"), "{text}");

        assert_eq!(refusal(&all_up, &[store(1, "up", 1), store(3, "down", 0)]), None);
        assert_eq!(refusal(&other_down, &[store(1, "up", 0)]), None, "the peer is drained");
        assert_eq!(refusal(&other_down, &needed[1..]), None, "the member runs by itself");
        assert_eq!(refusal(&[member(1, "down")], &needed), None, "the member is down");
    }
}
