//! Admin requests: describes the replicas of a group on all stores, and changes members, leaders
//! and snapshots through the store that leads the group.
//!
//! A request is routed like an operation on a key: the routes name the leader's store, a store that
//! does not lead names the leader, and busy stores are retried until the client's deadline. A
//! membership change is sent again even when its response was lost, because its operation id makes
//! it idempotent.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

use super::client::Client;
use crate::connection::{Channel, ClientContext, MESSAGE_BYTES_MAX, denial, was_not_accepted};
use crate::observer::{note_retry, observed};
use crate::pb::admin_client::AdminClient;
use crate::pb::error::Kind;
use crate::{Error, Refusal, Result, pb};

/// Pause between two attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Larger distances to ids of other groups are ignored. A group refuses ids far above its own, so
/// that one mistyped id does not use up the id space.
pub(super) const IDS_AHEAD_MAX: u64 = 1 << 31;

/// The replica id that new replicas of a group must exceed: `own` is the largest id of the group,
/// `ids` are those of the whole cluster.
#[must_use]
pub fn max_replica_id(own: u64, ids: impl IntoIterator<Item = u64>) -> u64 {
    let near = |id: &u64| *id <= own.saturating_add(IDS_AHEAD_MAX);
    ids.into_iter().filter(near).fold(own, u64::max)
}

/// The replicas of a group (or of all groups) on one store.
#[derive(Clone, Debug)]
pub struct StoreReplicas {
    /// The store.
    pub store: u64,
    /// Its replicas of the group, or why it did not answer.
    pub replicas: std::result::Result<Vec<pb::ReplicaState>, String>,
}

/// A snapshot that was created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotMade {
    /// The store that created it.
    pub store: u64,
    /// Index of the last log entry that it contains.
    pub index: u64,
    /// Its size.
    pub bytes: u64,
}

/// How one call ended.
enum CallOutcome {
    Answered(Option<pb::Error>),
    /// Not sent, or not accepted.
    Denied(Error),
    Unsent(String),
    /// Sent, but there was no response.
    Lost(String),
}

/// Admin requests to groups. All calls keep the client's deadline.
pub struct Admin<'a> {
    pub(super) client: &'a Client,
}

/// The store that an admin request is for.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum AdminTarget {
    /// The store that leads the group. After an attempt with unknown outcome, the request counts as
    /// done when this replica leads; 0 = none.
    Leader(u64),
    /// This store.
    Store(u64),
    /// This store, or the leader that it names: for a group that the routes may not have.
    #[cfg_attr(not(feature = "hosted"), expect(dead_code, reason = "only a recovery needs it"))]
    LeaderVia(u64),
}

/// What to do when a request was sent and its response was lost.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum OnLostReply {
    Retry,
    Unknown,
}

impl Client {
    /// Admin requests to this cluster.
    pub fn admin(&self) -> Admin<'_> {
        Admin { client: self }
    }
}

