//! The service `Survivor`, and its client.
//!
//! The forced member keeps its log and its map, so rules, key groups and labels survive. A lost member
//! that returns hears that it was removed.

use crate::client::{channel, reason};
use crate::members::member_of;
use crate::service::MemberState;
use flotilla_placement::pb::survivor_client::SurvivorClient;
use flotilla_placement::pb::survivor_server::{Survivor, SurvivorServer};
use flotilla_placement::pb::{ForceRequest, ForceResponse};
use flotilla_server::context::NodeContext;
use std::sync::Arc;
use tonic::{Request, Response, Status};

/// Makes the member at `address` the only voter. The caller limits the time.
pub async fn force(node: &NodeContext, address: &str, request: ForceRequest) -> Result<(), String> {
    let answer = SurvivorClient::new(channel(address, node.credentials())?).force(request).await;
    answer.map(drop).map_err(|status| format!("placement at {address}: {}", reason(&status)))
}

pub(crate) struct SurvivorService(Arc<MemberState>);

pub(crate) fn service(shared: &Arc<MemberState>) -> SurvivorServer<SurvivorService> {
    SurvivorServer::new(SurvivorService(Arc::clone(shared)))
}

#[tonic::async_trait]
impl Survivor for SurvivorService {
    async fn force(
        &self,
        request: Request<ForceRequest>,
    ) -> Result<Response<ForceResponse>, Status> {
        let (own, ForceRequest { lineage, member, survivors }) = (&self.0, request.into_inner());
        let is_meant = (lineage, member) == (own.peers.own.lineage, own.member);
        let Some(view) = own.replicated.view().filter(|_| is_meant) else {
            return Err(Status::failed_precondition(format!("member {member} has no state here")));
        };
        let stores = view.record.desc.replicas.iter().map(|replica| replica.store);
        let lost = Vec::from_iter(stores.filter(|store| !survivors.contains(&member_of(*store))));
        let up = own.peers.heard.up();
        if let Some(heard) = lost.iter().find_map(|store| up.get(&member_of(*store))) {
            let text = format!("member {} still runs at {}", heard.member, heard.address);
            return Err(Status::failed_precondition(text));
        }
        match own.replicated.recover(lost).await? {
            Ok(_) => Ok(Response::new(ForceResponse {})),
            Err(error) => Err(Status::failed_precondition(error.to_string())),
        }
    }
}
