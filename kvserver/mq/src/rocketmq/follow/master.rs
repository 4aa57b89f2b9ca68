//! A connection to a master, and the requests with which `repair` asks about its messages.

use super::{Follow, NO_MASTER, SetName, plugin, requests};
use crate::cluster_role::ClusterRole;
use crate::rocketmq::import::broker::{Broker, GET_MAX_OFFSET, GET_MIN_OFFSET, queue_request};
use crate::rocketmq::remoting::{Command, code};
use crate::rocketmq::repair::{Jar, Master, Message, Queue, Status};
use flotilla_client::mq::{MqError, MqResult};
use serde_json::Value;
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64;

const GET_RUNTIME_INFO: i32 = 28;
const VIEW_MESSAGE: i32 = 33;
const QUERY_CONSUME_QUEUE: i32 = 321;
/// The requests whose answers are in memory at a time.
const REQUESTS_AT_ONCE: usize = 1_000;

/// One process of a broker in one master epoch.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Process {
    #[prost(string, tag = "1")]
    pub address: String,
    /// RocketMQ's `bootTimestamp`.
    #[prost(uint64, tag = "2")]
    pub boot_ms: u64,
    #[prost(int64, tag = "3")]
    pub epoch: i64,
    /// The epoch of the queue cluster, which each promotion of a standby raises.
    #[prost(uint64, tag = "4")]
    pub promotion: u64,
}

pub(super) struct Connected {
    pub broker: Broker,
    pub process: Process,
    /// It runs Flotilla's jar with `flotillaReconcile`.
    pub has_plugin: bool,
    pub is_release_4: bool,
}

impl Follow {
    pub(super) async fn connect(&self, set: &SetName, address: &str) -> MqResult<Connected> {
        if address.is_empty() {
            return Err(MqError::unavailable(NO_MASTER));
        }
        let epoch = self.epoch_of(set, address).await?;
        let promotion = self.promotion(set).await?;
        let mut broker = Broker::open(address, &self.context, None).await?;
        broker.check_name(&set.cluster, &set.broker).await?;
        broker.charge_to(&self.account);
        let answer = runtime_info(&mut broker).await?;
        let info: Value = answer.json()?;
        let boot_ms = status_in(&info)?.boot_ms;
        let process = Process { address: address.to_owned(), boot_ms, epoch, promotion };
        let has_plugin = info["table"][plugin::RUNTIME_FIELD].is_string();
        if has_plugin {
            broker.call(plugin::attach()).await?.ok()?;
        }
        let is_release_4 = (1..requests::VERSION_5).contains(&answer.version);
        Ok(Connected { broker, process, has_plugin, is_release_4 })
    }

    pub(super) async fn promotion(&self, set: &SetName) -> MqResult<u64> {
        Ok(ClusterRole::read(&self.context.kv, &set.cluster).await?.epoch)
    }

    /// Fails unless `address` is the registered master.
    pub(super) async fn epoch_of(&self, set: &SetName, address: &str) -> MqResult<i64> {
        let epoch = self.registry.read(|view| {
            let master = view.sets.get(&set.broker)?.master()?;
            (master.address == address).then(|| master.version.unwrap_or_default().state_version)
        });
        epoch.await?.ok_or_else(replaced)
    }
}

pub(super) fn replaced() -> MqError {
    MqError::unavailable("the master has changed")
}

impl Connected {
    pub(super) async fn jar(&mut self) -> MqResult<Option<Jar>> {
        if !self.has_plugin {
            return Ok(None);
        }
        let answer: Value = self.broker.call(plugin::changes()).await?.ok()?.json()?;
        let changes = answer["changes"].as_object().into_iter().flatten();
        Ok(Some(Jar {
            changes: changes.filter_map(|it| Some((it.0.clone(), it.1.as_u64()?))).collect(),
            waiting_log_end: answer["waitingLogEnd"].as_u64(),
            is_waiting: answer["waitingSinceMs"].as_u64() > Some(0),
        }))
    }
}

impl Master for Connected {
    async fn status(&mut self) -> MqResult<Status> {
        status_in(&runtime_info(&mut self.broker).await?.json()?)
    }

    async fn ranges(&mut self, queues: &[Queue]) -> MqResult<Vec<Range<i64>>> {
        let mut ranges = Vec::new();
        for some in queues.chunks(REQUESTS_AT_ONCE) {
            let mut asked = Vec::new();
            for Queue { topic, id } in some {
                asked.extend(
                    [GET_MIN_OFFSET, GET_MAX_OFFSET].map(|it| queue_request(it, topic, *id)),
                );
            }
            let answers = self.broker.call_all(asked).await?.into_iter().map(requests::offset_in);
            let offsets = answers.collect::<MqResult<Vec<_>>>()?;
            ranges.extend(offsets.chunks(2).map(|both| both[0].min(both[1])..both[1]));
        }
        Ok(ranges)
    }

