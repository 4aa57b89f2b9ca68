//! Three nodes of etcd, which are one Raft group. The puts go to a follower, so the client does not
//! have to notice the failure. The two calls are defined here, so this needs no `protoc`.

use super::{System, Victim, WAIT_MAX};
use flotilla_benches::Error;
use flotilla_benches::peers::etcd_nodes::Nodes;
use flotilla_harness::wait;
use futures::future::BoxFuture;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::timeout;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};

const ANSWER_MAX: Duration = Duration::from_secs(5);

#[derive(Clone, PartialEq, prost::Message)]
struct PutRequest {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "2")]
    value: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ResponseHeader {
    #[prost(uint64, tag = "2")]
    member_id: u64,
}

pub(super) struct Etcd {
    nodes: Nodes,
    channels: Vec<Channel>,
    /// The node that gets the puts.
    follower: usize,
}

async fn call<Request, Response>(
    channel: Channel,
    path: &'static str,
    request: Request,
) -> Option<Response>
where
    Request: prost::Message + 'static,
    Response: prost::Message + Default + 'static,
{
    let mut grpc = Grpc::new(channel);
    grpc.ready().await.ok()?;
    let codec = tonic_prost::ProstCodec::<Request, Response>::default();
    let path = tonic::codegen::http::uri::PathAndQuery::from_static(path);
    let response = timeout(ANSWER_MAX, grpc.unary(tonic::Request::new(request), path, codec)).await;
    Some(response.ok()?.ok()?.into_inner())
}

async fn put(channel: Channel) -> bool {
    let request = PutRequest { key: "key".to_owned(), value: "value".to_owned() };
    call::<PutRequest, ()>(channel, "/etcdserverpb.KV/Put", request).await.is_some()
}

impl Etcd {
    pub(super) fn start(program: PathBuf) -> Result<Self, Error> {
        let nodes = Nodes::start(program)?;
        let connect = |url: &String| match Endpoint::from_shared(url.clone()) {
            Ok(endpoint) => Ok(endpoint.connect_lazy()),
            Err(error) => Err(Error::Invalid(format!("{url}: {error}"))),
        };
        let channels = nodes.endpoints().iter().map(connect).collect::<Result<_, Error>>()?;
        Ok(Etcd { nodes, channels, follower: 0 })
    }

    /// The node that leads, if every node serves a put.
    async fn settled_leader(&self) -> Option<usize> {
        let mut leader = None;
        for (node, channel) in self.channels.iter().enumerate() {
            put(channel.clone()).await.then_some(())?;
            let status: StatusResponse =
                call(channel.clone(), "/etcdserverpb.Maintenance/Status", ()).await?;
            if status.header?.member_id == status.leader {
                leader = Some(node);
            }
        }
        leader
    }
}

impl System for Etcd {
    fn groups(&self) -> Vec<u64> {
        vec![1]
    }

    fn put(&self, _: u64) -> BoxFuture<'static, bool> {
        Box::pin(put(self.channels[self.follower].clone()))
    }

    async fn choose_victim(&mut self, _: bool) -> Result<Victim, Error> {
        let settled = async || self.settled_leader().await.ok_or("etcd has no leader");
        let node = wait::until_async(WAIT_MAX, settled).await?;
        self.follower = (node + 1) % self.channels.len();
        Ok(Victim { node, pid: self.nodes.servers()[node].pid, groups: [1].into() })
    }

    async fn restart(&mut self, victim: &Victim) -> Result<(), Error> {
        self.nodes.restart(victim.node)
    }
}
