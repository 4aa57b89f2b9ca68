//! Changes a master with the requests that `mqadmin` sends.

use crate::catalog::layout::Kind;
use crate::rocketmq::import::broker::{Broker, GET_MAX_OFFSET, GET_MIN_OFFSET, queue_request};
use crate::rocketmq::remoting::Command;
use flotilla_client::mq::pb::reset_offsets_request::To;
use flotilla_client::mq::{MqError, MqResult, pb};
use serde_json::{Map, Value, json};

const QUERY_CONSUMER_OFFSET: i32 = 14;
const UPDATE_CONSUMER_OFFSET: i32 = 15;
const UPDATE_TOPIC: i32 = 17;
const UPDATE_TOPICS: i32 = 18;
const SEARCH_OFFSET: i32 = 29;
const UPDATE_GROUP: i32 = 200;
const GET_CONSUMERS: i32 = 203;
const DELETE_GROUP: i32 = 207;
const DELETE_TOPIC: i32 = 215;
const RESET_OFFSET: i32 = 222;
const UPDATE_GROUPS: i32 = 225;
const CLONE_OFFSETS: i32 = 314;
const UPDATE_FORBIDDEN: i32 = 353;
const SET_REQUEST_MODE: i32 = 401;
const UPDATE_STATIC_TOPIC: i32 = 513;
/// Its prefix makes it one of RocketMQ's own consumer groups.
const SCRATCH_GROUP: &str = "CID_RMQ_SYS_FLOTILLA_RESTORE";
/// A response code.
const CONSUMER_NOT_ONLINE: i32 = 206;
/// RocketMQ's number for its release 5.0.0.
pub(super) const VERSION_5: i32 = 413;
/// The bit of a prohibition to read.
const FORBIDS_READING: i64 = 4;

/// Turns the configuration `before` into `after`. An empty one means that it does not exist.
pub(super) fn config(kind: Kind, name: &str, before: &str, after: &str) -> MqResult<Command> {
    if after.is_empty() {
        return Ok(match kind {
            Kind::Topic => Command::new(DELETE_TOPIC).with("topic", name),
            // Without `cleanOffset`, RocketMQ 5.5.0 looks the group up after the deletion. If it creates
            // groups on demand, this creates the group again, with the default configuration.
            // RocketMQ 4 calls the field `removeOffset`.
            _ => Command::new(DELETE_GROUP)
                .with("groupName", name)
                .with("cleanOffset", true)
                .with("removeOffset", true),
        });
    }
    let mut config: Map<String, Value> = serde_json::from_str(after)
        .map_err(|error| MqError::refused(format!("{name} is not a JSON object: {error}")))?;
    let before: Value = serde_json::from_str(before).unwrap_or_default();
    let attributes = attribute_changes(&before["attributes"], config.get("attributes"));
    if kind != Kind::Topic {
        config.insert("groupName".into(), name.into());
        config.insert("attributes".into(), attributes.into());
        return Ok(Command::new(UPDATE_GROUP).with_json(&config));
    }
    let mut request = Command::new(UPDATE_TOPIC).with("topic", name).with("defaultTopic", "TBW102");
    for (field, default) in [
        ("readQueueNums", json!(16)),
        ("writeQueueNums", json!(16)),
        ("perm", json!(6)),
        ("topicFilterType", json!("SINGLE_TAG")),
        ("topicSysFlag", json!(0)),
        ("order", json!(false)),
    ] {
        request = request.with(field, plain(config.get(field).unwrap_or(&default)));
    }
    let mut list = Vec::new();
    for (change, value) in &attributes {
        let value = plain(value);
        if format!("{change}{value}").contains([',', '=']) {
            return Err(MqError::refused(format!(
                "a broker cannot receive the attribute {change:.60}, which contains `,` or `=`"
            )));
        }
        list.push(if value.is_empty() { change.clone() } else { format!("{change}={value}") });
    }
    Ok(request.with("attributes", list.join(",")))
}

/// Creates many topics or consumer groups.
pub(super) fn create_all(kind: Kind, mut configs: Vec<Value>) -> Command {
    for config in configs.iter_mut().filter_map(Value::as_object_mut) {
        let attributes = attribute_changes(&Value::Null, config.get("attributes"));
        config.insert("attributes".into(), attributes.into());
    }
    match kind {
        Kind::Topic => Command::new(UPDATE_TOPICS).with_json(&json!({"topicConfigList": configs})),
        _ => Command::new(UPDATE_GROUPS).with_json(&json!({"groupConfigList": configs})),
    }
}

pub(super) fn static_topic(name: &str, topic: &str, mapping: String) -> MqResult<Command> {
    let request = config(Kind::Topic, name, topic, topic)?.with_body(mapping);
    Ok(Command { code: UPDATE_STATIC_TOPIC, ..request })
}

pub(super) fn request_mode(mode: String) -> Command {
    Command::new(SET_REQUEST_MODE).with_body(mode)
}

/// A broker takes `+NAME` and `-NAME`. It rejects a `+` for an attribute that cannot be changed, even
/// with the same value.
fn attribute_changes(before: &Value, after: Option<&Value>) -> Map<String, Value> {
    let after = after.unwrap_or(&Value::Null);
    let mut changes = Map::new();
    for (name, value) in after.as_object().into_iter().flatten() {
        if before.get(name) != Some(value) {
            changes.insert(format!("+{name}"), plain(value).into());
        }
    }
    for (name, _) in before.as_object().into_iter().flatten() {
        if after.get(name).is_none() {
            changes.insert(format!("-{name}"), "".into());
        }
    }
    changes
}

