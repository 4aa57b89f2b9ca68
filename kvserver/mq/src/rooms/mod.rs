//! The rooms of data centres. Registry and election know where each broker stands; from that
//! `allocation` gives out near queues, and `plan` says what draining or restoring a room takes.
//!
//! `/mq-rooms/consumer/GROUP/TOPIC/ID` is a `RoomConsumer` with a time to live. The drained rooms are
//! the record of `drained`.

mod allocation;
mod plan;

use crate::catalog::config::is_system_topic;
use crate::context::Context;
use crate::drained::{self, Drained};
use crate::election::Election;
use crate::registry::Registry;
use crate::rpc::Methods;
use flotilla_client::mq::rooms::{check_room, same_room};
use flotilla_client::mq::{MqError, MqResult, pb};
use flotilla_client::{Condition, Op, Txn};
use plan::Brokers;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Bits of a topic's permission.
const READ: i32 = 4;
const WRITE: i32 = 2;
const STRANDED_NAMED: usize = 20;
const DRAINED_MAX: usize = 100;

pub struct Rooms {
    context: Context,
    registry: Arc<Registry>,
    election: Arc<Election>,
}

impl Rooms {
    pub fn start(
        context: &Context,
        methods: &mut Methods,
        registry: &Arc<Registry>,
        election: &Arc<Election>,
    ) {
        let (context, registry, election) = (context.clone(), registry.clone(), election.clone());
        let rooms = Arc::new(Rooms { context, registry, election });
        methods.unary(&rooms, Rooms::list);
        methods.unary(&rooms, Rooms::drain);
        methods.unary(&rooms, Rooms::restore);
        methods.unary(&rooms, Rooms::near);
        methods.unary(&rooms, Rooms::join);
        methods.unary(&rooms, Rooms::leave);
        methods.unary(&rooms, Rooms::allocation);
    }

    async fn list(self: Arc<Self>, _: pb::ListRoomsRequest) -> MqResult<pb::RoomList> {
        let mut rooms = BTreeMap::new();
        for name in Drained::read(&self.context.kv).await?.0 {
            rooms.insert(name.clone(), pb::Room { name, drained: true, ..Default::default() });
        }
        for broker in self.registry.brokers("").await? {
            let room = rooms.entry(broker.room.to_ascii_lowercase()).or_default();
            room.name = broker.room;
            room.masters += u32::from(broker.id == 0);
            room.slaves += u32::from(broker.id != 0);
        }
        rooms.remove("");
        Ok(pb::RoomList { rooms: rooms.into_values().collect() })
    }

    async fn drain(self: Arc<Self>, request: pb::DrainRoomRequest) -> MqResult<pb::RoomChange> {
        let pb::DrainRoomRequest { room, dry_run, force } = request;
        let brokers = self.brokers(&room, force).await?;
        let mut change =
            pb::RoomChange { steps: brokers.drain(&room), room, dry_run, ..Default::default() };
        self.find_stranded(&mut change).await?;
        if change.stranded_count > 0 && !force && !dry_run {
            return Err(MqError::refused(format!(
                "without room {} no queue is writable of {} topics ({}): give them queues elsewhere, or use --force",
                change.room,
                change.stranded_count,
                change.stranded_topics.join(", ")
            )));
        }
        self.carry_out(change, &brokers, true).await
    }

    async fn restore(self: Arc<Self>, request: pb::RestoreRoomRequest) -> MqResult<pb::RoomChange> {
        let pb::RestoreRoomRequest { room, dry_run } = request;
        let brokers = self.brokers(&room, false).await?;
        let change =
            pb::RoomChange { steps: brokers.restore(&room), room, dry_run, ..Default::default() };
        self.carry_out(change, &brokers, false).await
    }