    async fn positions(&mut self, offsets: &[(Queue, i64)]) -> MqResult<Vec<Option<u64>>> {
        let mut positions = Vec::new();
        for some in offsets.chunks(REQUESTS_AT_ONCE) {
            let mut asked = Vec::new();
            for (Queue { topic, id }, offset) in some {
                let request = queue_request(QUERY_CONSUME_QUEUE, topic, *id).with("index", offset);
                asked.push(request.with("count", 1).with("consumerGroup", "TOOLS_CONSUMER"));
            }
            for answer in self.broker.call_all(asked).await? {
                // A failed lookup must not pass for an expired message, which an offset may count.
                if answer.code == code::SYSTEM_ERROR && !answer.remark.contains("not exist") {
                    return Err(MqError::busy(format!(
                        "it cannot read a queue: {:.200}",
                        answer.remark
                    )));
                }
                let body = if_found(answer)?.and_then(|it| it.json::<Value>().ok());
                positions.push(body.and_then(|it| it["queueData"][0]["physicOffset"].as_u64()));
            }
        }
        Ok(positions)
    }

    async fn message(&mut self, position: u64) -> MqResult<Option<Message>> {
        // RocketMQ 5 needs a topic only to check the caller's rights.
        let request = Command::new(VIEW_MESSAGE).with("offset", position).with("topic", "TBW102");
        Ok(if_found(self.broker.call(request).await?)?.and_then(|it| decode(position, &it.body)))
    }

    async fn has_consumers(&mut self, group: &str) -> MqResult<bool> {
        Ok(requests::consumers(&mut self.broker, group).await?.code == code::SUCCESS)
    }
}

/// A broker can register before it has its first statistics, and this request fails until then. That is
/// no refusal, which would outdate the copy. Release 4 reports a denial with the same code.
async fn runtime_info(broker: &mut Broker) -> MqResult<Command> {
    let answer = broker.call(Command::new(GET_RUNTIME_INFO)).await?;
    let Command { code, remark, .. } = &answer;
    if [code::SYSTEM_ERROR, code::SYSTEM_BUSY].contains(code) && !remark.contains("AclException") {
        return Err(MqError::busy(format!("it is starting or overloaded: {remark:.200}")));
    }
    answer.ok()
}

/// A broker reports an absent queue or message as a general error. An overload or a denial is no answer.
fn if_found(answer: Command) -> MqResult<Option<Command>> {
    match answer.code {
        code::SYSTEM_ERROR | code::NOT_SUPPORTED => Ok(None),
        code::SYSTEM_BUSY => Err(MqError::busy("the master is overloaded")),
        _ => answer.ok().map(Some),
    }
}

fn status_in(info: &Value) -> MqResult<Status> {
    let field = |name: &str| info["table"][name].as_str().unwrap_or_default();
    let boot_ms: u64 = field("bootTimestamp").parse().map_err(|_| {
        MqError::refused("its runtime information has no bootTimestamp: is it a broker?")
    })?;
    // Days, hours, minutes and seconds. They are negative if the clock was set to before the start.
    let uptime = field("runtime").split(' ').filter_map(|word| word.parse::<i32>().ok());
    let uptime_s: i64 = uptime.zip([86_400, 3_600, 60, 1]).map(|it| i64::from(it.0) * it.1).sum();
    // An empty log begins at -1.
    let [log_start, log_end] =
        ["commitLogMinOffset", "commitLogMaxOffset"].map(|name| field(name).parse().unwrap_or(0));
    Ok(Status {
        boot_ms,
        now_ms: boot_ms.saturating_add_signed(uptime_s * 1_000),
        log_start,
        log_end,
    })
}

/// A stored message has its flags at byte 36. From byte 48 on, it has its producer's address, its store
/// time and its master's address.
fn decode(position: u64, bytes: &[u8]) -> Option<Message> {
    let flags = u32::from_be_bytes(*bytes.get(36..)?.first_chunk()?);
    let address_bytes = |ipv6_flag: u32| if flags & ipv6_flag == 0 { 8 } else { 20 };
    let (time, rest) = bytes.get(48 + address_bytes(1 << 4)..)?.split_first_chunk()?;
    let writer = xxh3_64(rest.get(..address_bytes(1 << 5))?);
    Some(Message { position, hash: xxh3_64(bytes), writer, store_ms: u64::from_be_bytes(*time) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_uptime_gives_the_time_of_the_masters_clock() {
        let now_ms = |runtime: &str| {
            let info = json!({"table": {"bootTimestamp": "100000", "runtime": runtime}});
            status_in(&info).unwrap().now_ms
        };
        assert_eq!(now_ms("[ 0 days, 0 hours, 1 minutes, 30 seconds ]"), 190_000);
        assert_eq!(now_ms("[ 0 days, 0 hours, -1 minutes, -30 seconds ]"), 10_000);
        assert_eq!(now_ms(""), 100_000);
    }

    #[test]
    fn a_message_is_read_with_either_kind_of_address() {
        for (flags, producer_bytes, master_bytes) in [(0, 8, 8), (0x10, 20, 8), (0x30, 20, 20)] {
            let mut bytes = vec![0; 48 + producer_bytes];
            bytes[39] = flags;
            bytes.extend(77_u64.to_be_bytes().into_iter().chain(vec![9; master_bytes]));
            assert_eq!(decode(0, &bytes).unwrap().store_ms, 77);
            assert!((0..bytes.len()).all(|length| decode(0, &bytes[..length]).is_none()));
        }
    }
}
