//! The model of one broker with its volume. The real twins compare it with RocketMQ after each event.

use super::events::{BROADCAST, DEFAULT_QUEUES, DEFAULT_RETRIES, Files, LIGHT_QUEUE, MessageId};
use super::events::{
    Name, Outcome, Queue, QueueKind, READER, Record, Records, SPARE_QUEUE, Setup, Version, View,
};
use super::store::Store;
use std::collections::BTreeMap;

/// RocketMQ's `DataVersion`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DataVersion {
    pub counter: i64,
    pub time_ms: u64,
    pub epoch: i64,
}

/// The tables of a process, or the files of the directory `config`.
#[derive(Clone, Default)]
pub struct Tables {
    pub records: Records,
    /// Of the topics, the groups and the offsets. The last one rises only after 500 commits.
    pub versions: [DataVersion; 3],
    /// What the jar has recorded: the time of each change, by the jar's name for it.
    pub changes: BTreeMap<String, u64>,
}

impl Tables {
    /// Replaces these files with those of `source`.
    pub fn copy(&mut self, files: Files, source: &Tables) {
        self.records.retain(|record, _| !files.include(record.file()));
        self.records.extend(source.records.iter().filter(|it| files.include(it.0.file())));
        for table in [Files::Topics, Files::Groups, Files::Offsets]
            .into_iter()
            .filter(|it| files.include(*it))
        {
            self.versions[table as usize] = source.versions[table as usize];
        }
        if files == Files::All {
            self.changes.clone_from(&source.changes);
        }
    }
}

#[derive(Clone)]
pub struct Broker {
    pub setup: Setup,
    /// It stands for the address.
    pub host: u8,
    pub is_running: bool,
    was_killed: bool,
    /// Its own clock.
    pub now_ms: u64,
    pub boot_ms: u64,
    pub epoch: i64,
    pub store: Store,
    /// The groups whose consumers have used this process.
    pub consumers: Vec<Name>,
    /// While it is stopped, these are its files.
    pub tables: Tables,
    /// Only the file of the offsets lags behind its table.
    flushed: Tables,
    /// An administrator's copy of the files.
    pub saved: Tables,
}

impl Broker {
    pub fn new(setup: Setup, host: u8) -> Broker {
        Broker {
            setup,
            host,
            is_running: false,
            was_killed: false,
            now_ms: 0,
            boot_ms: 0,
            epoch: 0,
            store: Store::default(),
            consumers: Vec::new(),
            tables: Tables::default(),
            flushed: Tables::default(),
            saved: Tables::default(),
        }
    }

    pub fn start(&mut self, now_ms: u64) {
        (self.is_running, self.now_ms, self.boot_ms) = (true, now_ms, now_ms);
        self.consumers.clear();
        // Release 4 does not load the data version of its groups.
        if self.setup.broker == Version::V4_9_7 {
            self.tables.versions[Files::Groups as usize] = DataVersion::default();
        }
        if std::mem::take(&mut self.was_killed) {
            self.store.dispatch_log();
        }
        self.flush();
        for version in self.tables.versions.iter_mut().filter(|it| it.time_ms == 0) {
            version.time_ms = now_ms - 1;
        }
    }

    pub fn become_master(&mut self, epoch: i64) {
        self.epoch = epoch;
        self.raise_version(Files::Topics);
    }

    pub fn flush(&mut self) {
        self.flushed.copy(Files::Offsets, &self.tables);
    }

    pub fn kill(&mut self) {
        (self.is_running, self.was_killed) = (false, true);
        self.tables.copy(Files::Offsets, &self.flushed);
    }

    pub fn save_files(&mut self) {
        self.saved = self.tables.clone();
        self.saved.copy(Files::Offsets, &self.flushed);
    }

    /// A slave keeps the offsets of each topic and group that its master lacks.
    pub fn replicate(&mut self, master: &Broker) {
        let row = |record: &Record| match *record {
            Record::Offset(group, (topic, _)) => Some((group, topic)),
            _ => None,
        };
        let rows: Vec<_> = master.tables.records.keys().filter_map(row).collect();
        self.tables.records.retain(|record, _| row(record).is_some_and(|it| !rows.contains(&it)));
        self.tables.records.extend(&master.tables.records);
        self.tables.versions = master.tables.versions;
        // Release 5.3.3 deletes and writes each row again, RocketMQ's own too, and counts that as changes.
        if self.setup.broker == Version::V5_3_3 {
            for version in &mut self.tables.versions[..2] {
                *version =
                    DataVersion { counter: version.counter + 20, time_ms: self.now_ms, epoch: 0 };
            }
        }
        self.store.replicate(&master.store);
        self.flush();
    }

    fn raise_version(&mut self, file: Files) {
        if let Some(version) = self.tables.versions[..2].get_mut(file as usize) {
            *version = DataVersion {
                counter: version.counter + 1,
                time_ms: self.now_ms,
                epoch: self.epoch,
            };
        }
    }

    fn has(&self, record: Record) -> bool {
        matches!(record, Record::Topic(name) | Record::Group(name) if name.starts_with("%LMQ%"))
            || self.tables.records.contains_key(&record)
    }

    /// A reset must stay within its queue.
    pub fn can_reset(&self, record: Record, offset: i64) -> bool {
        let Record::Offset(_, queue) = record else { return true };
        let range = self.store.range(queue);
        (range.start..=range.end).contains(&offset)
    }

