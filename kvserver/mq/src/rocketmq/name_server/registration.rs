//! Decodes a broker's registration. Its body is JSON, or a zlib stream of these parts, where a text
//! has its length before it and numbers are big-endian i32:
//!
//! ```text
//! data version (JSON), count, topics ("NAME READ WRITE PERMISSION …"), filter servers (JSON),
//! and since release 5: count, static mappings (JSON)
//! ```

use super::bodies::{DataVersion, MappingInfo, QueueData};
use crate::keys;
use crate::memory::busy;
use crate::registry::set::{FILTER_SERVERS_MAX, Registration, TTL_MS};
use crate::rocketmq::remoting::{BODY_BYTES_MAX, Command, json};
use bytes::Buf;
use flate2::read::ZlibDecoder;
use flotilla_client::mq::rooms::{check_room, home_room};
use flotilla_client::mq::{MqError, MqResult, pb};
use flotilla_server::budget::Charge;
use serde::de::{self, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use std::io::{self, Read};

pub const ZONE_FIELD: &str = "__ZONE_NAME";
const TOPICS_MAX: usize = 500_000;
const FILTER_SERVERS_READ_MAX: usize = 1_024;
const LARGE_BYTES: usize = 1 << 20;
/// The shortest entry of a table, and what a decoded entry takes beside its text.
const ENTRY_TEXT_BYTES_MIN: usize = 8;
const ENTRY_BYTES: usize = 128;
/// What a zlib stream begins with, and no JSON. Brokers of 5.5.0 say `compressed=false` either way.
const ZLIB_MARK: &[u8] = &[0x78];

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Body {
    topic_config_serialize_wrapper: Tables,
    filter_server_list: Limited<String, FILTER_SERVERS_READ_MAX>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Tables {
    data_version: DataVersion,
    topic_config_table: Limited<QueueData, TOPICS_MAX>,
    topic_queue_mapping_info_map: Limited<MappingInfo, TOPICS_MAX>,
}

/// The entries of a map, or the items of a list with empty keys. A few bytes of JSON can take far more
/// memory, so they are counted while they are read.
#[derive(Default)]
struct Limited<T, const MAX: usize>(Vec<(String, T)>);

impl<T, const MAX: usize> Limited<T, MAX> {
    fn push<E: de::Error>(&mut self, entry: (String, T)) -> Result<(), E> {
        if self.0.len() == MAX {
            return Err(E::custom(format!("a table has more than {MAX} entries")));
        }
        self.0.push(entry);
        Ok(())
    }

    fn values(self) -> impl Iterator<Item = T> {
        self.0.into_iter().map(|(_, value)| value)
    }
}

impl<'de, T: Deserialize<'de>, const MAX: usize> Deserialize<'de> for Limited<T, MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Limited(Vec::new()))
    }
}

impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for Limited<T, MAX> {
    type Value = Self;

    fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("a table")
    }

    fn visit_unit<E>(self) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<Self, A::Error> {
        while let Some(item) = items.next_element()? {
            self.push::<A::Error>((String::new(), item))?;
        }
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<Self, A::Error> {
        while let Some(entry) = entries.next_entry()? {
            self.push::<A::Error>(entry)?;
        }
        Ok(self)
    }
}

/// Whether decoding it takes much memory.
pub fn is_large(body: &[u8]) -> bool {
    let inflated =
        || io::copy(&mut ZlibDecoder::new(body).take(LARGE_BYTES as u64), &mut io::sink());
    body.len() >= LARGE_BYTES
        || (body.starts_with(ZLIB_MARK)
            && inflated().is_ok_and(|bytes| bytes == LARGE_BYTES as u64))
}

