//! What a member has heard of the others, and its connections to them. In memory only.

use super::{GREETING_INTERVAL, store_of};
use crate::client::{channel, reason};
use crate::config::Settings;
use crate::foreign::ForeignClusters;
use flotilla_client::{Channel, Credentials};
use flotilla_placement::pb::Greeting;
use flotilla_placement::pb::members_client::MembersClient;
use flotilla_raftstore::host::greetings::{Heard, Whereabouts};
use flotilla_raftstore::transport::grpc::GrpcTransport;
use flotilla_raftstore::{Clock, FEATURE_LEVEL, SystemClock};
use flotilla_server::context::NodeContext;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicU32;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tonic::Code;

const GREETING_TIMEOUT: Duration = Duration::from_secs(1);
/// An answer can overtake a newer greeting. So even an exchange without news is repeated after this time.
const EXCHANGE_LASTS: Duration = Duration::from_secs(5);

/// The last greeting that was answered at an address.
struct Exchange {
    at: Instant,
    own: Greeting,
    answer: Greeting,
}

/// The other members as this one sees them.
pub(crate) struct Peers {
    /// The part of this member's greeting that never changes.
    pub(crate) own: Greeting,
    pub(crate) transport: Arc<GrpcTransport>,
    /// On the leader: the feature level for which directories are to be prepared.
    pub(crate) prepare: AtomicU32,
    /// On the leader: held during a change of the members.
    pub(crate) changing: tokio::sync::Mutex<()>,
    /// The address of an earlier process that runs on a copy of this directory.
    pub(crate) original: OnceLock<String>,
    pub(crate) foreign: Mutex<ForeignClusters>,
    pub(crate) heard: Heard<Greeting>,
    credentials: Credentials,
    channels: Mutex<BTreeMap<String, Channel>>,
    exchanges: Mutex<BTreeMap<String, Exchange>>,
}

impl Peers {
    pub(crate) fn new(node: &NodeContext, own: Greeting, transport: Arc<GrpcTransport>) -> Peers {
        let (prepare, changing, original, foreign, heard, channels, exchanges) = Default::default();
        let credentials = node.credentials().clone();
        Peers {
            own,
            transport,
            prepare,
            changing,
            original,
            foreign,
            heard,
            credentials,
            channels,
            exchanges,
        }
    }

    /// Notes a greeting if it is from another member of this lineage; returns whether it is.
    pub(crate) fn record(&self, greeting: &Greeting) -> bool {
        self.foreign.lock().record_greeting(greeting, &self.own, SystemClock.now());
        if is_original(greeting, &self.own) && greeting.started_us < self.own.started_us {
            self.original.get_or_init(|| greeting.address.clone());
        }
        if greeting.lineage != self.own.lineage || greeting.member == self.own.member {
            return false;
        }
        self.transport.set_address(store_of(greeting.member), &greeting.address);
        self.heard.note(whereabouts(greeting), greeting.clone());
        true
    }

    /// The greeting of the member of this lineage at `address`. While neither side has news, their heartbeats stand
    /// for it, and no call is made.
    pub(crate) async fn exchange(&self, address: String, own: Greeting) -> Option<Greeting> {
        if let Some(answer) = self.confirmed_answer(&address, &own) {
            return Some(answer);
        }
        self.exchanges.lock().remove(&address);
        let answer = greet(self.channel(&address)?, own.clone()).await.ok();
        let answer = answer.filter(|answer| self.record(answer))?;
        let exchange = Exchange { at: Instant::now(), own, answer: answer.clone() };
        self.exchanges.lock().insert(address, exchange);
        Some(answer)
    }

    /// A member with news, or another process with its number, greets this one, which replaces what was heard.
    fn confirmed_answer(&self, address: &str, own: &Greeting) -> Option<Greeting> {
        let exchanges = self.exchanges.lock();
        let last = exchanges
            .get(address)
            .filter(|it| it.own == *own && it.at.elapsed() < EXCHANGE_LASTS)?;
        let member = last.answer.member;
        let is_up = self.transport.exchanges_heartbeats(store_of(member), GREETING_INTERVAL);
        is_up.then(|| self.heard.renew(member))?.filter(|heard| *heard == last.answer)
    }

    /// The connection to `address`, which is opened at its first use.
    pub(crate) fn channel(&self, address: &str) -> Option<Channel> {
        let mut channels = self.channels.lock();
        if !channels.contains_key(address) {
            channels.insert(address.to_owned(), channel(address, &self.credentials).ok()?);
        }
        channels.get(address).cloned()
    }

    /// Closes the connections to all but `addresses`.
    pub(crate) fn retain_channels(&self, addresses: &BTreeSet<String>) {
        self.channels.lock().retain(|address, _| addresses.contains(address));
        self.exchanges.lock().retain(|address, _| addresses.contains(address));
    }
}

pub(crate) fn whereabouts(greeting: &Greeting) -> Whereabouts {
    let Greeting { member, address, members, .. } = greeting;
    Whereabouts {
        member: *member,
        address: address.clone(),
        members: members.clone().into_iter().collect(),
    }
}

/// Whether `other` runs as the member that `own` takes itself for. Copies of a first member's directory
/// may each have drawn a lineage, and then each leads.
pub(super) fn is_original(other: &Greeting, own: &Greeting) -> bool {
    let first_and_leads = other.member == 1 && other.member_max > 0;
    (&other.cluster, other.member) == (&own.cluster, own.member)
        && (other.lineage == own.lineage || first_and_leads)
}

/// What a process with these settings says of itself while its directory is empty.
pub(crate) fn newcomer_greeting(settings: &Settings) -> Greeting {
    let seeds: BTreeSet<String> = settings.members.iter().map(ToString::to_string).collect();
    Greeting {
        address: settings.advertise_addr.to_string(),
        level: FEATURE_LEVEL,
        hold: settings.hold_feature_level,
        seeds: seeds.into_iter().collect(),
        recovers: !settings.recover_from.is_empty(),
        ..Greeting::default()
    }
}

/// Exchanges greetings. The error tells what is at the other end instead.
pub(crate) async fn greet(channel: Channel, own: Greeting) -> Result<Greeting, String> {
    match timeout(GREETING_TIMEOUT, MembersClient::new(channel).greet(own)).await {
        Ok(Ok(answer)) => Ok(answer.into_inner()),
        Ok(Err(status)) if status.code() == Code::Unimplemented => {
            Err("it is a store, or a placement that has to be upgraded first".to_owned())
        }
        Ok(Err(status)) => Err(reason(&status)),
        Err(_) => Err(format!("no answer within {} s", GREETING_TIMEOUT.as_secs())),
    }
}
