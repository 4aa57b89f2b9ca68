//! One consumer group: consumers commit, a coordinator begins generations, and an operator resets,
//! changes the rule and expires it. Servers run the product's [`Group`] on what they remember of it.

mod checks;

pub use checks::Checks;

use super::net::{Caller, Node};
use super::server::Server;
use super::tasks::OUTSIDE;
use super::world::{self, World};
use super::{Checked, ensure};
use flotilla_client::mq::{ErrorKind, MqResult, pb};
use flotilla_mq::offsets::{Group, State};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

const CLUSTER: &str = "c";
const GROUP: &str = "g";
const FORWARD: &str = "forward";
const CONSUMERS: usize = 3;
/// So many leave a transaction no room for a condition each.
const MANY_QUEUES: u32 = 501;

#[derive(Default)]
pub struct Remembered(RefCell<State>);

/// A call.
#[derive(Clone, Debug)]
pub enum Writer {
    Commit(Arc<pb::CommitOffsetsRequest>),
    Generation(pb::Generation),
    Reset {
        offsets: Vec<pb::QueueOffset>,
        call_id: u64,
    },
    Rule(&'static str),
    /// If it still has this data version.
    Expire(u64),
}

pub fn start(world: &Rc<World>) {
    let queues = if world.chance(0.1) { MANY_QUEUES } else { world.random(1..=4) };
    let position = Rc::new(Cell::new(0));
    for member in 0..CONSUMERS {
        world.tasks.spawn(OUTSIDE, consume(Rc::clone(world), member, queues, Rc::clone(&position)));
    }
    world.tasks.spawn(OUTSIDE, operate(Rc::clone(world), queues.min(4)));
}

fn offset(queue: u32, offset: i64) -> pb::QueueOffset {
    pb::QueueOffset { topic: "t".into(), broker: "b".into(), queue, offset }
}

/// `number` is the committer and the sequence.
fn commit(
    generation: u64,
    member: String,
    number: (u64, u64),
    offsets: Vec<pb::QueueOffset>,
) -> Writer {
    let (cluster, group, (committer, sequence)) = (CLUSTER.into(), GROUP.into(), number);
    let request = pb::CommitOffsetsRequest {
        cluster,
        group,
        offsets,
        generation,
        member,
        committer,
        sequence,
    };
    Writer::Commit(request.into())
}

/// It learns of generations late, and commits queues that others have, too. The first consumer does not
/// number its commits, like a client of version 0.5. The others share one client.
async fn consume(world: Rc<World>, member: usize, queues: u32, position: Rc<Cell<i64>>) {
    let (mut generation, is_wide) = (0, queues == MANY_QUEUES);
    while !world.healed.get() {
        if world.chance(0.4) {
            let known = world.offsets.borrow().generation();
            generation = if known.members.is_empty() { 0 } else { known.number };
        }
        position.set(position.get() + 1);
        let own = (0..queues).filter(|queue| is_wide || *queue == 0 || world.chance(0.6));
        let offsets = own.map(|queue| offset(queue, position.get() + world.random(0..4)));
        let number = if member == 0 { (0, 0) } else { (1, position.get() as u64) };
        _ = call(&world, commit(generation, member.to_string(), number, offsets.collect())).await;
        world.wait(world.up_to(Duration::from_millis(if is_wide { 4_000 } else { 300 }))).await;
    }
}

async fn operate(world: Rc<World>, queues: u32) {
    let mut number = 0;
    while !world.healed.get() {
        number += 1;
        let members = |count: usize| Vec::from_iter((0..count).map(|member| member.to_string()));
        let order = match world.random(0..10) {
            0..=2 => Writer::Generation(pb::Generation { number, members: members(0) }),
            3 | 4 => {
                let members = members(world.random(1..=CONSUMERS));
                Writer::Generation(pb::Generation { number, members })
            }
            5 | 6 => {
                let offsets = (0..queues).map(|queue| offset(queue, world.random(0..10)));
                Writer::Reset { offsets: offsets.collect(), call_id: number }
            }
            7 => Writer::Rule(if world.chance(0.7) { FORWARD } else { "newest" }),
            _ => Writer::Expire(world.offsets.borrow().data_version()),
        };
        _ = call(&world, order).await;
        world.wait(world.up_to(Duration::from_secs(1))).await;
    }
}

async fn call(world: &Rc<World>, call: Writer) -> MqResult<()> {
    let server = world.random(0..world.plan.servers);
    let is_job = matches!(call, Writer::Expire(_));
    let handle = async move |server: Rc<Server>| server.serve_offsets(call).await;
    match is_job {
        true => world.exchange(Node::Clients, server, handle).await.unwrap_or(Ok(())),
        false => world.call(Caller::CLIENT, server, handle).await,
    }
}

impl Server {
    async fn serve_offsets(&self, call: Writer) -> MqResult<()> {
        let (world, kv) = (&self.world, self.link(world::Writer::Offsets(call.clone())));
        let (group, now_ms) = (Group::new(&kv, CLUSTER, GROUP)?, self.clock().as_millis() as u64);
        let count_fenced = |error: &flotilla_client::mq::MqError, what| {
            world.counts.borrow_mut().add_many(what, (error.kind == ErrorKind::Fenced).into());
        };
        match call {
            Writer::Commit(request) => {
                let defaults = pb::OffsetPolicy { rule: Some(FORWARD.into()), retention_ms: None };
                let mut state = self.groups.0.borrow().clone();
                let result = group.commit(&request, &defaults, &mut state, now_ms).await;
                self.groups.0.replace(state);
                let answer = result.inspect_err(|error| count_fenced(error, "commits fenced"))?;
                world.check(world.offsets.borrow().acknowledged(&request, &answer));
            }
            Writer::Generation(next) => {
                let begun = group.begin_generation(next, now_ms).await;
                begun.inspect_err(|error| count_fenced(error, "generations refused"))?;
            }
            Writer::Reset { offsets, call_id } => {
                if !group.reset(&offsets, call_id, now_ms).await? {
                    world.count("resets repeated");
                }
                world.check(world.offsets.borrow().was_reset(call_id));
            }
            Writer::Rule(rule) => {
                let policy = pb::OffsetPolicy { rule: Some(rule.into()), retention_ms: None };
                group.set_policy(&policy, now_ms).await?;
            }
            Writer::Expire(data_version) => _ = group.expire(data_version).await?,
        }
        Ok(())
    }
}

/// Whatever the servers remember, each takes a commit of the present generation.
pub async fn finish(world: &Rc<World>) -> Checked {
    let pb::Generation { number, members } = world.offsets.borrow().generation();
    let (generation, member) = members.first().map_or((0, ""), |member| (number, member));
    for server in 0..world.plan.servers {
        let last = commit(generation, member.into(), (0, 0), vec![offset(0, i64::from(i32::MAX))]);
        let handle = async move |server: Rc<Server>| server.serve_offsets(last).await;
        let answer = world.call(Caller::CLIENT, server, handle).await;
        ensure(answer.is_ok(), || format!("liveness: a commit after healing gets {answer:?}"))?;
    }
    Ok(())
}
