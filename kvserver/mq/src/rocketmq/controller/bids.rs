//! The three requests with which a RocketMQ broker learns its role.
//!
//! A broker that starts registers. If the answer names no master, it sends a heartbeat and bids for
//! the role, every 5 s. A running broker asks for the replica information every 5 s. These requests
//! also drive a takeover, so that needs no job of its own.

use super::{Controller, old, wire};
use crate::election::State;
use crate::rocketmq::name_server::room_of_zone;
use crate::rocketmq::remoting::code::SUCCESS;
use crate::rocketmq::remoting::{Command, Connection};
use flotilla_client::mq::{MqError, MqResult, pb};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

/// How often, and after what pause, a bid looks for the broker's heartbeat and for a decision.
const ELECTION_LOOKS: usize = 20;
const ELECTION_PAUSE: Duration = Duration::from_millis(50);
/// A master that no gate hears has so long to accept a connection, and then to answer.
const DIAL_TIMEOUT: Duration = Duration::from_millis(500);
const GET_RUNTIME_INFO: i32 = 28;
/// How long a bid waits for the replacement of an absent master.
const REPLACEMENT_WAIT: Duration = Duration::from_millis(500);
/// How long the gate tries that replacement. It outlasts the session of a dead observer.
const REPLACEMENT_TIME: Duration = Duration::from_secs(10);

/// The broker that sends `request`. `address` is the name of the field with its address.
pub(super) fn join_request(request: &Command, address: &str) -> MqResult<pb::JoinBrokerSetRequest> {
    Ok(pb::JoinBrokerSetRequest {
        cluster: request.field("clusterName")?,
        set: request.field("brokerName")?,
        id: request.field("brokerId")?,
        address: request.field(address)?,
        room: room_of_zone(request.text("brokerName")?, request.text_or_empty("__ZONE_NAME")),
        ..Default::default()
    })
}

impl Controller {
    /// Returns the set after a step of its takeover. If the set still waits, and its master runs under
    /// the old controller, it also returns that controller's record.
    pub(super) async fn advance(
        &self,
        state: State,
    ) -> MqResult<(pb::BrokerSet, Option<pb::BrokerSet>)> {
        let (set, old) = old::advance(&self.context, &self.election, &self.registry, state).await?;
        let has_master = |old: &pb::BrokerSet| old.member(old.master).is_some_and(|it| it.alive);
        let old = old.filter(|old| set.takeover.is_some() && has_master(old));
        Ok((set, old))
    }

    pub(super) async fn register(&self, request: &Command) -> MqResult<Command> {
        let join = join_request(request, "brokerAddress")?;
        let mut register =
            |state: &mut State| state.admit(&join).map(|()| state.fence_proposals(join.id));
        let state = State::update(&self.context.kv, &join.set, &mut register).await?;
        let mut set = state.describe();
        if set.takeover.is_some()
            && let (_, Some(old)) = self.advance(state).await?
            && old.master != join.id
        {
            return Ok(wire::roles(SUCCESS, &old));
        }
        // Without a master in the answer the broker sends a heartbeat, and asks for an election.
        // After a power cut, old opinions can still call the master alive.
        if !self.hears(&set.name, set.master) || set.member(set.master).is_some_and(|it| !it.alive)
        {
            set.master = 0;
        }
        Ok(wire::roles(SUCCESS, &set))
    }

    pub(super) async fn replica_info(&self, request: &Command) -> MqResult<Command> {
        let name = request.text("brokerName")?;
        let set = self.election.get(name).await?;
        if set.takeover.is_none() {
            return Ok(wire::roles(SUCCESS, &set));
        }
        let (set, old) = self.advance(State::read(&self.context.kv, name).await?).await?;
        Ok(wire::roles(SUCCESS, &old.unwrap_or(set)))
    }