/// `memory` pays for the decompressed body, and then for the registration.
pub fn decode(request: &Command, memory: &mut Charge) -> MqResult<Registration> {
    let checksum = request.optional::<i32>("bodyCrc32")?.unwrap_or(0);
    if checksum != 0 && checksum != crc32fast::hash(&request.body) as i32 & i32::MAX {
        return Err(MqError::invalid("crc32 not match"));
    }
    let mut text_bytes = request.body.len();
    let mut registration = match &request.body[..] {
        [] => from_json(Body::default()),
        body if body.starts_with(ZLIB_MARK) => {
            let parts = inflate(body, memory)?;
            memory.grow(decoded_bytes(&parts)).map_err(busy)?;
            text_bytes = parts.len();
            from_parts(&parts)?
        }
        body => {
            memory.grow(decoded_bytes(body)).map_err(busy)?;
            from_json(json::read(body)?)
        }
    };
    memory
        .set(text_bytes + (registration.topics.len() + registration.mappings.len()) * ENTRY_BYTES);
    let acting_master = request.optional("enableActingMaster")?;
    registration.only_as_master = acting_master.is_none();
    // RocketMQ takes any value for these, so an odd one must not cost the broker its routes.
    let is_address = |address: &str| keys::name("address", address).is_ok();
    registration.broker.filter_servers.retain(|address| is_address(address));
    registration.broker.filter_servers.truncate(FILTER_SERVERS_MAX);
    let ha_address = Some(request.text_or_empty("haServerAddr")).filter(|it| is_address(it));
    let is_zone = |zone: &&str| zone.splitn(2, ':').all(|room| check_room(room).is_ok());
    let zone = Some(request.text_or_empty(ZONE_FIELD)).filter(is_zone);
    let ttl_ms = request.optional::<i64>("heartbeatTimeoutMillis")?.filter(|ms| *ms > 0);
    registration.broker = pb::RegisteredBroker {
        cluster: request.field("clusterName")?,
        name: request.field("brokerName")?,
        id: request.field("brokerId")?,
        address: request.field("brokerAddr")?,
        ha_address: ha_address.unwrap_or_default().to_owned(),
        room: room_of_zone(request.text("brokerName")?, zone.unwrap_or_default()),
        ttl_ms: ttl_ms.map_or(0, |ms| ms.unsigned_abs().clamp(*TTL_MS.start(), *TTL_MS.end())),
        acting_master: acting_master.unwrap_or(false),
        remoting: true,
        ..registration.broker
    };
    Ok(registration)
}

/// In RocketMQ a zone is independent of a name `ROOM@NAME`. The broker stands in its zone.
pub(crate) fn room_of_zone(broker: &str, zone: &str) -> String {
    match home_room(broker) {
        Some(home) if !zone.is_empty() && !zone.contains(':') => format!("{zone}:{home}"),
        _ => zone.to_owned(),
    }
}

fn from_json(
    Body { topic_config_serialize_wrapper: tables, filter_server_list }: Body,
) -> Registration {
    let topics = tables.topic_config_table.0.into_iter();
    Registration {
        broker: pb::RegisteredBroker {
            version: Some(tables.data_version.into()),
            filter_servers: filter_server_list.values().collect(),
            ..Default::default()
        },
        topics: topics.map(|(topic, queues)| queues.of_topic(topic)).collect(),
        mappings: tables.topic_queue_mapping_info_map.values().map(mapping).collect(),
        ..Registration::default()
    }
}

fn mapping(info: MappingInfo) -> (String, String) {
    let text = serde_json::to_string(&info).expect("its keys are strings and integers");
    (info.topic, text)
}

/// An estimate of the memory that a body takes when it is decoded.
fn decoded_bytes(body: &[u8]) -> usize {
    body.len() + (body.len() / ENTRY_TEXT_BYTES_MIN).min(TOPICS_MAX) * ENTRY_BYTES
}

fn inflate(body: &[u8], memory: &mut Charge) -> MqResult<Vec<u8>> {
    let (mut decoder, mut inflated) = (ZlibDecoder::new(body), Vec::new());
    while inflated.len() < BODY_BYTES_MAX {
        match decoder.by_ref().take(LARGE_BYTES as u64).read_to_end(&mut inflated) {
            Ok(0) => return Ok(inflated),
            Ok(bytes) => memory.grow(bytes).map_err(busy)?,
            Err(error) => return Err(damaged(&error.to_string())),
        }
    }
    Err(MqError::invalid(format!(
        "the body inflates to {BODY_BYTES_MAX} bytes or more: set enableSplitRegistration=true"
    )))
}

fn from_parts(mut parts: &[u8]) -> MqResult<Registration> {
    let (parts, mut registration) = (&mut parts, Registration::default());
    registration.broker.version = Some(json::read::<DataVersion>(text(parts)?)?.into());
    for _ in 0..count(parts)? {
        registration.topics.extend(topic(text(parts)?));
    }
    let filter_servers: Limited<String, FILTER_SERVERS_READ_MAX> = json::read(text(parts)?)?;
    registration.broker.filter_servers = filter_servers.values().collect();
    if !parts.is_empty() {
        for _ in 0..count(parts)? {
            registration.mappings.push(mapping(json::read(text(parts)?)?));
        }
    }
    Ok(registration)
}

/// A name can contain spaces, so the numbers are found from the filter type that follows them.
fn topic(line: &[u8]) -> Option<pb::TopicQueues> {
    let line = str::from_utf8(line).ok()?;
    let end = [" SINGLE_TAG", " MULTI_TAG", " null"].iter().find_map(|filter| line.rfind(filter));
    let mut words = line[..end.unwrap_or(line.len())].rsplitn(4, ' ');
    let mut number = || words.next()?.parse().ok();
    let (permission, write_queues, read_queues) = (number()?, number()?, number()?);
    let topic = words.next()?.to_owned();
    Some(pb::TopicQueues { topic, read_queues, write_queues, permission, ..Default::default() })
}