    pub fn has_queue(&self, queue: Queue) -> bool {
        let counts = [Record::Topic(queue.0), Record::ReadQueues(queue.0)];
        let has = |count| self.tables.records.get(count).is_some_and(|it| *it > i64::from(queue.1));
        queue == LIGHT_QUEUE || counts.iter().any(has)
    }

    /// Sets or deletes a record. Returns whether the broker accepts that.
    pub fn write(&mut self, record: Record, value: Option<i64>) -> bool {
        let is_5 = self.setup.broker != Version::V4_9_7;
        if let Record::Topic(name) = record {
            self.tables.records.remove(&Record::ReadQueues(name));
        }
        let Some(value) = value else {
            self.delete(record);
            return true;
        };
        match record {
            Record::Offset(group, (topic, _)) if is_5 => {
                let has_group = group == BROADCAST || self.has(Record::Group(group));
                if !has_group || !self.has(Record::Topic(topic)) {
                    return false;
                }
            }
            Record::Topic(_) if is_5 && self.tables.records.get(&record) == Some(&value) => {}
            Record::Mapping(_) => self.raise_version(Files::Topics),
            _ => self.raise_version(record.file()),
        }
        self.tables.records.insert(record, value);
        true
    }

    fn delete(&mut self, record: Record) {
        if self.tables.records.remove(&record).is_some() {
            self.raise_version(record.file());
        }
        let records = &mut self.tables.records;
        match record {
            // Release 4 keeps the offsets, and deletes the queues of every topic that it lacks.
            Record::Topic(_) if self.setup.broker == Version::V4_9_7 => {
                return self.store.delete_queues(|it| !records.contains_key(&Record::Topic(it)));
            }
            Record::Topic(topic) => self.store.delete_queues(|it| it == topic),
            _ => {}
        }
        records.retain(|it, _| !it.is_offset_of(record));
    }

    /// A write by `mqadmin`, which the jar records.
    pub fn administer(&mut self, record: Record, value: Option<i64>) {
        if !self.can_reset(record, value.unwrap_or(0))
            || !self.write(record, value)
            || !self.setup.has_jar
        {
            return;
        }
        let (name, offsets) = match record {
            Record::Topic(it) | Record::ReadQueues(it) | Record::Mapping(it) => {
                (format!("topic/{it}"), format!("{it}@"))
            }
            Record::Group(it) => (format!("group/{it}"), format!("@{it}")),
            Record::Mode(topic) => (format!("mode/{topic}@{READER}"), String::new()),
            Record::Offset(group, (topic, id)) => {
                (format!("offset/{topic}@{group}/{id}"), String::new())
            }
        };
        let changes = &mut self.tables.changes;
        changes.retain(|known, _| known[1..] != name);
        let names = match value {
            Some(_) => vec![format!("+{name}")],
            None => vec![format!("-{name}"), format!("-offset/{offsets}")],
        };
        changes.extend(names.into_iter().map(|name| (name, self.now_ms)));
    }

    fn create_on_demand(&mut self, record: Record, default: i64) {
        if !self.has(record) {
            self.write(record, Some(default));
        }
    }

    pub fn send(&mut self, queue: Queue, id: MessageId) {
        let both = [(self.setup.kind.topic(), 0), queue];
        let queues = if queue == LIGHT_QUEUE { &both[..] } else { &both[1..] };
        self.create_on_demand(Record::Topic(queues[0].0), DEFAULT_QUEUES);
        if queue.0 == QueueKind::Retry.topic() {
            self.create_on_demand(Record::Group(READER), DEFAULT_RETRIES);
        }
        if self.has_queue(queue) {
            self.store.append(id, queues, self.host, self.now_ms);
        }
    }

    pub fn consume(&mut self, group: Name, queue: Queue, leave: i64) -> Outcome {
        self.create_on_demand(Record::Group(group), DEFAULT_RETRIES);
        self.consumers.push(group);
        if !self.has(Record::Topic(queue.0)) {
            return Outcome::Done;
        }
        let (record, range) = (Record::Offset(group, queue), self.store.range(queue));
        // Without an offset, a consumer starts at the end, unless the queue still has its first message.
        // In a static topic it always does.
        let default =
            if range.start == 0 && !self.has(Record::Mapping(queue.0)) { 0 } else { range.end };
        let from = self.tables.records.get(&record).map_or(default, |it| *it);
        let from = from.clamp(range.start, range.end);
        let to = from.max(range.end - leave);
        self.write(record, Some(to));
        if group == READER && self.setup.kind == QueueKind::Broadcast {
            self.write(Record::Offset(BROADCAST, queue), Some(to));
        }
        let read = self.store.messages(queue).iter().filter(|it| (from..to).contains(&it.offset));
        Outcome::Consumed(read.map(|it| it.id).collect(), to)
    }

    pub fn view(&self) -> View {
        let read = |queue: Queue| {
            let all =
                Vec::from_iter(self.store.messages(queue).iter().map(|it| (it.offset, it.id)));
            (self.has_queue(queue) && !all.is_empty()).then_some((queue, all))
        };
        View {
            records: self.tables.records.clone(),
            queues: self.setup.queues().into_iter().chain([SPARE_QUEUE]).filter_map(read).collect(),
            counters: [0, 1].map(|table| self.tables.versions[table].counter),
        }
    }
}
