//! Draws the events of a seed.
//!
//! A plan is a series of episodes. Each has a fault, traffic around it, and a round at its end. The model
//! without Flotilla runs alongside, so that each event is possible.

use super::events::{Event, Files, GROUPS, MessageId, Outage, Outcome, Queue, QueueKind};
use super::events::{READER, Record, SPARE_QUEUE, Setup, TOPICS, Twin, Version, View};
use super::set::BrokerSet;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

/// The run of one seed.
#[derive(Clone, Debug)]
pub struct Plan {
    pub setup: Setup,
    pub events: Vec<Event>,
}

/// What a twin has shown after an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    pub outcome: Outcome,
    pub view: Option<View>,
}

impl Plan {
    /// Equal seeds give equal plans.
    #[must_use]
    pub fn draw(seed: u64) -> Plan {
        let mut rng = SmallRng::seed_from_u64(seed);
        let setup = draw_setup(&mut rng);
        let set = BrokerSet::new(Setup { has_jar: false, ..setup });
        let mut draft = Draft { rng, setup, set, events: Vec::new(), next_id: 0, outage: None };
        draft.fill();
        for _ in 0..draft.rng.random_range(1..=4) {
            draft.episode();
        }
        draft.drain();
        Plan { setup, events: draft.events }
    }

    /// Applies all events. There is no view right after a start, so that a client can come first.
    pub fn run(&self, twin: &mut dyn Twin) -> Vec<Step> {
        let mut is_running = false;
        let step = |event: &Event| {
            let outcome = twin.apply(*event);
            let starts = matches!(event, Event::Start { .. } | Event::Failover);
            is_running = starts || (is_running && !matches!(event, Event::Stop | Event::Kill));
            Step { outcome, view: (is_running && !starts).then(|| twin.view()) }
        };
        self.events.iter().map(step).collect()
    }
}

fn pick<T: Copy>(rng: &mut SmallRng, choices: &[T]) -> T {
    *choices.choose(rng).expect("there is a choice")
}

fn draw_setup(rng: &mut SmallRng) -> Setup {
    use QueueKind::{Batch, Broadcast, Light, Pop, Retry, RocksDb, Static};
    let broker = pick(rng, &[Version::V4_9_7, Version::V5_3_3, Version::V5_5_0, Version::V5_5_0]);
    let is_5 = broker != Version::V4_9_7;
    let is_replicated = is_5 && rng.random_bool(0.3);
    let kinds: &[QueueKind] = match (is_5, is_replicated) {
        (false, _) => &[Retry],
        (true, true) => &[Retry, Broadcast, Pop],
        (true, false) => &[Retry, Broadcast, Pop, Static, Light, Batch, RocksDb],
    };
    Setup {
        broker,
        client: pick(rng, &[Version::V4_9_7, Version::V5_5_0]),
        kind: pick(rng, kinds),
        has_jar: is_5 && rng.random(),
        is_replicated,
    }
}

struct Draft {
    rng: SmallRng,
    setup: Setup,
    set: BrokerSet,
    events: Vec<Event>,
    next_id: MessageId,
    outage: Option<Outage>,
}

impl Draft {
    fn push(&mut self, event: Event) {
        self.set.apply(event);
        self.events.push(event);
    }

    fn sometimes(&mut self, probability: f64, step: impl FnOnce(&mut Draft)) {
        if self.rng.random_bool(probability) {
            step(self);
        }
    }

    fn fill(&mut self) {
        let special = self.setup.kind.topic();
        self.start();
        for topic in TOPICS.into_iter().chain([special]) {
            let queues = if topic == SPARE_QUEUE.0 { 1 } else { 3 };
            self.push(Event::Admin(Record::Topic(topic), Some(queues)));
        }
        for group in GROUPS.into_iter().chain([READER]) {
            self.push(Event::Admin(Record::Group(group), Some(3)));
        }
        match self.setup.kind {
            QueueKind::Static => self.push(Event::Admin(Record::Mapping(special), Some(7))),
            QueueKind::Pop => self.push(Event::Admin(Record::Mode(special), Some(1))),
            _ => {}
        }
        self.use_all_queues(1);
        self.push(Event::Flush);
        self.push(Event::SaveFiles);
        self.round();
        self.push(Event::Backup);
        self.use_all_queues(1);
    }

    fn episode(&mut self) {
        self.work(6);
        self.round();
        self.sometimes(0.2, |it| it.push(Event::Backup));
        self.sometimes(0.25, |it| {
            let outage = pick(&mut it.rng, &[Outage::NoGate, Outage::NoGate, Outage::FollowingOff]);
            it.begin(outage);
            it.work(6);
        });
        match self.rng.random_range(0..10) {
            0 => {}
            1..=5 if self.setup.is_replicated => self.failover(),
            1 => self.other_store(Event::SwapVolume),
            2 => self.other_store(Event::SwapNamesake),
            _ => self.restart(),
        }
        if let Some(outage) = self.outage {
            self.sometimes(0.7, |it| it.work(6));
            self.outage = None;
            self.push(Event::End(outage));
        }
        self.sometimes(0.12, |it| it.push(Event::Restore));
        self.round();
    }

    fn begin(&mut self, outage: Outage) {
        if self.outage.is_none() {
            self.outage = Some(outage);
            self.push(Event::Begin(outage));
        }
    }

    fn round(&mut self) {
        if self.outage.is_none() {
            self.push(Event::Round);
        }
    }