fn plain(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

pub(super) fn prohibition(group: &str, topic: &str, bits: i64) -> Command {
    let request = Command::new(UPDATE_FORBIDDEN).with("group", group).with("topic", topic);
    request.with("readable", bits & FORBIDS_READING == 0)
}

pub(super) fn commit(group: &str, at: &pb::QueueOffset) -> Command {
    let request = of_queue(UPDATE_CONSUMER_OFFSET, at).with("consumerGroup", group);
    request.with("commitOffset", at.offset)
}

/// Sets an offset under a name that is not a consumer group. Only a clone can write such a name.
pub(super) async fn commit_by_clone(
    broker: &mut Broker,
    name: &str,
    at: &pb::QueueOffset,
) -> MqResult<()> {
    let clone = |from: &str, to: &str| {
        let request = Command::new(CLONE_OFFSETS).with("srcGroup", from).with("destGroup", to);
        request.with("topic", &at.topic).with("offline", true)
    };
    let delete = config(Kind::Group, SCRATCH_GROUP, "", "")?;
    for request in [
        // An interrupted attempt can have left offsets.
        delete.clone(),
        config(Kind::Group, SCRATCH_GROUP, "", "{}")?,
        clone(name, SCRATCH_GROUP),
        commit(SCRATCH_GROUP, at),
        clone(SCRATCH_GROUP, name),
        delete,
    ] {
        broker.call(request).await?.ok()?;
    }
    Ok(())
}

/// The next pull of a running consumer gets this offset. A broker without `useServerSideResetOffset`
/// sends its consumers the committed offset instead.
pub(super) async fn move_consumers(
    broker: &mut Broker,
    group: &str,
    at: &pb::QueueOffset,
) -> MqResult<()> {
    let reset = of_queue(RESET_OFFSET, at).with("group", group).with("offset", at.offset);
    let response = broker.call(reset.with("timestamp", -1).with("isForce", false)).await?;
    if response.code == CONSUMER_NOT_ONLINE { Ok(()) } else { response.ok().map(drop) }
}

/// The answer is a success if consumers of the group are connected.
pub(super) async fn consumers(broker: &mut Broker, group: &str) -> MqResult<Command> {
    let answer = broker.call(Command::new(GET_CONSUMERS).with("consumerGroup", group)).await?;
    if answer.code == CONSUMER_NOT_ONLINE { Ok(answer) } else { answer.ok() }
}

fn of_queue(code: i32, at: &pb::QueueOffset) -> Command {
    queue_request(code, &at.topic, at.queue)
}

pub(super) fn offset_in(response: Command) -> MqResult<i64> {
    // A queue that has never had a message begins at -1.
    Ok(response.ok()?.field::<i64>("offset")?.max(0))
}

async fn offset(broker: &mut Broker, request: Command) -> MqResult<i64> {
    offset_in(broker.call(request).await?)
}

/// The offset of the oldest message, and that of the next message.
pub(super) async fn range(broker: &mut Broker, at: &pb::QueueOffset) -> MqResult<(i64, i64)> {
    let start = offset(broker, of_queue(GET_MIN_OFFSET, at)).await?;
    Ok((start, offset(broker, of_queue(GET_MAX_OFFSET, at)).await?))
}

/// Checks a reset of a consumer group's offsets. Returns each new offset with the present one.
pub(super) async fn plan_reset(
    broker: &mut Broker,
    group: &str,
    targets: Vec<(pb::QueueOffset, To)>,
    clamp: bool,
) -> MqResult<Vec<(pb::QueueOffset, Option<i64>)>> {
    let consumers = consumers(broker, group).await?;
    if consumers.code != CONSUMER_NOT_ONLINE && consumers.version < VERSION_5 {
        return Err(MqError::refused(format!(
            "the running consumers of {group} would overwrite the offsets on a broker of \
             RocketMQ 4: stop them first"
        )));
    }
    let mut offsets = Vec::new();
    for (mut at, to) in targets {
        let (start, end) = range(broker, &at).await?;
        at.offset = match to {
            To::Offset(offset) if clamp || (start..=end).contains(&offset) => {
                offset.min(end).max(start)
            }
            To::Offset(offset) => {
                return Err(MqError::refused(format!(
                    "queue {} of {} has the offsets {start} to {end}, and not {offset}",
                    at.queue, at.topic
                )));
            }
            To::TimeMs(time_ms) => {
                let search = of_queue(SEARCH_OFFSET, &at).with("timestamp", time_ms);
                offset(broker, search).await?.min(end).max(start)
            }
            To::Latest(_) => end,
            _ => start,
        };
        let query = of_queue(QUERY_CONSUMER_OFFSET, &at).with("consumerGroup", group);
        let present = broker.call(query.with("setZeroIfNotFound", false)).await?;
        offsets.push((at, offset_in(present).ok()));
    }
    Ok(offsets)
}

pub(super) async fn reset(broker: &mut Broker, group: &str, at: &pb::QueueOffset) -> MqResult<()> {
    match broker.call(commit(group, at)).await?.ok()?.version {
        VERSION_5.. => move_consumers(broker, group, at).await,
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_attributes_that_change_are_sent() {
        let before = r#"{"attributes":{"same":"1","gone":"2","changed":"3"}}"#;
        let after = r#"{"attributes":{"same":"1","changed":"4"},"perm":4}"#;
        let topic = config(Kind::Topic, "t", before, after).unwrap();
        assert_eq!(
            ["attributes", "perm"].map(|it| topic.text_or_empty(it)),
            ["+changed=4,-gone", "4"]
        );
        let group: Value = config(Kind::Group, "g", before, after).unwrap().json().unwrap();
        assert_eq!(group["attributes"], json!({"+changed": "4", "-gone": ""}));
        assert!(config(Kind::Topic, "t", "", r#"{"attributes":{"a":"1,-b"}}"#).is_err());
    }
}
