//! Orders about regions, while a scripted placement loses their operators or its answers.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flotilla_client::pb::error::Kind;
use flotilla_client::pb::scheduling_server::Scheduling;
use flotilla_client::{Client, Error, pb};
use tonic::{Request, Response, Status};

use crate::cli::{kv, objects};
use crate::server::{ClusterState, FakeCluster, PATIENCE, refusal, region};

/// What placement does with one order.
#[derive(Clone, Copy)]
enum Fate {
    /// Its operator runs for one look, and is unknown afterwards.
    Lost,
    Unanswered,
    Refused,
    Ends(&'static str),
}

/// The fate of an order, and what has happened to the regions by then.
type Step = (Fate, fn(&mut Vec<pb::Region>));

#[derive(Default)]
pub struct Orders {
    script: VecDeque<Step>,
    submitted: u64,
    operator: Option<pb::Operator>,
}

pub struct Placement(pub Arc<Mutex<ClusterState>>);

type Answer<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Scheduling for Placement {
    async fn get_overview(&self, _: Request<pb::OverviewRequest>) -> Answer<pb::Overview> {
        Err(Status::unimplemented(""))
    }

    async fn get_policy(&self, _: Request<pb::PolicyRequest>) -> Answer<pb::Policy> {
        self.0.lock().unwrap().orders.as_ref().ok_or(Status::unimplemented(""))?;
        Ok(Response::new(pb::Policy::default()))
    }

    async fn list_operators(
        &self,
        _: Request<pb::OperatorsRequest>,
    ) -> Answer<pb::OperatorsResponse> {
        let mut state = self.0.lock().unwrap();
        let operator = &mut state.orders.as_mut().ok_or(Status::unimplemented(""))?.operator;
        let operators = Vec::from_iter(operator.clone());
        operator.take_if(|it| it.is_running());
        Ok(Response::new(pb::OperatorsResponse { operators }))
    }

    async fn submit(&self, _: Request<pb::OrderRequest>) -> Answer<pb::OrderResponse> {
        let cluster = &mut *self.0.lock().unwrap();
        let orders = cluster.orders.as_mut().ok_or(Status::unimplemented(""))?;
        let (fate, change) = orders.script.pop_front().unwrap_or((Fate::Refused, |_| ()));
        change(&mut cluster.regions);
        orders.submitted += 1;
        let state = match fate {
            Fate::Lost => "running",
            Fate::Ends(state) => state,
            Fate::Unanswered => return Err(Status::unknown("the connection broke")),
            Fate::Refused => {
                let error = Some(refusal(Kind::Refused));
                return Ok(Response::new(pb::OrderResponse { error, ..Default::default() }));
            }
        };
        let (id, state) = (orders.submitted, state.to_owned());
        let new_regions = vec![10 * id, 10 * id + 1];
        orders.operator = Some(pb::Operator { id, state, new_regions, ..Default::default() });
        Ok(Response::new(pb::OrderResponse { operators: vec![id], ..Default::default() }))
    }
}

async fn start(script: &[Step]) -> (FakeCluster, Client) {
    let fake = FakeCluster::start().await;
    let script = script.iter().copied().collect();
    fake.set(|state| state.orders = Some(Orders { script, ..Orders::default() }));
    let client = Client::builder().timeout(PATIENCE).connect(&fake.addresses[..1]).await.unwrap();
    (fake, client)
}

fn submitted(fake: &FakeCluster) -> u64 {
    fake.read(|state| state.orders.as_ref().unwrap().submitted)
}

fn at_version(version: u64, id: u64, start: &str, end: &str) -> pb::Region {
    pb::Region { epoch: Some(pb::Epoch { version, members: 1 }), ..region(id, start, end, 1) }
}

fn merged(regions: &mut Vec<pb::Region>) {
    *regions = vec![at_version(3, 1, "", "")];
}

fn split(regions: &mut Vec<pb::Region>) {
    regions[1] = at_version(2, 2, "m", "t");
    regions.push(at_version(2, 10, "t", ""));
}

const LOST: Step = (Fate::Lost, |_| ());
const REFUSED: Step = (Fate::Refused, |_| ());
const DONE: Step = (Fate::Ends("done"), |_| ());

#[tokio::test]
async fn a_merge_succeeds_whenever_placement_loses_it() {
    let scripts: [&[Step]; 4] = [
        &[(Fate::Lost, merged)],
        &[(Fate::Unanswered, merged)],
        &[LOST, REFUSED, (Fate::Refused, merged)],
        &[LOST, LOST, REFUSED, DONE],
    ];
    for script in scripts {
        let (fake, client) = start(script).await;
        client.scheduling().merge(2).await.unwrap();
        assert_eq!(submitted(&fake), script.len() as u64);
    }
}

#[tokio::test]
async fn kv_reports_a_merge_that_placement_has_lost() {
    let (fake, _) = start(&[(Fate::Lost, merged)]).await;
    let run = kv(&fake, &["--json", "region", "merge", "2"]).await;
    assert_eq!(run.code, 0, "{run:?}");
    assert_eq!(objects(&run.out)[0]["action"], "merge into region 1");
}

#[tokio::test]
async fn lost_splits_return_their_new_regions() {
    for state in ["done", "cancelled"] {
        let (_fake, client) = start(&[LOST, (Fate::Ends(state), split)]).await;
        assert_eq!(client.scheduling().split_at(["t", "m", "t"]).await.unwrap(), [10]);
    }
    let (_fake, client) = start(&[(Fate::Lost, split)]).await;
    assert_eq!(client.scheduling().split_into(2, 3).await.unwrap(), [10]);
}

#[tokio::test]
async fn lost_moves_and_transfers_succeed() {
    let moved: Step = (Fate::Refused, |regions| {
        regions[1].replicas[0].store = 4;
        regions[1].epoch = Some(pb::Epoch { version: 1, members: 4 });
    });
    let (fake, client) = start(&[LOST, moved, LOST, DONE]).await;
    client.scheduling().move_replica(2, 1, 4).await.unwrap();
    client.scheduling().transfer_leader(2, 3).await.unwrap();
    assert_eq!(submitted(&fake), 4);
}

#[tokio::test]
async fn an_order_without_evidence_does_not_succeed() {
    use pb::order_request::{Order, SplitInto};
    let unknown = async |order: Order, script: &[Step]| {
        let (fake, client) = start(script).await;
        let ended = client.with_timeout(Duration::from_secs(3)).scheduling().carry_out(order).await;
        assert!(matches!(ended, Err(Error::Unknown { .. })), "{ended:?}");
        submitted(&fake)
    };
    let unanswered: [Step; 1] = [(Fate::Unanswered, merged)];
    let stale: [Step; 1] = [(Fate::Lost, |regions| *regions = vec![at_version(0, 1, "", "")])];
    let cancelled: [Step; 2] = [LOST, (Fate::Ends("cancelled"), |_| ())];
    let (_, _, merges, splits) = tokio::join!(
        unknown(Order::Merge(99), &unanswered),
        unknown(Order::Merge(2), &stale),
        unknown(Order::Merge(2), &cancelled),
        unknown(Order::SplitInto(SplitInto { region: 2, parts: 2 }), &[LOST]),
    );
    assert!(merges <= 2, "a cancelled order was repeated");
    assert_eq!(splits, 1);
}
