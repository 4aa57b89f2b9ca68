//! A running member's side of [`crate::host::greetings`]. The answers also bring the digests of `compare`.

use super::compare::Differences;
use super::first_start::greet;
use super::pb;
use super::requests::Node;
use super::settings::Settings;
use crate::host::greetings::{self, Greeter, Heard, Whereabouts};
use futures::future::BoxFuture;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::ops::ControlFlow;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(1);

struct Greetings<'a> {
    node: &'a Node,
    heard: Heard<()>,
}

pub(super) async fn run(node: &Node, settings: &Settings) -> Infallible {
    let (host, mut differences) =
        (Greetings { node, heard: Heard::default() }, Differences::default());
    let compare = |answers: Vec<pb::Introduction>| {
        differences.hear(node, &answers);
        let members = members(node);
        differences.publish(node, |member| members.contains_key(&member.into()));
    };
    greetings::run(&host, &[&settings.create[..], &settings.join].concat(), INTERVAL, compare).await
}

/// A removed member counts for as long as it has a replica.
fn members(node: &Node) -> BTreeMap<u64, String> {
    let peers = node.identity.record().peers.clone().into_iter();
    let present = peers.filter(|(member, peer)| !peer.removed || node.has_replica(*member));
    present.map(|(member, peer)| (member.into(), peer.address)).collect()
}

fn whereabouts(other: &pb::Introduction) -> Whereabouts {
    let present = other.peers.iter().filter(|peer| !peer.removed);
    let members = BTreeMap::from_iter(present.map(|it| (it.member.into(), it.address.clone())));
    let member = other.member.into();
    Whereabouts { member, address: members.get(&member).cloned().unwrap_or_default(), members }
}

impl Greeter for Greetings<'_> {
    type Answer = pb::Introduction;
    type Kept = ();
    type End = Infallible;

    fn heard(&self) -> &Heard<()> {
        &self.heard
    }

    fn begin_round(&self) -> ControlFlow<Infallible, Whereabouts> {
        let Node { id, identity, .. } = self.node;
        let (address, members) = (identity.address_of(*id), members(self.node));
        ControlFlow::Continue(Whereabouts { member: (*id).into(), address, members })
    }

    fn keep_connections(&self, addresses: &BTreeSet<String>) {
        self.node.network.retain(|address| addresses.contains(address));
    }

    fn greet(&self, address: String) -> BoxFuture<'_, Option<pb::Introduction>> {
        Box::pin(async move {
            let other = greet(&self.node.network, &address, self.node.greeting()).await.ok()?;
            // After a forced recovery, a removed member can run at a seed, and list the survivors as removed.
            let is_member = members(self.node).values().any(|known| *known == address);
            let mut record = self.node.identity.record();
            if !is_member || other.founders != record.founders || other.member == record.member {
                return None;
            }
            record.merge(other.peers.clone());
            self.heard.note(whereabouts(&other), ());
            Some(other)
        })
    }
}
