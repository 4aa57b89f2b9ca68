//! One comparison, on the store that leads the region. If its future is dropped, all replicas give up.

use super::verdict::{self, DIFFERENT, INCOMPLETE};
use super::{Shared, replica};
use crate::service::request::error;
use flotilla_client::CLUSTER_METADATA;
use flotilla_client::pb::check_step::Step;
use flotilla_client::pb::checks_client::ChecksClient;
use flotilla_client::pb::error::Kind;
use flotilla_client::{Channel, pb, simulation};
use flotilla_placement::reply::oneshot_reply;
use flotilla_raftstore::{Answer, Error, GroupDesc, GroupId, ReplicaDesc, ReplicaRole, StoreId};
use flotilla_store::kv::RegionMeta;
use flotilla_store::kv::answer::ApplyResult;
use flotilla_store::kv::check::{self, HASH_FORMAT};
use futures::StreamExt;
use futures::future::join_all;
use rand::RngExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;

/// For opening a call to another store, and for the commit of the log entry.
const SHORT_TIMEOUT: Duration = Duration::from_secs(10);

/// How fast the replicas read.
#[derive(Clone, Copy)]
pub(super) enum Pace {
    Background,
    BytesPerSecond(u64),
}

type Compared = Result<pb::RegionCheck, Box<pb::Error>>;

fn busy(group: GroupId, reason: &str) -> Box<pb::Error> {
    Box::new(error(Kind::Busy, format!("group {group} cannot be compared now: {reason}")))
}

/// Serves an administrator's request.
pub(super) async fn compare_key(shared: &Arc<Shared>, request: pb::CheckRegionRequest) -> Compared {
    let after_key = [&request.key[..], &[0]].concat();
    let Some(meta) = shared.core.machine.regions_in(&request.key, &after_key, 1).pop() else {
        return Err(Box::new(error(Kind::NotLeader, "this store has no region with that key")));
    };
    let result =
        compare(shared, meta.group, Pace::BytesPerSecond(request.bytes_per_second)).await?;
    if !result.end.is_empty() && result.end <= request.key {
        return Err(busy(meta.group, "it was split"));
    }
    Ok(result)
}

/// Compares the replicas of `group`. An error means that no replica has got a verdict.
pub(super) async fn compare(shared: &Arc<Shared>, group: GroupId, pace: Pace) -> Compared {
    let (meta, desc) = led_region(shared, group)?;
    let compared = compare_members(shared, &meta, &desc, pace).await;
    let outcome = compared.as_ref().map_or(INCOMPLETE, |result| result.outcome.as_str());
    shared.metrics.comparisons.with_label_values(&[outcome]).inc();
    compared
}

fn led_region(
    shared: &Shared,
    group: GroupId,
) -> Result<(Arc<RegionMeta>, Arc<GroupDesc>), Box<pb::Error>> {
    let core = &shared.core;
    let (Some(view), Some(meta)) = (core.store.group(group), core.machine.region_of(group)) else {
        let message = format!("this store has no replica of group {group}");
        return Err(Box::new(error(Kind::NotLeader, message)));
    };
    if !view.leading {
        let leader = view.leader.filter(|leader| leader.replica != view.record.replica);
        return Err(Box::new(core.raft_error(meta.region, &Error::NotLeader { group, leader })));
    }
    if meta.is_frozen() {
        return Err(busy(group, "a merge or a forced recovery is in progress"));
    }
    // During a rebuild one store has two members, and the second would wait for the slot of the first.
    let desc = &view.record.desc;
    if desc.is_joint() || desc.replicas.iter().any(|it| desc.is_being_replaced(it.replica)) {
        return Err(busy(group, "its members are changing"));
    }
    Ok((meta, Arc::clone(desc)))
}

async fn compare_members(
    shared: &Arc<Shared>,
    meta: &RegionMeta,
    desc: &GroupDesc,
    pace: Pace,
) -> Compared {
    let (core, group, id) = (&shared.core, meta.group, simulation::rng().random::<u64>());
    let mut members = prepare(shared, desc, id, pace).await;
    let index = propose(shared, meta, id).await?;
    if core.machine.region_of(group).is_none_or(|now| now.epoch.version != meta.epoch.version) {
        return Err(busy(group, "it was split or merged"));
    }
    ask_all(&mut members, Step::HashAt(index)).await;

    let mut replicas: Vec<_> = members.iter().map(|member| member.result.clone()).collect();
    let outcome = verdict::decide(&mut replicas);
    if outcome == DIFFERENT {
        // The majority must be one of the present voters.
        let version = core.store.group(group).map(|view| view.record.desc.membership.version);
        if version != Some(desc.membership.version) {
            return Err(busy(group, "its members have changed"));
        }
        let states: Vec<_> = replicas.iter().map(|it| (it.store, &it.state, &it.hash)).collect();
        tracing::error!(group = group.0, index, ?states, "replicas differ");
    }
    for (member, replica) in members.iter_mut().zip(&replicas) {
        member.result.state.clone_from(&replica.state);
    }
    let mut result = pb::RegionCheck {
        region: meta.region,
        group: group.0,
        start: meta.start.clone(),
        end: meta.end.clone(),
        index,
        outcome: outcome.to_owned(),
        replicas,
        note: String::new(),
    };
    ask_all(&mut members, Step::Verdict(result.clone())).await;
    result.replicas = members.into_iter().map(|member| member.result).collect();
    Ok(result)
}

