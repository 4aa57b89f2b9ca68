//! Shows the model of a broker as a gate reads a real one.

use super::broker::{Broker, DataVersion};
use super::events::{
    BROADCAST, GROUPS, Queue, READER, Record, SPARE_QUEUE, Setup, TOPICS, Version,
};
use super::store::MESSAGE_BYTES;
use bytes::Bytes;
use flotilla_client::mq::MqResult;
use flotilla_client::rocketmq::Kind;
use flotilla_mq::repair::{self, Master, Message, Records, SetName, Status};
use std::collections::BTreeMap;
use std::ops::Range;

/// Translates between the records of the model and those of the catalog.
pub struct Codec {
    pub set: SetName,
    pub keys: BTreeMap<Record, Bytes>,
    version_keys: Vec<Bytes>,
}

impl Codec {
    pub fn new(setup: Setup) -> Codec {
        let set = SetName { cluster: "shop".into(), broker: "broker-a".into() };
        let special = setup.kind.topic();
        let mut keys = BTreeMap::from([
            (Record::Mapping(special), set.record(Kind::StaticTopic, &[special])),
            (Record::Mode(special), set.record(Kind::RequestMode, &[special, READER])),
        ]);
        for name in TOPICS.into_iter().chain([special]) {
            keys.insert(Record::Topic(name), set.record(Kind::Topic, &[name]));
        }
        for name in GROUPS.into_iter().chain([READER]) {
            keys.insert(Record::Group(name), set.record(Kind::Group, &[name]));
        }
        for (group, queue) in setup.readers().into_iter().chain([(BROADCAST, (special, 0))]) {
            let key = set.record(Kind::Offset, &[group, queue.0, &queue.1.to_string()]);
            keys.insert(Record::Offset(group, queue), key);
        }
        let tables = if setup.broker == Version::V4_9_7 { 2 } else { 3 };
        let kinds = [Kind::Topic, Kind::Group, Kind::Offset].into_iter().take(tables);
        Codec { version_keys: kinds.map(|it| set.version_key(it)).collect(), keys, set }
    }

    pub fn encode(record: Record, value: i64) -> Bytes {
        match record {
            Record::Offset(..) => Bytes::copy_from_slice(&value.to_be_bytes()),
            Record::Topic(_) => topic_config(value, value),
            _ => format!(r#"{{"{}":{value}}}"#, field(record)).into(),
        }
    }

    /// All tables, with their data versions.
    pub fn read(&self, broker: &Broker) -> Records {
        let (mut all, records) = (Records::new(), &broker.tables.records);
        for (&record, &value) in records {
            let (record, value) = match record {
                Record::ReadQueues(name) => {
                    (Record::Topic(name), topic_config(value, records[&Record::Topic(name)]))
                }
                _ => (record, Codec::encode(record, value)),
            };
            all.insert(self.keys[&record].clone(), value);
        }
        for (key, version) in self.version_keys.iter().zip(broker.tables.versions) {
            let DataVersion { counter, time_ms, epoch } = version;
            let text =
                format!(r#"{{"counter":{counter},"stateVersion":{epoch},"timestamp":{time_ms}}}"#);
            all.insert(key.clone(), text.into());
        }
        all
    }

    /// # Panics
    /// If the broker rejects it. A plan has only writes that a master accepts.
    pub fn write(&self, broker: &mut Broker, key: &Bytes, value: &Option<Bytes>) {
        let record = *self.keys.iter().find(|it| it.1 == key).expect("the model has the record").0;
        let config = repair::json(value);
        let number = match record {
            Record::Offset(..) => repair::number(value),
            _ => config[field(record)].as_i64(),
        };
        assert!(deliver(broker, record, number), "the master rejects {record:?}");
        if let (Record::Topic(name), Some(read)) = (record, config["readQueueNums"].as_i64())
            && Some(read) != number
        {
            broker.tables.records.insert(Record::ReadQueues(name), read);
        }
    }
}

/// A write by Flotilla, which also sets the offsets that a deletion leaves behind to 0.
pub fn deliver(broker: &mut Broker, record: Record, value: Option<i64>) -> bool {
    let is_accepted = broker.write(record, value);
    for (it, offset) in &mut broker.tables.records {
        if value.is_none() && it.is_offset_of(record) {
            *offset = 0;
        }
    }
    is_accepted
}

fn topic_config(read: i64, write: i64) -> Bytes {
    format!(r#"{{"readQueueNums":{read},"writeQueueNums":{write}}}"#).into()
}

fn field(record: Record) -> &'static str {
    match record {
        Record::Mapping(_) => "epoch",
        Record::Mode(_) => "popShareQueueNum",
        Record::Group(_) => "retryMaxTimes",
        _ => "writeQueueNums",
    }
}

fn queue_of(setup: Setup, queue: &repair::Queue) -> Queue {
    let mut all = setup.queues().into_iter().chain([SPARE_QUEUE, (setup.kind.topic(), 0)]);
    all.find(|it| it.1 == queue.id && it.0 == queue.topic).unwrap_or_default()
}

impl Master for Broker {
    async fn status(&mut self) -> MqResult<Status> {
        Ok(Status {
            boot_ms: self.boot_ms,
            now_ms: self.now_ms - (self.now_ms - self.boot_ms) % 1_000,
            log_start: self.store.log_start,
            log_end: self.store.log_end(),
        })
    }

    async fn ranges(&mut self, queues: &[repair::Queue]) -> MqResult<Vec<Range<i64>>> {
        Ok(queues.iter().map(|it| self.store.range(queue_of(self.setup, it))).collect())
    }

    async fn positions(&mut self, offsets: &[(repair::Queue, i64)]) -> MqResult<Vec<Option<u64>>> {
        let position = |(queue, offset): &(repair::Queue, i64)| {
            let messages = self.store.messages(queue_of(self.setup, queue));
            messages.iter().find(|it| it.offset == *offset).map(|it| it.position)
        };
        Ok(offsets.iter().map(position).collect())
    }

    async fn message(&mut self, position: u64) -> MqResult<Option<Message>> {
        assert!(position.is_multiple_of(MESSAGE_BYTES), "no message begins at {position}");
        let found = self.store.log.iter().find(|it| it.position == position);
        Ok(found.filter(|_| position >= self.store.log_start).map(|it| Message {
            position,
            hash: it.id.into(),
            writer: it.writer.into(),
            store_ms: it.stored_ms,
        }))
    }

    async fn has_consumers(&mut self, group: &str) -> MqResult<bool> {
        Ok(self.consumers.contains(&group))
    }
}