impl Admin<'_> {
    /// Describes `group` on every store: its replica there, no replica, or why the store does not
    /// answer.
    ///
    /// # Errors
    /// [`Error::Unavailable`] when no server can list the stores.
    pub async fn describe(&self, group: u64) -> Result<Vec<StoreReplicas>> {
        observed!(self.client, "admin_describe", {
            let deadline = Instant::now() + self.client.timeout();
            self.describe_on(self.client.routes_in("", "\0").await?.stores, group, deadline).await
        })
    }

    pub(super) async fn describe_on(
        &self,
        mut stores: Vec<pb::Store>,
        group: u64,
        deadline: Instant,
    ) -> Result<Vec<StoreReplicas>> {
        stores.sort_by_key(|store| store.store);
        let ask = stores.into_iter().map(|store| async move {
            let request = self.client.request(pb::DescribeRequest { group });
            let asked =
                timeout_at(deadline, describe_at(&self.client.router().context, &store, request))
                    .await;
            let replicas = match asked {
                Ok(Err(error)) if error.is_denied() => return Err(error),
                Ok(answer) => answer.map_err(|error| error.message().to_owned()),
                Err(_) => Err("no answer in time".to_owned()),
            };
            Ok(StoreReplicas { store: store.store, replicas })
        });
        futures::future::try_join_all(ask).await
    }

    /// Wraps a message for one call and names the cluster in its metadata.
    pub(crate) fn request<T>(&self, message: T) -> tonic::Request<T> {
        self.client.request(message)
    }

    /// Changes the members of `request.group`. Repeating the same operation id has no further
    /// effect.
    ///
    /// # Errors
    /// [`Error::NotApplied`] with [`Refusal::Refused`] when it cannot be; the others as for a
    /// write.
    pub async fn change_members(&self, request: pb::ChangeMembersRequest) -> Result<()> {
        observed!(self.client, "admin_change_members", {
            let group = request.group;
            // With an async closure that borrows, the compiler cannot show that this future is `Send`.
            let client = self.client.clone();
            let send = move |channel| {
                let mut admin = AdminClient::new(channel);
                let request = client.request(request.clone());
                async move {
                    admin.change_members(request).await.map(|answer| answer.into_inner().error)
                }
            };
            self.send_request(group, AdminTarget::Leader(0), OnLostReply::Retry, send).await
        })
    }

    /// Creates a snapshot of `group`, on its leader or on `store`.
    ///
    /// # Errors
    /// As [`Admin::change_members`].
    pub async fn snapshot(&self, group: u64, store: Option<u64>) -> Result<SnapshotMade> {
        observed!(self.client, "admin_snapshot", {
            let made = std::sync::Mutex::new(pb::SnapshotResponse::default());
            let store = store.unwrap_or_default();
            let send = async |channel| {
                let mut admin = AdminClient::new(channel);
                let request = self.client.request(pb::SnapshotRequest { group, store });
                admin.snapshot(request).await.map(|answer| {
                    let mut answer = answer.into_inner();
                    let error = answer.error.take();
                    *made.lock().expect("nobody panics with it") = answer;
                    error
                })
            };
            let target =
                if store == 0 { AdminTarget::Leader(0) } else { AdminTarget::Store(store) };
            self.send_request(group, target, OnLostReply::Unknown, send).await?;
            let pb::SnapshotResponse { store, index, bytes, .. } =
                made.into_inner().expect("nobody panics with it");
            Ok(SnapshotMade { store, index, bytes })
        })
    }

    /// Transfers the leadership of `group` to the replica `to`. Returns when that replica leads.
    ///
    /// # Errors
    /// As [`Admin::change_members`].
    pub async fn transfer_leader(&self, group: u64, to: u64) -> Result<()> {
        observed!(self.client, "admin_transfer_leader", {
            let send = async |channel| {
                let mut admin = AdminClient::new(channel);
                let request = self.client.request(pb::TransferLeaderRequest { group, to });
                admin.transfer_leader(request).await.map(|answer| answer.into_inner().error)
            };
            self.send_request(group, AdminTarget::Leader(to), OnLostReply::Unknown, send).await
        })
    }

    /// Sends a request about `group` to its target and retries until the deadline.
    pub(crate) async fn send_request(
        &self,
        group: u64,
        target: AdminTarget,
        on_lost_reply: OnLostReply,
        send: impl AsyncFn(Channel) -> std::result::Result<Option<pb::Error>, tonic::Status>,
    ) -> Result<()> {
        let deadline = Instant::now() + self.client.timeout();
        let mut last = Error::unavailable("no store was asked");
        let mut hint: Option<String> = None;
        // An earlier attempt may have been applied although its response does not say so.
        let mut maybe_applied = false;
        for attempt in 0.. {
            let address = match hint.take() {
                Some(address) => address,
                None => {
                    let found = self.address_for(group, target, attempt, deadline).await;
                    found.map_err(|error| or_unknown(maybe_applied, error))?
                }
            };
            match call_once(&self.client.router().context, &address, deadline, &send).await {
                CallOutcome::Answered(None) => return Ok(()),
                CallOutcome::Answered(Some(error)) => {
                    let leader = error.leader.clone().unwrap_or_default();
                    if maybe_applied
                        && leader.replica != 0
                        && target == AdminTarget::Leader(leader.replica)
                    {
                        return Ok(());
                    }
                    maybe_applied |= error.kind() == Kind::Unknown;
                    last = refusal(&address, &error)
                        .map_err(|error| or_unknown(maybe_applied, error))?;
                    let to_leader =
                        !matches!(target, AdminTarget::Store(_)) && !leader.address.is_empty();
                    hint = to_leader.then_some(leader.address);
                }
                CallOutcome::Denied(denial) => return Err(or_unknown(maybe_applied, denial)),
                // An attempt that only the deadline cut off says less than the error before it.
                CallOutcome::Unsent(_) if attempt > 0 && Instant::now() >= deadline => break,
                CallOutcome::Unsent(why) => last = Error::unavailable(why),
                CallOutcome::Lost(why) => {
                    maybe_applied = true;
                    last = Error::unknown(why);
                    if on_lost_reply == OnLostReply::Unknown {
                        return Err(last);
                    }
                }
            }
            // A request that is sent just before the deadline would end with an unknown outcome.
            if Instant::now() + 2 * RETRY_PAUSE >= deadline {
                break;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
            note_retry();
        }
        Err(or_unknown(maybe_applied, last))
    }

    /// The address for an attempt: of the store that the routes name as leader, then of the others
    /// in turn.
    async fn address_for(
        &self,
        group: u64,
        target: AdminTarget,
        attempt: usize,
        deadline: Instant,
    ) -> Result<String> {
        let is_store_named = matches!(target, AdminTarget::Store(_) | AdminTarget::LeaderVia(_));
        // The routes of one key come with all stores.
        let keys = (Bytes::new(), Bytes::from_static(if is_store_named { b"\0" } else { b"" }));
        let routes = self.client.router().fetch(&keys, deadline).await?;
        let address = |store: u64| {
            routes.stores.iter().find(|known| known.store == store).map(|s| s.address.clone())
        };
        if let AdminTarget::Store(store) | AdminTarget::LeaderVia(store) = target {
            let Some(store) = routes.stores.iter().find(|known| known.store == store) else {
                let message = format!("store {store} is unknown: `kv stores` lists the stores");
                return Err(Error::NotApplied { kind: Refusal::Refused, message });
            };
            let is_shared = |other: &pb::Store| other != store && other.address == store.address;
            if routes.stores.iter().any(is_shared) {
                let request = self.client.request(pb::DescribeRequest { group });
                let asked = describe_at(&self.client.router().context, store, request);
                // If nobody answers, the request fails in the same way, and is repeated.
                if let Ok(Err(error @ Error::NotApplied { .. })) = timeout_at(deadline, asked).await
                {
                    return Err(error);
                }
            }
            return Ok(store.address.clone());
        }
        let Some(region) = routes.regions.iter().find(|region| region.group == group) else {
            let message = format!("group {group} is unknown: `kv regions` lists the groups");
            return Err(Error::NotApplied { kind: Refusal::Refused, message });
        };
        let mut stores: Vec<u64> = region.replicas.iter().map(|r| r.store).collect();
        stores.sort_by_key(|store| *store != region.leader_store);
        let to_leader = stores.contains(&region.leader_store);
        if !to_leader && region.leader_store != 0 {
            stores.insert(0, region.leader_store);
        }
        let store = stores.get(attempt % stores.len().max(1)).copied().unwrap_or_default();
        let unknown = || Error::unavailable(format!("nobody knows the address of store {store}"));
        address(store).ok_or_else(unknown)
    }
}