    pub(super) async fn elect(&self, request: &Command) -> MqResult<Command> {
        let name = request.text("brokerName")?;
        let id = u64::try_from(request.optional::<i64>("brokerId")?.unwrap_or(-1)).ok();
        let designated = request.optional("designateElect")?.unwrap_or(false);
        let epoch_before = self.election.get(name).await?.epoch;
        if let Some(id) = id.filter(|_| !designated)
            && let Some(answer) = self.prepare_bid(request, name, id).await?
        {
            return Ok(answer);
        }
        let bid = |state: &mut State| {
            let Some(id) = id else { return Ok(()) };
            state.check_cluster(request.text("clusterName")?)?;
            let bid =
                if designated { state.appoint(id, epoch_before) } else { state.elect_first(id) };
            bid.map_err(|error| MqError::refused(error.message))
        };
        // The observers have not published the first heartbeat yet, and a refused broker waits for 5 s.
        for _ in 0..ELECTION_LOOKS {
            let set = self.election.update(name, bid).await?;
            if set.master != 0 && set.epoch == epoch_before {
                return Ok(master_exists(&set));
            } else if set.master != 0 {
                return Ok(wire::elected(SUCCESS, &set));
            }
            sleep(ELECTION_PAUSE).await;
        }
        let code = if id.is_some() { wire::ELECTION_FAILED } else { wire::MASTER_NOT_AVAILABLE };
        Ok(Command::error(code, format!("no broker of {name} is both heard and in sync")))
    }

    /// Elects a master by a takeover or after a power cut. Returns the answer if the takeover waits.
    async fn prepare_bid(
        &self,
        request: &Command,
        name: &str,
        id: u64,
    ) -> MqResult<Option<Command>> {
        let state = State::read(&self.context.kv, name).await?;
        state.check_cluster(request.text("clusterName")?)?;
        let is_first = state.needs_first_master();
        let may_succeed = state.set.in_sync.contains(&id) && state.set.master != id;
        if state.set.member(id).is_none() || state.set.has_leases() || !(is_first || may_succeed) {
            return Ok(None);
        }
        // The broker has sent its heartbeat just before, without waiting for an answer.
        for _ in 0..ELECTION_LOOKS / 2 {
            if !self.hears(name, id) {
                sleep(ELECTION_PAUSE).await;
            }
        }
        if !is_first {
            self.replace_absent_master(&state.set).await;
            return Ok(None);
        }
        Ok(match self.advance(state).await? {
            (_, Some(old)) if old.master != id => Some(master_exists(&old)),
            (set, _) => set.takeover.map(|takeover| {
                let remark = format!("{name} waits: {}; see `kv status`", takeover.waiting_for);
                Command::error(wire::ELECTION_FAILED, remark)
            }),
        })
    }

    async fn replace_absent_master(&self, set: &pb::BrokerSet) {
        if let Some(master) = set.member(set.master)
            && (self.hears(&set.name, master.id) || self.responds(&master.address).await)
        {
            return;
        }
        // After a power cut, the opinion of a gate that has not returned still calls the master alive,
        // until its session expires. The broker does not bid again once it is told a master. So the
        // attempts continue after the answer, and the broker then gets its role by a push.
        let (election, name, epoch) = (Arc::clone(&self.election), set.name.clone(), set.epoch);
        let (running, ended) = oneshot::channel::<()>();
        let attempts = async move {
            let _running = running;
            let elect = |state: &mut State| {
                state.elect_returned(epoch, &election.observers.reports(&name));
                Ok(())
            };
            while !election.update(&name, elect).await.is_ok_and(|set| set.epoch != epoch) {
                sleep(ELECTION_PAUSE).await;
            }
        };
        self.context.spawn(async move { _ = timeout(REPLACEMENT_TIME, attempts).await });
        _ = timeout(REPLACEMENT_WAIT, ended).await;
    }

    /// The port of a hung process still accepts connections. A rejection of the request is a response.
    async fn responds(&self, address: &str) -> bool {
        let opened = Connection::open_with(address, REPLACEMENT_TIME, &self.context.settings);
        let Ok(Ok(connection)) = timeout(DIAL_TIMEOUT, opened).await else { return false };
        let mut connection = connection.charged_to(&self.context);
        timeout(DIAL_TIMEOUT, connection.call(Command::new(GET_RUNTIME_INFO))).await.is_ok()
    }

    /// Whether this gate has recently received a heartbeat from the member.
    fn hears(&self, set: &str, id: u64) -> bool {
        self.election.observers.reports(set).iter().any(|report| report.id == id)
    }
}

fn master_exists(set: &pb::BrokerSet) -> Command {
    let remark = format!("broker {} is the master of {} already", set.master, set.name);
    Command { remark, ..wire::elected(wire::MASTER_STILL_EXISTS, set) }
}