fn count(parts: &mut &[u8]) -> MqResult<usize> {
    match parts.try_get_u32().map_err(|_| damaged("it is cut short"))? as usize {
        count @ ..=TOPICS_MAX => Ok(count),
        count => Err(MqError::invalid(format!("{count} topics: register at most {TOPICS_MAX}"))),
    }
}

fn text<'a>(parts: &mut &'a [u8]) -> MqResult<&'a [u8]> {
    let length = parts.try_get_u32().ok();
    length
        .and_then(|length| parts.split_off(..length as usize))
        .ok_or_else(|| damaged("it is cut short"))
}

fn damaged(why: &str) -> MqError {
    MqError::invalid(format!("the compressed body is damaged: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::Compression;
    use flate2::read::ZlibEncoder;
    use flotilla_base::fuzz;
    use flotilla_client::mq::ErrorKind;
    use flotilla_server::budget::Budget;
    use std::sync::Arc;

    const VERSION: &str = r#"{"counter":3,"stateVersion":2,"timestamp":1}"#;
    const MAPPING: &str = r#"{"bname":"a","currIdMap":{0:1},"topic":"t","totalQueues":2}"#;

    fn decode_body(body: &[u8]) -> MqResult<Registration> {
        let ample = Budget::new(1 << 30);
        decode_within(body, &ample)
    }

    fn decode_within(body: &[u8], budget: &Arc<Budget>) -> MqResult<Registration> {
        let memory = &mut budget.connection([127, 0, 0, 1].into()).empty();
        let request = Command::new(103).with("clusterName", "c").with("brokerName", "a");
        decode(
            &request.with("brokerId", 0).with("brokerAddr", "a:1").with_body(body.to_vec()),
            memory,
        )
    }

    fn deflate(bytes: impl Read) -> Vec<u8> {
        let mut deflated = Vec::new();
        ZlibEncoder::new(bytes, Compression::default()).read_to_end(&mut deflated).unwrap();
        deflated
    }

    #[test]
    fn both_forms_say_the_same_and_damage_is_refused() {
        let plain = format!(
            r#"{{"filterServerList":["f:1"],"topicConfigSerializeWrapper":{{"dataVersion":{VERSION},
            "topicConfigTable":{{"t":{{"perm":6,"readQueueNums":8,"writeQueueNums":4}}}},
            "topicQueueMappingInfoMap":{{"t":{MAPPING}}}}}}}"#
        );
        let text = |text: &str| [&(text.len() as u32).to_be_bytes(), text.as_bytes()].concat();
        let (one, topic) = (vec![0, 0, 0, 1], text("t 8 4 6 SINGLE_TAG {}"));
        let of_release_4 = [text(VERSION), one.clone(), topic, text(r#"["f:1"]"#)].concat();
        assert_eq!(from_parts(&of_release_4).unwrap().topics[0].write_queues, 4);
        let parts = [of_release_4, one, text(MAPPING)].concat();
        let [plain, compressed] = [plain.into_bytes(), deflate(&parts[..])].map(|body| {
            fuzz::check(&body, |bytes| decode_body(&bytes).is_ok());
            let Registration { broker, topics, mappings, .. } = decode_body(&body).unwrap();
            (broker, topics, mappings)
        });
        assert_eq!((&plain, plain.2.len()), (&compressed, 1));
        fuzz::check(&parts, |bytes| from_parts(&bytes).is_ok());
    }

    #[test]
    fn a_compressed_topic_can_have_any_name() {
        for name in ["", "a b", "a 1 2 3", "a\r", "a SINGLE_TAG"] {
            let found = topic(format!("{name} 8 4 6 SINGLE_TAG {{}}").as_bytes()).unwrap();
            assert_eq!((&*found.topic, found.read_queues, found.permission), (name, 8, 6));
        }
    }

    #[test]
    fn a_small_body_cannot_take_any_amount_of_memory() {
        let bomb = deflate(io::repeat(0).take(BODY_BYTES_MAX as u64 + 1));
        assert!(bomb.len() < LARGE_BYTES && is_large(&bomb));
        assert!(decode_body(&bomb).unwrap_err().message.contains("inflates"));
        let many = serde_json::json!({"filterServerList": vec![""; 1_025]}).to_string();
        assert!(decode_body(many.as_bytes()).unwrap_err().message.contains("more than 1024"));
    }

    #[test]
    fn decompressed_and_decoded_bodies_are_charged_to_the_budget() {
        let small = Budget::new(16 << 20);
        for body in [deflate(io::repeat(0).take(12 << 20)), vec![b' '; 2 << 20]] {
            assert_eq!(decode_within(&body, &small).unwrap_err().kind, ErrorKind::Busy);
        }
        assert!(decode_within(b"{}", &small).is_ok());
    }
}