async fn call_once(
    context: &ClientContext,
    address: &str,
    deadline: Instant,
    send: &impl AsyncFn(Channel) -> std::result::Result<Option<pb::Error>, tonic::Status>,
) -> CallOutcome {
    let channel = match timeout_at(deadline, context.admin_channel(address)).await {
        Ok(Ok(channel)) => channel,
        Ok(Err(why)) => return CallOutcome::Unsent(why),
        Err(_) => return CallOutcome::Unsent(format!("cannot connect to {address} in time")),
    };
    match timeout_at(deadline, send(channel)).await {
        Ok(Ok(error)) => CallOutcome::Answered(error),
        Ok(Err(status)) if was_not_accepted(&status) => match denial(&status) {
            Some(denial) => CallOutcome::Denied(denial),
            None => CallOutcome::Unsent(format!("{address}: {}", status.message())),
        },
        Ok(Err(status)) => CallOutcome::Lost(format!("{address}: {}", status.message())),
        Err(_) => CallOutcome::Lost(format!("{address}: no answer")),
    }
}

/// Turns `error` into [`Error::Unknown`] when an earlier attempt may have been applied.
fn or_unknown(maybe_applied: bool, error: Error) -> Error {
    match error {
        Error::Unknown { .. } => error,
        error if !maybe_applied => error,
        error => Error::unknown(format!(
            "an earlier attempt may have been carried out; since then: {}",
            error.message()
        )),
    }
}

/// Classifies an error response: `Err` ends the request, `Ok` is the error to report when time is
/// up.
fn refusal(address: &str, error: &pb::Error) -> Result<Error> {
    let message = format!("{address}: {}", error.message);
    match Refusal::from_pb(error.kind()) {
        Some(Refusal::Refused) => {
            let message = error.message.clone();
            Err(Error::NotApplied { kind: Refusal::Refused, message })
        }
        Some(kind) => Ok(Error::NotApplied { kind, message }),
        None if error.kind() == Kind::Invalid => Err(Error::invalid(error.message.clone())),
        None => Ok(Error::unknown(message)),
    }
}

async fn describe_at(
    context: &ClientContext,
    pb::Store { store, address, .. }: &pb::Store,
    request: tonic::Request<pb::DescribeRequest>,
) -> Result<Vec<pb::ReplicaState>> {
    // The description of tens of thousands of replicas takes several MiB.
    let admin = AdminClient::new(context.admin_channel(address).await.map_err(Error::unavailable)?);
    let answer = admin.max_decoding_message_size(MESSAGE_BYTES_MAX).describe(request).await;
    let failed = |status| denial(&status).unwrap_or_else(|| Error::unavailable(status.message()));
    let answer = answer.map_err(failed)?.into_inner();
    // A store with a new disk has a new id, and often the address of the old store.
    if answer.store != *store {
        let message = format!("{address} is now store {}, not store {store}", answer.store);
        return Err(Error::NotApplied { kind: Refusal::Refused, message });
    }
    Ok(answer.replicas)
}
