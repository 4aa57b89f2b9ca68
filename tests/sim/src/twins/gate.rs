//! The model of a gate. It keeps in memory what `flotilla_mq`'s `rocketmq/follow` stores, in the same steps.
//! Every decision is made by the product's `repair`.

use super::broker::Broker;
use super::events::{Record, Version};
use super::wire::{Codec, deliver};
use flotilla_client::mq::MqResult;
use flotilla_client::rocketmq::Kind;
use flotilla_mq::repair::{self, Action, Age, Case, Difference, Doubts, Evidence, Identity, Jar};
use flotilla_mq::repair::{Log, Mark, Marks, Occasion, Records, Reference, Step};
use futures::FutureExt;
use std::rc::Rc;

fn at_once<T>(call: impl Future<Output = MqResult<T>>) -> T {
    call.now_or_never().expect("the model answers at once").expect("the model never fails")
}

#[derive(Clone, Copy, Default, PartialEq)]
struct Process {
    host: u8,
    boot_ms: u64,
    epoch: i64,
}

impl Process {
    fn of(broker: &Broker) -> Process {
        Process { host: broker.host, boot_ms: broker.boot_ms, epoch: broker.epoch }
    }
}

/// The copy of one message store.
#[derive(Clone)]
struct StoredCopy {
    source: Process,
    log: Log,
    age: Age,
    records: Records,
    marks: Marks,
    pending: Marks,
    doubts: Doubts,
}

/// A clone is a backup.
#[derive(Clone)]
pub struct Gate {
    codec: Rc<Codec>,
    copy: StoredCopy,
    kept: Vec<StoredCopy>,
    round_log_end: u64,
    /// Following was off since the last round.
    pub was_off: bool,
}

impl Gate {
    pub fn new(codec: Codec) -> Gate {
        let (source, log, records, marks, pending, doubts) = Default::default();
        let copy = StoredCopy { source, log, age: Age::Restored, records, marks, pending, doubts };
        Gate { codec: Rc::new(codec), copy, kept: Vec::new(), round_log_end: 0, was_off: false }
    }

    pub fn has_doubts(&self) -> bool {
        !self.copy.doubts.is_empty()
    }

    /// All copies have at least this age.
    pub fn outdate(&mut self, age: Age) {
        self.kept.iter_mut().chain([&mut self.copy]).for_each(|it| it.age = it.age.max(age));
    }

    fn trusts(&self, master: &Broker) -> bool {
        master.is_running
            && self.copy.source == Process::of(master)
            && self.copy.age != Age::Restored
    }

    /// Reconciles the master if it is new, and copies it. Returns the steps of that reconciliation.
    pub fn round(&mut self, master: &mut Broker, jar: Option<Jar>) -> Vec<Step> {
        let is_trusted = self.trusts(master);
        let is_due = !is_trusted || !self.copy.pending.is_empty();
        let steps = match is_due && !self.copy.records.is_empty() {
            true => self.reconcile(master, jar),
            false => Vec::new(),
        };
        let (actual, copy, set) = (self.codec.read(master), &mut self.copy, &self.codec.set);
        let gone = copy.records.keys().filter(|key| !actual.contains_key(*key));
        let row = |key| {
            let [stored, actual] = [&copy.records, &actual].map(|it| it.get(key).cloned());
            (stored != actual || !is_trusted).then(|| set.difference(key, stored, actual))?
        };
        let rows: Vec<Difference> = actual.keys().chain(gone).filter_map(row).collect();
        let mut offsets = Vec::from_iter(rows.iter().filter_map(Difference::position));
        if rows.iter().any(|it| it.kind == Kind::Offset && it.actual.is_none()) {
            let all = actual.iter().filter_map(|it| set.difference(it.0, None, Some(it.1.clone())));
            offsets = all.filter_map(|it| it.position()).collect();
        }
        at_once(copy.log.extend(master, &offsets));
        let growth = std::mem::replace(&mut self.round_log_end, copy.log.end)..copy.log.end;
        copy.doubts.retain(|key, doubt| {
            let it = set.difference(key, None, actual.get(key).cloned());
            !it.is_some_and(|it| doubt.is_settled(it.kind, &it.actual))
        });
        for it in rows {
            if copy.doubts.get(&it.key).is_some_and(|doubt| doubt.retains(&it)) {
                continue;
            }
            let was_kept = copy.doubts.get(&it.key).is_some_and(|doubt| doubt.has_kept(&it));
            if let Some(mark) = Mark::seen(&it, 0, &growth).filter(|_| is_trusted && !was_kept) {
                copy.marks.insert(it.key.clone(), mark);
            }
            copy.store(&it.key, it.actual);
        }
        (copy.source, copy.age, self.was_off) = (Process::of(master), Age::Current, false);
        steps
    }

    fn reconcile(&mut self, master: &mut Broker, jar: Option<Jar>) -> Vec<Step> {
        let (is_trusted, process) = (self.trusts(master), Process::of(master));
        let reference = self.select_copy(master);
        let copy = &mut self.copy;
        let occasion = match () {
            () if is_trusted => Occasion::Pending,
            () if copy.source == process => Occasion::Running,
            () if process.epoch == 0 || copy.source.host == process.host => Occasion::Restart,
            () => Occasion::Failover,
        };
        let copied_ms = copy.log.end_ms;
        if let Reference::Log { identity, .. } = reference {
            copy.log = copy.log.shared(identity);
        }
        let case = Case {
            set: self.codec.set.clone(),
            occasion,
            age: copy.age.max(if self.was_off { Age::Unknown } else { Age::Current }),
            reference,
            copied_ms,
            is_ordered: false,
            is_release_4: master.setup.broker == Version::V4_9_7,
            jar,
            stored: copy.records.clone(),
            actual: self.codec.read(master),
            marks: copy.marks.clone().into_iter().chain(copy.pending.clone()).collect(),
            doubts: copy.doubts.clone(),
        };
        let evidence = at_once(Evidence::gather(case, master));
        let steps = repair::plan(&evidence);
        for step in &steps {
            let key = &step.record.key;
            if let Some(doubt) = step.doubt(copy.doubts.get(key), 0) {
                copy.doubts.insert(key.clone(), doubt);
            }
            if step.action == Action::Write {
                self.codec.write(master, key, &step.value);
            }
        }
        copy.settle(&evidence, &steps);
        steps
    }