    fn restart(&mut self) {
        let damage = self.damage();
        self.sometimes(0.4, |it| it.work(3));
        if matches!(damage, Some(Event::LoseTail(_))) {
            self.push(Event::Kill);
        } else {
            self.stop();
        }
        damage.into_iter().for_each(|it| self.push(it));
        self.sometimes(0.3, Draft::change);
        // A gate reads its credentials when it connects.
        self.sometimes(0.1, |it| it.begin(Outage::NoCredentials));
        self.start();
        self.sometimes(0.15, |it| it.send(SPARE_QUEUE));
        self.sometimes(0.4, |it| it.work(3));
    }

    fn damage(&mut self) -> Option<Event> {
        let files = match self.setup.kind {
            // A broker with a batch queue does not start without the topic.
            QueueKind::Batch => &[Files::Groups, Files::Offsets][..],
            QueueKind::RocksDb => {
                return self.rng.random_bool(0.5).then_some(Event::LoseFiles(Files::All));
            }
            _ => &[Files::All, Files::All, Files::Offsets, Files::Topics, Files::Groups],
        };
        let files = pick(&mut self.rng, files);
        match self.rng.random_range(0..10) {
            0..=2 => Some(Event::LoseFiles(files)),
            3..=5 => Some(Event::OlderFiles(files)),
            6 if !self.setup.is_replicated => {
                let first = self.next_id;
                self.use_all_queues(0);
                self.sometimes(0.7, |it| it.push(Event::Flush));
                self.round();
                Some(Event::LoseTail(self.rng.random_range(first..self.next_id)))
            }
            _ => None,
        }
    }

    fn other_store(&mut self, swap: Event) {
        self.stop();
        self.push(swap);
        self.start();
        self.sometimes(0.5, Draft::round);
        for _ in 0..self.rng.random_range(0..=3) {
            self.use_all_queues(1);
        }
        self.round();
        self.sometimes(0.5, |it| it.work(4));
        self.sometimes(0.8, Draft::round);
        self.stop();
        self.push(swap);
        self.sometimes(0.2, |it| {
            let is_batch = it.setup.kind == QueueKind::Batch;
            it.push(Event::LoseFiles(if is_batch { Files::Offsets } else { Files::All }));
        });
        self.start();
    }

    fn failover(&mut self) {
        let clock_hours = self.clock_hours();
        self.push(Event::SyncSlave { clock_hours });
        // A send would wait for the paused slave, and POP sends checkpoints.
        for _ in 0..self.rng.random_range(0..=4) {
            let (group, queue) = pick(&mut self.rng, &self.setup.readers()[..4]);
            match self.rng.random() {
                true => self.change(),
                false => self.push(Event::Consume { group, queue, leave: 0 }),
            }
        }
        self.sometimes(0.8, Draft::round);
        self.push(Event::Failover);
        self.sometimes(0.4, |it| it.work(3));
    }

    fn stop(&mut self) {
        // A test cannot choose what RocksDB has flushed.
        let kills = self.setup.kind != QueueKind::RocksDb && self.rng.random_bool(0.6);
        self.push(if kills { Event::Kill } else { Event::Stop });
    }

    fn start(&mut self) {
        let clock_hours = self.clock_hours();
        self.push(Event::Start { clock_hours });
    }

    fn clock_hours(&mut self) -> i64 {
        pick(&mut self.rng, &[-1, 0, 0, 0, 0, 0, 0, 1])
    }

    /// Traffic and changes on a running broker.
    fn work(&mut self, events_max: u32) {
        for _ in 0..self.rng.random_range(1..=events_max) {
            let (group, queue) = pick(&mut self.rng, &self.setup.readers());
            let leave = self.rng.random_range(0..=1);
            match self.rng.random_range(0..40) {
                0..=10 => self.send(queue),
                11..=21 => self.push(Event::Consume { group, queue, leave }),
                22..=34 => self.change(),
                35..=36 => self.push(Event::Flush),
                37..=38 => self.push(Event::SaveFiles),
                _ => {
                    let first_kept = self.rng.random_range(0..self.next_id);
                    self.push(Event::Expire(first_kept));
                }
            }
        }
    }

    fn send(&mut self, queue: Queue) {
        let count = self.rng.random_range(2..=4);
        self.push(Event::Send { queue, first: self.next_id, count });
        self.next_id += count;
    }

    fn change(&mut self) {
        let (group, queue) = pick(&mut self.rng, &self.setup.readers()[..4]);
        let (master, owners) = (&self.set.master, [Record::Topic(queue.0), Record::Group(group)]);
        let (is_running, range) = (master.is_running, master.store.range(queue));
        let exists = |record: &Record| master.tables.records.contains_key(record);
        let owner = pick(&mut self.rng, &owners);
        let (record, value) = match self.rng.random_range(0..4) {
            0 if is_running && owners.iter().all(exists) && !range.is_empty() => {
                (Record::Offset(group, queue), Some(self.rng.random_range(range)))
            }
            1 if exists(&owner) => (owner, None),
            _ => (owner, Some(self.rng.random_range(4..=12))),
        };
        if self.outage.is_none() && (!is_running || self.rng.random()) {
            self.push(Event::Kv(record, value));
        } else if is_running {
            self.push(Event::Admin(record, value));
        }
    }

    fn use_all_queues(&mut self, leave: i64) {
        self.setup.queues().into_iter().for_each(|queue| self.send(queue));
        for (group, queue) in self.setup.readers() {
            self.push(Event::Consume { group, queue, leave });
        }
    }

    /// Afterwards each group has received or skipped each message.
    fn drain(&mut self) {
        self.use_all_queues(0);
    }
}
