//! A running member's side of the greetings: what it says, and what it does about the answers.

use super::MemberState;
use crate::members::peers::whereabouts;
use crate::members::{GREETING_INTERVAL, member_of};
use flotilla_placement::members::MemberView;
use flotilla_placement::pb::Greeting;
use flotilla_raftstore::host::greetings::{self, Greeter, Heard, Whereabouts};
use flotilla_raftstore::{GroupDesc, ReplicaDesc, StoreId};
use futures::future::BoxFuture;
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

impl MemberState {
    /// What this member says of itself.
    pub(super) fn greeting(&self) -> Greeting {
        let mut own = Greeting { prepared: self.format.prepared(), ..self.peers.own.clone() };
        let Some(view) = self.replicated.view() else { return own };
        let members = view.record.desc.replicas.iter().map(|replica| member_of(replica.store));
        own.members = members.map(|member| (member, self.address_of(member))).collect();
        own.synced = self.replicated.read(|map| map.cluster.is_some());
        if view.leading {
            own.member_max = member_of(StoreId(view.record.desc.replica_max().0));
            own.prepare = self.peers.prepare.load(Ordering::Relaxed);
        }
        own
    }

    /// As the map has it, for removed members too; else empty.
    pub(crate) fn address_of(&self, member: u64) -> String {
        self.replicated.read(|map| map.members.get(&member).cloned()).unwrap_or_default()
    }

    /// The present members, this one too.
    pub(super) fn members(&self) -> Vec<MemberView> {
        self.replicated.view().map(|view| self.members_in(&view.record.desc)).unwrap_or_default()
    }

    pub(super) fn members_in(&self, desc: &GroupDesc) -> Vec<MemberView> {
        let mut up = self.peers.heard.up();
        up.insert(self.member, self.greeting());
        let view = |&ReplicaDesc { replica, store, role }: &ReplicaDesc| {
            let member = member_of(store);
            let (address, greeting) = (self.address_of(member), up.remove(&member));
            MemberView { member, replica, role, address, greeting }
        };
        let present = desc.replicas.iter().filter(|r| !desc.is_being_replaced(r.replica));
        let mut members: Vec<_> = present.map(view).collect();
        members.sort_by_key(|view| view.member);
        members
    }

    /// Greets the others until a leader says that this member was removed, or its original is heard.
    pub(crate) async fn greet_until_excluded(&self) {
        greetings::run(self, &self.peers.own.seeds, GREETING_INTERVAL, drop).await;
    }

    fn is_removed_by(&self, other: &Greeting) -> bool {
        self.member <= other.member_max && !other.members.contains_key(&self.member)
    }
}

impl Greeter for MemberState {
    type Answer = Greeting;
    type Kept = Greeting;
    type End = ();

    fn heard(&self) -> &Heard<Greeting> {
        &self.peers.heard
    }

    fn begin_round(&self) -> ControlFlow<(), Whereabouts> {
        let is_removed = self.peers.heard.up().values().any(|other| self.is_removed_by(other));
        if is_removed || self.peers.original.get().is_some() {
            return ControlFlow::Break(());
        }
        self.follow_term();
        self.peers.transport.features().raise(self.level());
        ControlFlow::Continue(whereabouts(&self.greeting()))
    }

    fn keep_connections(&self, addresses: &BTreeSet<String>) {
        self.peers.retain_channels(addresses);
    }

    fn greet(&self, address: String) -> BoxFuture<'_, Option<Greeting>> {
        Box::pin(async move {
            let other = self.peers.exchange(address, self.greeting()).await?;
            if !self.is_removed_by(&other)
                && let Err(error) = self.format.prepare(other.prepare)
            {
                tracing::warn!(
                    %error,
                    "the data directory was not prepared for the next feature level"
                );
            }
            Some(other)
        })
    }
}