    fn select_copy(&mut self, master: &mut Broker) -> Reference {
        if self.copy.source == Process::of(master) {
            return Reference::All;
        }
        let is_proven =
            |it: &Reference| matches!(it, Reference::Log { identity: Identity::Same(_), .. });
        let reference = self.copy.reference(master);
        if is_proven(&reference) {
            return reference;
        }
        if let Some(at) = self.kept.iter().position(|it| is_proven(&it.reference(master))) {
            let mut back = self.kept.remove(at);
            for (key, mark) in self.copy.pending.iter().filter(|it| !it.1.is_deletion) {
                back.pending.insert(key.clone(), mark.clone());
                back.store(key, self.copy.records.get(key).cloned());
            }
            self.keep();
            self.copy = back;
            return self.copy.reference(master);
        }
        let (reference, age) = match reference {
            Reference::Log { identity: Identity::Different, .. } => {
                (Reference::Nothing, Age::Current)
            }
            Reference::Log { identity: Identity::Expired, .. } => {
                (Reference::Before(1), Age::Unknown)
            }
            _ => return reference,
        };
        self.keep();
        let (copy, set) = (&mut self.copy, &self.codec.set);
        (copy.source, copy.log, copy.age) = (Process::default(), Log::default(), copy.age.max(age));
        copy.doubts.retain(|key, _| {
            set.difference(key, None, None).is_some_and(|it| it.kind != Kind::Offset)
        });
        reference
    }

    fn keep(&mut self) {
        if !self.copy.log.is_blank() {
            self.kept.push(self.copy.clone());
        }
    }

    /// A command of `kv mq`. Returns whether it is accepted.
    pub fn change(&mut self, master: &mut Broker, record: Record, value: Option<i64>) -> bool {
        let (key, is_trusted) = (self.codec.keys[&record].clone(), self.trusts(master));
        let (copy, actual) = (&mut self.copy, self.codec.read(master).remove(&key));
        let (before, after) =
            (copy.records.get(&key).cloned(), value.map(|it| Codec::encode(record, it)));
        let is_held = master.is_running && !is_trusted && !copy.doubts.is_empty();
        if self.was_off || copy.age == Age::Restored || is_held || before == after {
            return false;
        }
        let it = self.codec.set.difference(&key, None, after.clone()).expect("the key is valid");
        let marks = if is_trusted { &mut copy.marks } else { &mut copy.pending };
        let previous = marks.get(&key).cloned().unwrap_or_default();
        let mark = if let Some((queue, offset)) = it.position() {
            if !is_trusted || !master.can_reset(record, offset) || !master.write(record, value) {
                return false;
            }
            at_once(copy.log.extend(master, &[(queue, offset)]));
            Mark {
                offset,
                replaced: previous.replaced.max(repair::number(&actual)),
                ..Mark::default()
            }
        } else {
            let is_based = before == actual || (actual.is_none() && copy.doubts.contains_key(&key));
            if is_trusted && !((is_based || value.is_none()) && deliver(master, record, value)) {
                return false;
            }
            let version = copy.records.get(&self.codec.set.version_key(it.kind)).cloned();
            let mut earlier =
                if previous.version == version { previous.earlier } else { Vec::new() };
            earlier.push(if is_trusted { actual } else { before }.unwrap_or_default());
            let log_end = Some(if is_trusted { master.store.log_end() } else { copy.log.end });
            let (is_pending, is_deletion) = (!is_trusted, value.is_none());
            Mark { is_pending, is_deletion, log_end, earlier, version, ..Mark::default() }
        };
        marks.insert(key.clone(), mark);
        copy.doubts.remove(&key);
        copy.store(&key, after);
        true
    }
}

impl StoredCopy {
    fn store(&mut self, key: &bytes::Bytes, value: Option<bytes::Bytes>) {
        match value {
            Some(value) => self.records.insert(key.clone(), value),
            None => self.records.remove(key),
        };
    }

    fn reference(&self, master: &mut Broker) -> Reference {
        let is_same_machine = self.source.host == master.host;
        let identity = at_once(self.log.identify(master, is_same_machine));
        Reference::Log { log: self.log.clone(), identity, is_same_machine }
    }

    /// Leaves only the marks of changes that the master has.
    fn settle(&mut self, evidence: &Evidence, steps: &[Step]) {
        let is_restored = evidence.case.age == Age::Restored;
        if is_restored
            || matches!(evidence.case.reference, Reference::Nothing | Reference::Before(_))
        {
            self.marks.clear();
        }
        let log_end = Some(evidence.status.log_end);
        for (key, mark) in std::mem::take(&mut self.pending).into_iter().filter(|_| !is_restored) {
            self.marks.insert(key, Mark { is_pending: false, log_end, ..mark });
        }
        for step in steps.iter().filter(|it| it.action != Action::Write) {
            self.marks.remove(&step.record.key);
        }
    }
}