/// Each store has one slot, for which a replica waits. All leaders take the slots in the order of the
/// stores' ids, so no two of them wait for each other.
async fn prepare(shared: &Arc<Shared>, desc: &GroupDesc, id: u64, pace: Pace) -> Vec<Member> {
    let (background, bytes_per_second) = match pace {
        Pace::Background => (true, 0),
        Pace::BytesPerSecond(rate) => (false, rate),
    };
    let mut replicas = desc.replicas.clone();
    replicas.sort_by_key(|replica| replica.store);
    let mut members = Vec::new();
    for replica in replicas {
        let mut member = Member::connect(shared, replica).await;
        let prepare = pb::CheckPrepare {
            group: desc.group.0,
            replica: replica.replica.0,
            id,
            format: HASH_FORMAT,
            background,
            bytes_per_second,
        };
        member.ask(Step::Prepare(prepare)).await;
        members.push(member);
    }
    members
}

/// Returns the index of the comparison's log entry.
async fn propose(shared: &Shared, meta: &RegionMeta, id: u64) -> Result<u64, Box<pb::Error>> {
    let (reply, outcome) = oneshot_reply();
    shared.core.store.propose(meta.group, check::command(id), reply);
    match timeout(SHORT_TIMEOUT, outcome).await {
        Ok(Ok(Ok(Answer::Applied(answer)))) => match ApplyResult::decode(&answer) {
            Some(ApplyResult::Written(index)) => Ok(index),
            _ => Err(busy(meta.group, "another comparison has the same log entry")),
        },
        Ok(Ok(Err(cause))) => Err(Box::new(shared.core.raft_error(meta.region, &cause))),
        _ => Err(busy(meta.group, "its log entry was not committed in time")),
    }
}

async fn ask_all(members: &mut [Member], step: Step) {
    let mut answers = Vec::new();
    for member in members {
        answers.push(member.ask(step.clone()));
    }
    join_all(answers).await;
}

/// One replica, as the leader sees it.
struct Member {
    result: pb::ReplicaCheck,
    /// `None` after an error, which `result.note` names.
    call: Option<Call>,
    step_timeout: Duration,
}

struct Call {
    steps: mpsc::Sender<pb::CheckStep>,
    replies: replica::Replies,
}

impl Member {
    async fn connect(shared: &Arc<Shared>, replica: ReplicaDesc) -> Member {
        let (call, note) = match Call::open(shared, replica.store).await {
            Ok(call) => (Some(call), String::new()),
            Err(reason) => (None, format!("its store is unreachable: {reason}")),
        };
        let result = pb::ReplicaCheck {
            store: replica.store.0,
            replica: replica.replica.0,
            voter: replica.role == ReplicaRole::Voter,
            note,
            ..pb::ReplicaCheck::default()
        };
        Member { result, call, step_timeout: shared.timeout() + 2 * replica::LAG_MAX }
    }

    /// Sends `step`, and adds the answer to the result.
    async fn ask(&mut self, step: Step) {
        let Some(mut call) = self.call.take() else { return };
        let is_verdict = matches!(step, Step::Verdict(_));
        // If the replica has given up, its reply says why.
        let _ = call.steps.try_send(pb::CheckStep { step: Some(step) });
        let result = &mut self.result;
        match timeout(self.step_timeout, call.replies.next()).await {
            Ok(Some(Ok(reply))) => {
                if is_verdict {
                    (result.file, result.note) = (reply.file, reply.note);
                    result.quarantined = reply.quarantined;
                } else {
                    (result.hash, result.records) = (reply.hash, reply.records);
                    result.bytes = reply.bytes;
                }
                self.call = Some(call);
            }
            Ok(Some(Err(status))) => result.note = status.message().to_owned(),
            Ok(None) | Err(_) => result.note = "its store did not answer".to_owned(),
        }
    }
}

impl Call {
    async fn open(shared: &Arc<Shared>, store: StoreId) -> Result<Call, String> {
        let (steps, receiver) = mpsc::channel::<pb::CheckStep>(1);
        let (stream, directory) = (ReceiverStream::new(receiver), &shared.core.directory);
        if store == directory.store() {
            let replies = replica::start(Arc::clone(shared), stream.map(Ok).boxed());
            return Ok(Call { steps, replies });
        }
        let mut request = tonic::Request::new(stream);
        let cluster = directory.cluster().to_string().parse().expect("a cluster id is ASCII");
        request.metadata_mut().insert(CLUSTER_METADATA, cluster);
        let mut client = ChecksClient::new(channel_to(shared, store)?);
        match timeout(SHORT_TIMEOUT, client.participate(request)).await {
            Ok(Ok(response)) => Ok(Call { steps, replies: response.into_inner().boxed() }),
            Ok(Err(status)) => Err(status.message().to_owned()),
            Err(_) => Err("no answer in time".to_owned()),
        }
    }
}

fn channel_to(shared: &Shared, store: StoreId) -> Result<Channel, String> {
    let address = shared.core.directory.address(store).ok_or("its address is unknown")?;
    let mut channels = shared.channels.lock();
    if let Some(channel) = channels.get(&address) {
        return Ok(channel.clone());
    }
    let channel = Channel::lazy(&address, shared.core.node.credentials())?;
    channels.insert(address, channel.clone());
    Ok(channel)
}
