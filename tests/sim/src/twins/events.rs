//! What happens to both twins, and what a test can see of them.

use std::collections::BTreeMap;

/// The name of a topic or a consumer group.
pub type Name = &'static str;
/// A topic and a queue id.
pub type Queue = (Name, u32);
/// The number of a message. It is the same in both twins.
pub type MessageId = u32;
/// The value of each record. [`Record`] says what it means.
pub type Records = BTreeMap<Record, i64>;

/// The topics that administrators change and delete.
pub const TOPICS: [Name; 2] = ["orders", "audit"];
/// The consumer groups that administrators change and delete.
pub const GROUPS: [Name; 2] = ["billing", "mail"];
/// The consumer group of [`QueueKind::topic`].
pub const READER: Name = "reader";
/// The name under which a broker keeps the broadcast offsets of [`READER`].
pub const BROADCAST: Name = "reader@broadcast";
/// A light queue. It has no record of its own, and neither has its group.
pub const LIGHT_QUEUE: Queue = ("%LMQ%device", 0);
/// The consumer group of [`LIGHT_QUEUE`].
pub const LIGHT_READER: Name = "%LMQ%reader";
/// Its topic has this queue only if a producer has created the topic, or after a change.
pub const SPARE_QUEUE: Queue = (TOPICS[1], 1);
/// The queues of a topic that a producer creates.
pub const DEFAULT_QUEUES: i64 = 2;
/// The retries of a group that a consumer creates.
pub const DEFAULT_RETRIES: i64 = 16;

/// A release of RocketMQ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    V4_9_7,
    V5_3_3,
    V5_5_0,
}

/// The kind of queue that a run has beside the normal ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueueKind {
    Retry,
    Broadcast,
    Pop,
    Static,
    Light,
    Batch,
    /// All consume queues and tables are in RocksDB.
    RocksDb,
}

impl QueueKind {
    /// The topic to which its messages are sent.
    #[must_use]
    pub fn topic(self) -> Name {
        if self == QueueKind::Retry { "%RETRY%reader" } else { "special" }
    }

    /// Its consumer group and its queue.
    #[must_use]
    pub fn reader(self) -> (Name, Queue) {
        match self {
            QueueKind::Light => (LIGHT_READER, LIGHT_QUEUE),
            _ => (READER, (self.topic(), 0)),
        }
    }
}

/// What stays the same during a run.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    pub broker: Version,
    pub client: Version,
    pub kind: QueueKind,
    /// The twin with Flotilla has `flotillaReconcile=true`.
    pub has_jar: bool,
    /// A controller elects the master among two replicas.
    pub is_replicated: bool,
}

impl Setup {
    /// The queues that can have messages.
    #[must_use]
    pub fn queues(&self) -> [Queue; 4] {
        [(TOPICS[0], 0), (TOPICS[0], 1), (TOPICS[1], 0), self.kind.reader().1]
    }

    /// Each consumer group with each of its queues.
    #[must_use]
    pub fn readers(&self) -> [(Name, Queue); 5] {
        let ([billing, mail], [first, second, third, _]) = (GROUPS, self.queues());
        [(billing, first), (billing, second), (mail, first), (mail, third), self.kind.reader()]
    }
}

/// An entry in a table of a broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Record {
    /// Its value is the number of queues.
    Topic(Name),
    /// Of a topic that has more queues to read than to write. Only Flotilla makes such a topic.
    ReadQueues(Name),
    /// Of a static topic. Its value is the epoch.
    Mapping(Name),
    /// Its value is the number of retries.
    Group(Name),
    /// [`READER`] reads this topic with POP. Its value is the number of shared queues.
    Mode(Name),
    /// Of a consumer group.
    Offset(Name, Queue),
}

impl Record {
    /// Whether it is an offset of the topic or group `owner`.
    #[must_use]
    pub fn is_offset_of(self, owner: Record) -> bool {
        matches!(self, Record::Offset(group, (topic, _))
            if owner == Record::Group(group) || owner == Record::Topic(topic))
    }

    /// The file that has it.
    #[must_use]
    pub fn file(self) -> Files {
        match self {
            Record::Topic(_) | Record::ReadQueues(_) => Files::Topics,
            Record::Group(_) => Files::Groups,
            Record::Offset(..) => Files::Offsets,
            Record::Mapping(_) | Record::Mode(_) => Files::All,
        }
    }
}

/// One file of the directory `config`, or all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Files {
    Topics,
    Groups,
    Offsets,
    All,
}

impl Files {
    /// Whether `other` is among them.
    #[must_use]
    pub fn include(self, other: Files) -> bool {
        self == Files::All || self == other
    }
}

/// Why no gate reads the broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    NoGate,
    NoCredentials,
    FollowingOff,
}

/// One step of a run. The twin without Flotilla ignores those that concern only Flotilla.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// A producer sends `count` messages with ascending numbers. It creates a missing topic.
    Send { queue: Queue, first: MessageId, count: u32 },
    /// A new consumer reads all but the last `leave` messages, and commits. It creates a missing group.
    Consume { group: Name, queue: Queue, leave: i64 },
    /// `mqadmin` sets or deletes a record.
    Admin(Record, Option<i64>),
    /// `kv mq` does that. Without Flotilla, or if it refuses, a running broker gets it from `mqadmin`.
    Kv(Record, Option<i64>),
    /// The broker writes its offsets to their file.
    Flush,
    /// The broker shuts down.
    Stop,
    /// The broker dies, and loses the offsets since the last flush.
    Kill,
    /// The broker starts. Its clock is wrong by so many hours.
    Start { clock_hours: i64 },
    /// An administrator copies the directory `config`.
    SaveFiles,
    /// These files are replaced with that copy.
    OlderFiles(Files),
    /// These files are deleted.
    LoseFiles(Files),
    /// The commit log loses this message and all later ones.
    LoseTail(MessageId),
    /// The messages before this one expire.
    Expire(MessageId),
    /// The stopped broker gets the other of two volumes. The second one is empty at first.
    SwapVolume,
    /// The same, but the broker with the other volume also has another address.
    SwapNamesake,
    /// The other replica starts, copies all that the master has, and is paused.
    SyncSlave { clock_hours: i64 },
    /// The master dies, and the paused replica becomes the master.
    Failover,
    /// The gate completes a round. It may also run rounds at any other time.
    Round,
    /// From now on no gate reads the broker.
    Begin(Outage),
    /// A gate can read the broker again.
    End(Outage),
    /// `kv backup`.
    Backup,
    /// Flotilla is lost, and is restored from that backup.
    Restore,
}

/// What a running master has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct View {
    pub records: Records,
    /// The messages that a consumer can read, each with its offset. Empty queues are left out.
    pub queues: BTreeMap<Queue, Vec<(i64, MessageId)>>,
    /// The counters in the data versions of the topics and of the groups.
    pub counters: [i64; 2],
}

/// The result of an event.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Outcome {
    #[default]
    Done,
    /// The messages that a consumer has received, and the offset that it has committed.
    Consumed(Vec<MessageId>, i64),
    /// `kv mq` has accepted the change.
    Accepted,
    /// After the round, Flotilla asks for an administrator.
    InDoubt,
}

/// A broker set with its clients, with or without Flotilla.
pub trait Twin {
    /// Returns when the event is complete.
    fn apply(&mut self, event: Event) -> Outcome;

    /// It is called only while a master runs.
    fn view(&mut self) -> View;
}
