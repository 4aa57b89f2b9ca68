//! A layer over all routes that has requests answered by a confirmed leader, whichever member gets
//! them. A follower passes them on unread, gRPC and HTTP alike; so callers need not know who leads.

use super::MemberState;
use crate::members::member_of;
use crate::relay::{pass_on, refusal};
use axum::extract::{Request, State};
use axum::http::HeaderValue;
use axum::middleware::Next;
use axum::response::Response;
use flotilla_client::{refer_to_stores, settled_status};
use flotilla_placement::pb::HeartbeatResponse;
use flotilla_placement::replicated::Unavailable;
use flotilla_server::relay::FORWARDED;
use flotilla_server::router::is_grpc;
use rand::seq::IteratorRandom;
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;

/// How often a request that was passed on looks whether its leader still leads.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// So many addresses fit into the 8 KiB of metadata that gRPC clients take.
const REFERRED_STORES_MAX: usize = 16;

/// Whether every member answers for itself.
fn is_local(path: &str) -> bool {
    const PAGES: [&str; 7] =
        ["/", "/planned-stop", "/livez", "/readyz", "/healthz", "/status", "/metrics"];
    const CALLS: [&str; 7] = [
        "/grpc.health.",
        "/flotilla.raftstore.",
        "/flotilla.placement.v1.Members/Greet",
        "/flotilla.placement.v1.Survivor/",
        "/flotilla.placement.v1.Witness/",
        "/flotilla.kv.v1.Kv/Call",
        "/flotilla.kv.v1.Kv/Stream",
    ];
    PAGES.contains(&path)
        || CALLS.iter().any(|prefix| path.starts_with(prefix))
        || [".js", ".css"].iter().any(|suffix| path.ends_with(suffix))
}

pub(crate) async fn to_leader(
    State(shared): State<Arc<MemberState>>,
    request: Request,
    next: Next,
) -> Response {
    if is_local(request.uri().path()) {
        return next.run(request).await;
    }
    let grpc = is_grpc(request.headers());
    let wants_routes = request.uri().path() == "/flotilla.kv.v1.Kv/Routes";
    let is_from_store = request.uri().path().starts_with("/flotilla.placement.v1.Placement/");
    let answer = match shared.leader().filter(|leader| *leader != shared.member) {
        Some(leader) if !request.headers().contains_key(FORWARDED) => {
            forward(&shared, leader, request).await
        }
        _ => match shared.confirm_leader().await {
            Ok(()) => {
                match shared.suspension().or_else(|| shared.old_map()).filter(|_| !is_from_store) {
                    Some(reason) => return refusal(settled_status(reason), grpc),
                    None => Ok(next.run(request).await),
                }
            }
            Err(reason) => Err(settled_status(reason.to_string())),
        },
    };
    answer.unwrap_or_else(|status| {
        refusal(if wants_routes { shared.with_stores(status) } else { status }, grpc)
    })
}

async fn forward(
    shared: &MemberState,
    leader: u64,
    mut request: Request,
) -> Result<Response, Status> {
    let lost = format!("placement's leader, member {leader}, does not answer");
    let channel =
        shared.peers.heard.address(leader).and_then(|address| shared.peers.channel(&address));
    let channel = channel.ok_or_else(|| settled_status(&lost))?;
    request.headers_mut().insert(FORWARDED, HeaderValue::from_static("1"));
    let deposed = async {
        while shared.leader() == Some(leader) {
            tokio::time::sleep(LEADER_POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        answer = pass_on(&shared.node, channel, request, &lost) => answer,
        () = deposed => Err(Status::unavailable(&lost)),
    }
}

impl MemberState {
    /// Adds some stores to `status`, so that a new client finds its routes without a leader.
    fn with_stores(&self, mut status: Status) -> Status {
        let stores = self.replicated.read(|map| {
            let stores =
                map.stores.iter().filter(|(id, r)| !r.lost && map.regions.replicas_on(**id) > 0);
            let addresses = stores.map(|(_, record)| record.address.clone());
            addresses.sample(&mut rand::rng(), REFERRED_STORES_MAX)
        });
        refer_to_stores(&mut status, &self.cluster.to_string(), &stores);
        status
    }

    /// The member that leads, as far as this one knows.
    pub(crate) fn leader(&self) -> Option<u64> {
        Some(member_of(self.replicated.view()?.leader?.store))
    }

    /// Whether requests to this member are answered, here or by its leader.
    pub(crate) fn check_serving(&self) -> Result<(), Unavailable> {
        self.suspension().map_or(Ok(()), |reason| Err(Unavailable(reason)))?;
        let follows = self.leader().is_some_and(|leader| leader != self.member);
        if follows && self.replicated.read(|map| map.cluster.is_some()) {
            return Ok(());
        }
        self.replicated.check_ready()
    }

    /// Has a quorum confirm that this member leads. Afterwards its map is not older than this call,
    /// and all its observations are of its present term.
    pub(crate) async fn confirm_leader(&self) -> Result<(), Unavailable> {
        self.replicated.check_ready()?;
        self.replicated.read_barrier().await?;
        self.follow_term();
        self.replicated.check_ready()
    }

    /// Adds what the members have to say to the answer to a heartbeat. Its orders are withheld if the
    /// leadership has ended while it was made.
    pub(super) async fn answer_in_term(
        &self,
        heartbeat: impl Future<Output = Result<HeartbeatResponse, Status>>,
    ) -> Result<HeartbeatResponse, Status> {
        let term = *self.observed_term.lock();
        let mut answer = heartbeat.await?;
        if term.is_none() || self.replicated.leader_term() != term {
            return Err(Status::unavailable("this placement member has just lost its leadership"));
        }
        answer.prepare = self.ask_members_to_prepare(answer.prepare);
        if self.replicated.read(|map| map.members.len() > 1) {
            answer.placement = self.members().into_iter().map(|member| member.address).collect();
        }
        Ok(answer)
    }

    /// Forgets what was observed under another leadership. Stores have reported to another member
    /// since: they would count as silent, and their replicas be replaced.
    pub(super) fn follow_term(&self) {
        let mut observed_term = self.observed_term.lock();
        let term = self.replicated.leader_term();
        // A follower hears no store, and so never takes one for down.
        if term.is_none() || *observed_term != term {
            let mut driver = self.driver();
            driver.restart(self.now());
            driver.set_term(term.unwrap_or_default());
            *observed_term = term;
        }
    }
}