    /// A mistyped room must not pass for an empty one.
    async fn brokers(&self, room: &str, may_be_unknown: bool) -> MqResult<Brokers> {
        check_room(room)?;
        let (registered, sets) = (self.registry.brokers("").await?, self.election.sets("").await?);
        let drained = Drained::read(&self.context.kv).await?;
        let members = sets.iter().flat_map(|set| &set.members).map(|member| &member.room);
        let mut rooms =
            registered.iter().map(|broker| &broker.room).chain(members).chain(&drained.0);
        if !may_be_unknown && !rooms.any(|known| same_room(known, room)) {
            return Err(MqError::not_found(format!(
                "room {room} has no broker and is not drained: see `kv mq room list`"
            )));
        }
        Ok(Brokers { registered, sets, drained })
    }

    async fn find_stranded(&self, change: &mut pb::RoomChange) -> MqResult<()> {
        let stopped: BTreeSet<&String> =
            change.steps.iter().filter(|step| step.to_id == 0).map(|step| &step.broker).collect();
        for (topic, route) in self.registry.routes("").await? {
            tokio::task::consume_budget().await;
            let mut writable =
                route.entries.iter().filter(|entry| queue_count(entry, WRITE) > 0).peekable();
            // Each RocketMQ broker has topics that are named after it and its cluster, for its own use.
            let is_lost = |entry: &pb::RouteEntry| {
                stopped.contains(&entry.name)
                    && topic != entry.name
                    && topic.strip_suffix("_REPLY_TOPIC").unwrap_or(&topic) != entry.cluster
                    && !is_system_topic(&topic)
            };
            if writable.peek().is_some() && writable.all(is_lost) {
                change.stranded_count += 1;
                if change.stranded_topics.len() < STRANDED_NAMED {
                    change.stranded_topics.push(topic);
                }
            }
        }
        Ok(())
    }

    /// Marks the room first, so that no election undoes a move.
    async fn carry_out(
        &self,
        mut change: pb::RoomChange,
        brokers: &Brokers,
        drain: bool,
    ) -> MqResult<pb::RoomChange> {
        if change.dry_run {
            return Ok(change);
        }
        self.mark(&change.room, drain, &brokers.drained).await?;
        tracing::info!(room = change.room, drained = drain, "a room has changed");
        for step in change.steps.iter_mut().filter(|step| step.to_id != 0) {
            let set = brokers
                .sets
                .iter()
                .find(|set| set.name == step.broker)
                .expect("it was planned from them");
            let request =
                pb::ElectMasterRequest { set: set.name.clone(), id: step.to_id, epoch: set.epoch };
            if let Err(error) = self.election.clone().elect(request).await {
                step.error = error.message;
            }
        }
        Ok(change)
    }

    /// Only if the drained rooms are those of the plan: two drains at once would each count on the
    /// other's room.
    async fn mark(&self, room: &str, drain: bool, planned: &Drained) -> MqResult<()> {
        let got = self.context.kv.get(drained::KEY).await?;
        let stored = Drained::decode(&got.value.unwrap_or_default());
        if stored.contains(room) == drain {
            return Ok(());
        }
        let rooms = &stored.0 ^ &BTreeSet::from([room.to_ascii_lowercase()]);
        if rooms.len() > DRAINED_MAX {
            return Err(MqError::refused(format!(
                "{DRAINED_MAX} rooms are drained: restore one first"
            )));
        }
        let put = Op::put(drained::KEY, serde_json::json!(rooms).to_string());
        let txn =
            Txn::new().when(Condition::mod_revision(drained::KEY, got.mod_revision)).then(put);
        if stored != *planned || !self.context.kv.txn(txn).await?.succeeded {
            return Err(MqError::conflict("a room was drained or restored meanwhile: try again"));
        }
        Ok(())
    }
}

/// How many queues can be read, or written. Slaves serve reads when their master is gone.
fn queue_count(entry: &pb::RouteEntry, permission: i32) -> u32 {
    let count = match entry.queues.as_ref().filter(|queues| queues.permission & permission != 0) {
        Some(queues) if permission == READ => queues.read_queues,
        Some(queues) if entry.addresses.contains_key(&0) => queues.write_queues,
        _ => 0,
    };
    count.try_into().unwrap_or(0)
}
