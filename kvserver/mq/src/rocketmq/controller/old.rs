//! The old controller during a takeover: its record as evidence, and the guard against its failover.

use super::wire;
use crate::context::{Context, now_ms};
use crate::election::{Election, Findings, OldController, State};
use crate::registry::Registry;
use crate::rocketmq::remoting::{Command, Connection, connect};
use flotilla_client::mq::{MqError, MqResult, pb};
use futures::future;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;
use tokio::time::timeout;

/// A broker's request must be answered within 2.5 s, also if the old controller is silent.
const READ_TIMEOUT: Duration = Duration::from_millis(1_200);
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);
/// The start of 2025, in seconds since 1970.
const CLOCK_START: u64 = 1_735_689_600;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Records {
    replicas_info_table: BTreeMap<String, Record>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Record {
    master_broker_id: Option<i64>,
    master_epoch: u64,
    sync_state_set_epoch: u64,
    in_sync_replicas: Vec<Replica>,
    not_in_sync_replicas: Vec<Replica>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Replica {
    broker_id: u64,
    broker_address: String,
    #[serde(default)]
    alive: Option<bool>,
}

impl Record {
    fn into_set(self, name: &str) -> pb::BrokerSet {
        let in_sync = self.in_sync_replicas.iter().map(|replica| replica.broker_id).collect();
        let replicas = self.in_sync_replicas.into_iter().chain(self.not_in_sync_replicas);
        let members = replicas.map(|Replica { broker_id, broker_address, alive }| pb::SetMember {
            id: broker_id,
            address: broker_address,
            // If the controller does not say so, the takeover waits until it is stopped.
            alive: alive.unwrap_or(true),
            ..Default::default()
        });
        pb::BrokerSet {
            name: name.to_owned(),
            master: self.master_broker_id.and_then(|id| id.try_into().ok()).unwrap_or(0),
            epoch: self.master_epoch,
            in_sync,
            in_sync_epoch: self.sync_state_set_epoch,
            members: members.collect(),
            ..Default::default()
        }
    }
}

/// The old controller's records of the sets `names`, without their cluster. Only its leader has them.
pub(crate) async fn read(
    context: &Context,
    controllers: &[String],
    names: &[&str],
    limit: Duration,
) -> MqResult<BTreeMap<String, pb::BrokerSet>> {
    let mut reads = Vec::new();
    for address in controllers {
        reads.push(Box::pin(read_through(context, address, names, limit)));
    }
    match reads.is_empty() {
        true => Ok(BTreeMap::new()),
        false => Ok(future::select_ok(reads).await?.0),
    }
}

async fn read_through(
    context: &Context,
    address: &str,
    names: &[&str],
    limit: Duration,
) -> MqResult<BTreeMap<String, pb::BrokerSet>> {
    records(&mut leader(context, address, limit).await?, names).await
}

/// Connects to the leader of the old controller that has a member at `address`.
async fn leader(context: &Context, address: &str, limit: Duration) -> MqResult<Connection> {
    let mut connection =
        Connection::open_with(address, limit, &context.settings).await?.charged_to(context);
    let metadata = connection.call(Command::new(wire::GET_METADATA)).await?.ok()?;
    if metadata.text_or_empty("group") == context.kv.cluster_id() {
        return Err(MqError::invalid(format!(
            "{address} is a gate of this cluster: give the address of the old controller"
        )));
    }
    if metadata.text_or_empty("isLeader") == "true" {
        return Ok(connection);
    }
    match metadata.text_or_empty("controllerLeaderAddress") {
        "" => Err(MqError::unavailable(format!("{address} knows no leader"))),
        leader => {
            Ok(Connection::open_with(leader, limit, &context.settings).await?.charged_to(context))
        }
    }
}

async fn records(
    leader: &mut Connection,
    names: &[&str],
) -> MqResult<BTreeMap<String, pb::BrokerSet>> {
    let request = Command::new(wire::GET_IN_SYNC_DATA).with_json(&names);
    let records: Records = leader.call(request).await?.ok()?.json()?;
    let sets = records.replicas_info_table.into_iter();
    Ok(sets.map(|(name, record)| (name.clone(), record.into_set(&name))).collect())
}

/// Keeps the old controller from replacing a running master that has moved before its slaves.
/// `heartbeat` comes from the member `id` of `set`.
///
/// The old controller misses that master after 10 s, and promotes an in-sync slave. It does not tell
/// the master. The master loses the slave's connection, and acknowledges messages alone until it next
/// asks for its role. Then it truncates them. So the gate removes the slaves from the old in-sync set.
pub(super) async fn prevent_failover(
    context: &Context,
    set: &pb::BrokerSet,
    id: u64,
    heartbeat: &Command,
) {
    let controllers = set.takeover.iter().flat_map(|takeover| &takeover.controllers);
    let leaders = Vec::from_iter(controllers.map(|it| Box::pin(leader(context, it, READ_TIMEOUT))));
    if leaders.is_empty() {
        return;
    }
    let shrunk = async {
        let mut leader = future::select_ok(leaders).await?.0;
        let Some(old) = records(&mut leader, &[&set.name]).await?.remove(&set.name) else {
            return Ok(false);
        };
        let is_heard = |id| old.member(id).is_some_and(|member| member.alive);
        let has_rival = old.in_sync.iter().any(|&other| other != id && is_heard(other));
        if old.master != id || !is_heard(id) || !has_rival {
            return Ok(false);
        }
        let shrink = Command::new(wire::ALTER_IN_SYNC)
            .with("brokerName", &set.name)
            .with("masterBrokerId", id)
            .with("masterEpoch", old.epoch)
            .with_json(&wire::InSync { ids: vec![id], epoch: old.in_sync_epoch });
        leader.call(shrink).await?.ok()?;
        // For a few seconds the master can still put its slaves back. The copy of its heartbeat
        // leaves the time to remove them again.
        let copy = Command { fields: heartbeat.fields.clone(), ..Command::new(heartbeat.code) };
        leader.call(copy).await.map(|_| true)
    };
    // The next heartbeat repeats an attempt that has failed. Another gate may have been faster.
    match timeout(READ_TIMEOUT, shrunk).await {
        Ok(Ok(true)) => tracing::info!(
            set = set.name,
            master = id,
            "the master has moved first: its slaves have left the old controller's in-sync set"
        ),
        Ok(Ok(false)) => {}
        failed => tracing::debug!(set = set.name, ?failed, "the old in-sync set is unchanged"),
    }
}

async fn refuses_connections(context: &Context, address: &str) -> bool {
    let dialled = timeout(PROBE_TIMEOUT, connect(address, &context.settings)).await;
    matches!(dialled, Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused)
}

async fn ask(context: &Context, set: &pb::BrokerSet) -> OldController {
    let controllers = set.takeover.as_ref().map_or(&[][..], |takeover| &takeover.controllers);
    if controllers.is_empty() {
        return OldController::Absent;
    }
    let names = [set.name.as_str()];
    let why = match timeout(READ_TIMEOUT, read(context, controllers, &names, READ_TIMEOUT)).await {
        Ok(Ok(mut records)) => match records.remove(&set.name) {
            Some(record) => {
                let record = pb::BrokerSet { cluster: set.cluster.clone(), ..record };
                return OldController::Answered(Box::new(record));
            }
            None => "it has no record of the set".to_owned(),
        },
        Ok(Err(error)) => format!("{:.200}", error.message),
        Err(_) => format!("no answer within {READ_TIMEOUT:?}"),
    };
    let probes = Vec::from_iter(controllers.iter().map(|it| refuses_connections(context, it)));
    let stopped = !future::join_all(probes).await.contains(&false);
    if stopped { OldController::Stopped } else { OldController::Unreachable(why) }
}

/// The brokers of this name in the current routes.
pub(crate) async fn routes(registry: &Registry, name: &str) -> MqResult<Vec<pb::RegisteredBroker>> {
    registry.read(|view| view.sets.get(name).map_or_else(Vec::new, |set| set.brokers.clone())).await
}

/// Collects the evidence for the set of `state`, and applies it. Returns the set, and the old
/// controller's record if that has answered.
pub(crate) async fn advance(
    context: &Context,
    election: &Election,
    registry: &Registry,
    state: State,
) -> MqResult<(pb::BrokerSet, Option<pb::BrokerSet>)> {
    let name = &state.set.name;
    let mut reports = election.observers.reports(name);
    reports.extend(state.opinions.reports());
    let findings = Findings {
        reports,
        routes: routes(registry, name).await?,
        controller: ask(context, &state.set).await,
        // No request shows a broker's in-sync epoch. It grows by less than 1 per second on average.
        in_sync_epoch: (now_ms() / 1_000).saturating_sub(CLOCK_START),
    };
    let set = election.update(name, |state| state.take_over(&findings)).await?;
    if state.set.takeover.is_some() && set.takeover.is_none() {
        tracing::info!(set = name, set.master, set.epoch, "a broker set is taken over");
    }
    match findings.controller {
        OldController::Answered(old) => Ok((set, Some(*old))),
        _ => Ok((set, None)),
    }
}
