//! Gives producers and consumers the queues of their own room, by the client's `mq::rooms`.

use super::{READ, Rooms, WRITE};
use crate::drained::Drained;
use crate::keys;
use flotilla_client::KeyRange;
use flotilla_client::mq::rooms::{allocate, check_room, home_room, near_queues};
use flotilla_client::mq::{MqError, MqResult, pb};
use prost::Message;
use std::sync::Arc;
use std::time::Duration;

const CONSUMERS_MAX: usize = 1_000;
const QUEUES_MAX: usize = 65_536;

impl Rooms {
    pub(super) async fn near(
        self: Arc<Self>,
        request: pb::NearQueuesRequest,
    ) -> MqResult<pb::RoomQueues> {
        let pb::NearQueuesRequest { topic, mut room, own_room_only } = request;
        if room.is_empty() {
            room = self.context.settings.room.clone().unwrap_or_default();
        }
        check_room(&room)?;
        let queues = near_queues(self.queues(&topic, WRITE).await?, &room, own_room_only);
        if queues.is_empty() {
            let place = if own_room_only { format!("room {room}") } else { "any room".to_owned() };
            return Err(MqError::refused(format!(
                "topic {topic} has no writable queue in {place}: see `kv mq room list`"
            )));
        }
        Ok(pb::RoomQueues { queues })
    }

    pub(super) async fn join(
        self: Arc<Self>,
        request: pb::JoinAllocationRequest,
    ) -> MqResult<pb::RoomQueues> {
        let pb::JoinAllocationRequest { group, topic, consumer, ttl_ms } = request;
        let ttl = match ttl_ms {
            0 => Duration::from_secs(30),
            1_000..=600_000 => Duration::from_millis(ttl_ms),
            _ => return Err(MqError::invalid(format!("ttl_ms = {ttl_ms}: give 1 s to 10 min"))),
        };
        let consumer = located(consumer.unwrap_or_default())?;
        let mut members = self.members(&group, &topic).await?;
        members.retain(|member| member.id != consumer.id);
        members.push(consumer.clone());
        let shares = self.allocate(&topic, members).await?.shares;
        let key = members_prefix(&group, &topic)? + &keys::escape(&consumer.id);
        self.context.kv.put_with_ttl(key, consumer.encode_to_vec(), ttl).await?;
        let own = shares.into_iter().find(|share| share.consumer == consumer.id);
        Ok(pb::RoomQueues { queues: own.unwrap_or_default().queues })
    }

    pub(super) async fn leave(
        self: Arc<Self>,
        request: pb::LeaveAllocationRequest,
    ) -> MqResult<pb::AllocationLeft> {
        let consumer = keys::name("consumer_id", &request.consumer_id)?;
        self.context.kv.delete(members_prefix(&request.group, &request.topic)? + &consumer).await?;
        Ok(pb::AllocationLeft {})
    }

    pub(super) async fn allocation(
        self: Arc<Self>,
        request: pb::GetAllocationRequest,
    ) -> MqResult<pb::Allocation> {
        let consumers = match request.consumers.is_empty() {
            true => self.members(&request.group, &request.topic).await?,
            false => request.consumers.into_iter().map(located).collect::<MqResult<_>>()?,
        };
        self.allocate(&request.topic, consumers).await
    }

    async fn allocate(
        &self,
        topic: &str,
        mut consumers: Vec<pb::RoomConsumer>,
    ) -> MqResult<pb::Allocation> {
        if consumers.len() > CONSUMERS_MAX {
            return Err(MqError::refused(format!(
                "a group has at most {CONSUMERS_MAX} consumers of topic {topic}"
            )));
        }
        let drained = Drained::read(&self.context.kv).await?;
        // Consumers in a drained room go on while nobody else would.
        if consumers.iter().any(|consumer| !drained.contains(&consumer.room)) {
            consumers.retain(|consumer| !drained.contains(&consumer.room));
        }
        let mut allocation = allocate(self.queues(topic, READ).await?, consumers);
        allocation.shortages.retain(|shortage| !drained.contains(&shortage.room));
        Ok(allocation)
    }

    async fn members(&self, group: &str, topic: &str) -> MqResult<Vec<pb::RoomConsumer>> {
        let KeyRange { start, end } = KeyRange::prefix(members_prefix(group, topic)?);
        let records = self.context.kv.scan(start, end, CONSUMERS_MAX).await?;
        records.iter().map(|record| keys::decode(&record.key, &record.value)).collect()
    }

    async fn queues(&self, topic: &str, permission: i32) -> MqResult<Vec<pb::RoomQueue>> {
        let request = pb::GetRouteRequest { topic: topic.to_owned(), ..Default::default() };
        let mut queues = Vec::new();
        for entry in self.registry.route(&request).await?.entries {
            let count = super::queue_count(&entry, permission);
            if queues.len() + count as usize > QUEUES_MAX {
                return Err(MqError::refused(format!(
                    "topic {topic} has more than the {QUEUES_MAX} queues that can be allocated"
                )));
            }
            let queue = |queue| pb::RoomQueue {
                broker: entry.name.clone(),
                queue,
                room: entry.room.clone(),
            };
            queues.extend((0..count).map(queue));
        }
        Ok(queues)
    }
}

fn members_prefix(group: &str, topic: &str) -> MqResult<String> {
    Ok(format!(
        "/mq-rooms/consumer/{}/{}/",
        keys::name("group", group)?,
        keys::name("topic", topic)?
    ))
}

/// A given room counts before the id, since the ids of RocketMQ's clients are `IP@INSTANCE`.
fn located(pb::RoomConsumer { id, mut room }: pb::RoomConsumer) -> MqResult<pb::RoomConsumer> {
    keys::name("consumer", &id)?;
    if room.is_empty() {
        let unnamed = || {
            MqError::invalid(format!("consumer {id} has no room: give one, or name it ROOM@{id}"))
        };
        room = home_room(&id).ok_or_else(unnamed)?.to_owned();
    }
    check_room(&room)?;
    Ok(pb::RoomConsumer { id, room })
}
