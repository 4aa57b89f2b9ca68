//! Answers the calls of other members.

use super::directory::Order;
use super::error::Error;
use super::identity::{Identity, Peer, cluster_bytes};
use super::pb::{self, members_server::Members, members_server::MembersServer};
use super::requests::Node;
use super::sessions::Header;
use super::settings::check_address;
use crate::GroupId;
use crate::transport::grpc::ENVELOPE_BYTES_MAX;
use futures::future::join_all;
use std::sync::{Arc, OnceLock};
use tonic::{Request, Response, Status};

#[derive(Clone)]
pub(super) struct MemberService {
    pub identity: Arc<Identity>,
    /// The setting of this name.
    pub create: Vec<String>,
    /// Set when the store runs. Founders greet each other before that.
    pub node: Arc<OnceLock<Arc<Node>>>,
}

impl MemberService {
    pub fn server(&self) -> MembersServer<Self> {
        MembersServer::new(self.clone()).max_decoding_message_size(ENVELOPE_BYTES_MAX)
    }

    fn node(&self) -> Result<&Node, Status> {
        self.node.get().map(|node| &**node).ok_or_else(|| Status::unavailable("it is starting"))
    }

    fn introduction(&self) -> Response<pb::Introduction> {
        let record = self.identity.record();
        let peer = |(member, peer): (&u32, &Peer)| pb::Peer {
            member: *member,
            address: peer.address.clone(),
            removed: peer.removed,
        };
        Response::new(pb::Introduction {
            member: record.member,
            token: record.token,
            create: self.create.clone(),
            founders: record.founders.clone(),
            peers: record.peers.iter().map(peer).collect(),
        })
    }
}

#[tonic::async_trait]
impl Members for MemberService {
    async fn greet(
        &self,
        request: Request<pb::GreetRequest>,
    ) -> Result<Response<pb::Introduction>, Status> {
        let pb::GreetRequest { cluster, member, address } = request.into_inner();
        check_address("address", &address).map_err(Status::failed_precondition)?;
        {
            let mut record = self.identity.record();
            if record.cluster().map(cluster_bytes) == Some(cluster) && member != record.member {
                record.set_address(member, &address);
            }
        }
        Ok(self.introduction())
    }

    async fn join(
        &self,
        request: Request<pb::JoinRequest>,
    ) -> Result<Response<pb::Introduction>, Status> {
        let pb::JoinRequest { member, token, address } = request.into_inner();
        check_address("address", &address).map_err(Status::failed_precondition)?;
        self.node()?.order(Order::Admit { member, token }).await.map_err(|error| match error {
            Error::Invalid(reason) => Status::failed_precondition(reason),
            other => Status::unavailable(other.to_string()),
        })?;
        self.identity.record().set_address(member, &address);
        Ok(self.introduction())
    }

    async fn propose(
        &self,
        request: Request<pb::ProposeRequest>,
    ) -> Result<Response<pb::ProposeResponse>, Status> {
        let (node, request) = (self.node()?, request.into_inner());
        if request.cluster != node.cluster {
            return Err(Status::failed_precondition("it belongs to another cluster"));
        }
        if request.commands.iter().any(|command| Header::split(command).is_none()) {
            return Err(Status::failed_precondition("it does not know the command's format"));
        }
        let group = GroupId(request.group);
        let kinds = join_all(request.commands.into_iter().map(|each| node.propose(group, each)));
        let outcomes = kinds.await.into_iter().map(|kind| pb::Outcome { kind: Some(kind) });
        Ok(Response::new(pb::ProposeResponse { outcomes: outcomes.collect() }))
    }
}
