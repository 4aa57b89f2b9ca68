//! Collects all that a decision needs: both versions of each record, and the master's answers about them.

use super::log::{Master, Queue, Status};
use super::marks::{Doubts, Mark, Marks};
use super::records::{Difference, Records, SetName, json, number, offset_value};
use super::survivors::{Reference, Survivors};
use super::versions::Versions;
use bytes::Bytes;
use flotilla_client::mq::MqResult;
use flotilla_client::rocketmq::Kind;
use std::collections::{BTreeMap, BTreeSet};

/// Messages within this time of the last copy, or of now, do not outdate a copy that gates have watched.
/// A large set is copied at least every 2 minutes.
const WATCHED_MOMENT_MS: u64 = 180_000;
const UNWATCHED_MOMENT_MS: u64 = 20_000;
const SAMPLED_QUEUES: usize = 8;
/// A store is new for so long after its first start, and while its clients wait.
const NEW_FOR_MS: u64 = 60_000;
/// A broker has at least so many topics, and as many consumer groups, for its own use.
const ROWS_MIN: usize = 8;
const QUEUES_MAX: u64 = 65_536;

/// Why a master is compared with the copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occasion {
    /// The reconciled master lacks pending changes.
    Pending,
    /// The master is the process from which the copy came.
    Running,
    Restart,
    Failover,
    /// The copy is from another site.
    Promotion,
}

/// What can have happened on the broker set since the copy, from the least to the most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Age {
    /// A gate was ready to read the set all the time.
    Current,
    /// For a time no gate could read the set. No message shows that it has served in that time.
    Unwatched,
    Unknown,
    /// It was restored or imported. So its marks can be outdated too.
    Restored,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Store {
    Same,
    /// Another one, which has just begun without messages.
    New,
    Other,
}

/// What Flotilla's jar reports (`AdminChanges.java`).
#[derive(Clone, Debug, Default)]
pub struct Jar {
    /// The time of the last change of each record by an administrator, by the jar's name for the record.
    pub changes: BTreeMap<String, u64>,
    /// While clients wait: no consumer has received a message at or behind this position.
    pub waiting_log_end: Option<u64>,
    pub is_waiting: bool,
}

/// What the caller knows without the messages.
#[derive(Clone, Debug)]
pub struct Case {
    pub set: SetName,
    pub occasion: Occasion,
    pub age: Age,
    pub reference: Reference,
    /// When the copy was made, by the clock of its source.
    pub copied_ms: u64,
    /// An administrator wants the stored copy to count.
    pub is_ordered: bool,
    pub is_release_4: bool,
    pub jar: Option<Jar>,
    /// Both include the data versions.
    pub stored: Records,
    pub actual: Records,
    pub marks: Marks,
    pub doubts: Doubts,
}

#[derive(Debug)]
pub struct Evidence {
    pub case: Case,
    pub store: Store,
    pub status: Status,
    pub(super) is_tail_lost: bool,
    /// Some stored offset is missing.
    pub(super) lacks_offsets: bool,
    /// Some stored offset is as the copy has it.
    pub(super) keeps_offsets: bool,
    /// Of the topics, the consumer groups and the offsets.
    pub(super) versions: [Versions; 3],
    pub(super) configs: Vec<ConfigRow>,
    pub(super) offsets: Vec<OffsetRow>,
}

#[derive(Debug)]
pub(super) struct ConfigRow {
    pub record: Difference,
    /// Of a topic: so many queues must stay readable, because they have newer messages.
    pub queues_in_use: u32,
    /// Of a deleted consumer group.
    pub has_consumers: bool,
}

#[derive(Debug)]
pub(super) struct OffsetRow {
    pub record: Difference,
    /// The offset of the queue's oldest message.
    pub start: i64,
    /// How far a consumer can have read the queue.
    pub end: i64,
    /// The stored offset, capped at the messages that it counts. For a deleted offset, the master's is
    /// capped at the messages from before the deletion.
    pub capped: i64,
    /// The master's offset is where the queue ended at the copy, or beyond. POP starts one before the end.
    pub is_at_end: bool,
}

impl Case {
    /// A server can fail after it has written a mark, and before it writes the record.
    pub(super) fn mark(&self, it: &Difference) -> Option<&Mark> {
        let is_foreign = matches!(self.reference, Reference::Nothing);
        let mark = self.marks.get(&it.key).filter(|mark| mark.is_pending || !is_foreign);
        // An old file can bring a deleted offset back, also after the group has committed a new one.
        mark.filter(|mark| {
            mark.is_deletion == it.stored.is_none() || (mark.is_deletion && it.kind == Kind::Offset)
        })
    }

    /// Whether the master has served no consumer yet.
    pub fn is_waiting(&self) -> bool {
        self.jar.as_ref().is_some_and(|jar| jar.is_waiting)
    }

    pub(super) fn is_forced(&self, it: &Difference) -> bool {
        self.is_ordered && self.doubts.contains_key(&it.key)
    }

    /// A reconciled master is newer than its copy. So an order decides only the doubts about it.
    pub(super) fn is_out_of_scope(&self, it: &Difference) -> bool {
        let is_reconciled = self.occasion == Occasion::Pending
            || (self.is_ordered && self.occasion == Occasion::Running && self.age < Age::Restored);
        is_reconciled && !self.is_forced(it) && !self.mark(it).is_some_and(|mark| mark.is_pending)
    }

    /// The mark of the changes that `kv mq` has made to a record on the master since the last round.
    fn uncounted(&self, key: &Bytes, kind: Kind) -> Option<&Mark> {
        let mark = self.marks.get(key).filter(|it| !it.is_pending && it.version.is_some())?;
        let is_uncounted = mark.version.as_ref() == self.stored.get(&self.set.version_key(kind));
        (is_uncounted && self.set.difference(key, None, None)?.kind == kind).then_some(mark)
    }

    /// Whether `kv mq` has deleted an offset with its topic or consumer group since the last round.
    pub(super) fn is_deleted_with_owner(&self, offset: &Difference) -> bool {
        [Kind::Group, Kind::Topic].into_iter().zip(&offset.parts).any(|(kind, name)| {
            let owner = self.set.record(kind, &[name]);
            // The mark of a pending creation hides that of the deletion.
            let creates =
                |it: &Mark| it.is_pending && it.earlier.first().is_some_and(Bytes::is_empty);
            self.uncounted(&owner, kind).is_some_and(Mark::has_deleted)
                || self.marks.get(&owner).is_some_and(creates)
        })
    }

    /// When an administrator has given the master its version of a record, by the master's clock.
    pub(super) fn changed_ms(&self, it: &Difference) -> Option<u64> {
        // After a failover, the times of the copy are by another clock.
        let jar = self.jar.as_ref().filter(|_| self.occasion != Occasion::Failover)?;
        let (sign, parts) = (if it.actual.is_some() { '+' } else { '-' }, &it.parts);
        let names = match it.kind {
            // A client can create a deleted topic or consumer group again.
            Kind::Topic | Kind::StaticTopic => {
                [sign, '-'].map(|it| format!("{it}topic/{}", parts[0])).into()
            }
            Kind::Group => [sign, '-'].map(|it| format!("{it}group/{}", parts[0])).into(),
            Kind::Forbidden => vec![format!("+forbidden/{}@{}", parts[1], parts[0])],
            Kind::RequestMode => vec![format!("{sign}mode/{}@{}", parts[0], parts[1])],
            _ => vec![
                format!("{sign}offset/{}@{}/{}", parts[1], parts[0], parts[2]),
                format!("{sign}offset/{}@{}/", parts[1], parts[0]),
                format!("-offset/{}@", parts[1]),
                format!("-offset/@{}", parts[0]),
            ],
        };
        names.iter().filter_map(|name| jar.changes.get(name).copied()).max()
    }

    /// All records of users, except those that an earlier doubt has dealt with.
    fn rows(&self) -> Vec<Difference> {
        let keys = self.stored.keys().chain(self.actual.keys()).chain(self.doubts.keys());
        let row = |key: &Bytes| {
            let [stored, actual] = [&self.stored, &self.actual].map(|it| it.get(key).cloned());
            let mut it = self.set.difference(key, stored, actual)?;
            match self.doubts.get(key) {
                Some(doubt) if self.is_ordered => it.stored.clone_from(&doubt.value),
                Some(doubt) if doubt.retains(&it) => return None,
                _ => {}
            }
            if it.kind == Kind::Offset {
                [it.stored, it.actual] =
                    [&it.stored, &it.actual].map(|value| number(value).and_then(offset_value));
            }
            self.set.is_users(it.kind, &it.parts).then_some(it)
        };
        BTreeSet::from_iter(keys).into_iter().filter_map(row).collect()
    }

    fn versions(&self, kind: Kind, configs: &[Difference]) -> Versions {
        let key = self.set.version_key(kind);
        let is_same_machine = match &self.reference {
            Reference::Log { is_same_machine, .. } => *is_same_machine,
            other => matches!(other, Reference::All),
        };
        let [stored, actual] = [&self.stored, &self.actual].map(|it| it.get(&key).cloned());
        // A broker with light queues does not load the data version of its offsets.
        if kind == Kind::Offset && self.set.offset_file(&self.actual)["lmqOffsetTable"].is_object()
        {
            return Versions::default();
        }
        // The master has never counted a pending change.
        let counts =
            |it: &&Difference| it.kind == kind && !self.mark(it).is_some_and(|it| it.is_pending);
        let differences = configs.iter().filter(counts).count() as i64;
        let marks = self.marks.keys().filter_map(|key| self.uncounted(key, kind));
        let uncounted = marks.map(|mark| mark.earlier.len() as i64).sum();
        let mut versions = Versions {
            differences,
            uncounted,
            ..Versions::new(kind, stored, actual, is_same_machine)
        };
        // A slave of release 5.3.3 counts each row that it copies as a change. Such a counter shows nothing.
        if self.occasion == Occasion::Failover && self.age == Age::Current && kind != Kind::Offset {
            let rows = self.actual.keys().filter_map(|key| self.set.difference(key, None, None));
            if versions.ahead >= rows.filter(|it| it.kind == kind).count().max(ROWS_MIN) as i64 {
                versions.ahead = 0;
            }
        }
        versions
    }
}

impl Evidence {
    /// Whether the master's clock has shown this time since a start that the copy does not know. Such a
    /// change is later than the copy, also if the clock was set back.
    pub(super) fn is_since_start(&self, time_ms: u64) -> bool {
        let Status { boot_ms, now_ms, .. } = self.status;
        self.case.occasion == Occasion::Restart
            && (boot_ms..now_ms.saturating_add(1_000)).contains(&time_ms)
    }

    pub async fn gather(mut case: Case, master: &mut impl Master) -> MqResult<Evidence> {
        case.stored.extend(case.set.embedded_offsets(&case.stored));
        case.actual.extend(case.set.embedded_offsets(&case.actual));
        let (mut offsets, mut configs): (Vec<_>, Vec<_>) =
            case.rows().into_iter().partition(|it| it.kind == Kind::Offset);
        configs.retain(Difference::differs);
        let versions =
            [Kind::Topic, Kind::Group, Kind::Offset].map(|it| case.versions(it, &configs));

        let status = master.status().await?;
        // It may have been registered only at other name servers.
        let is_late = status.now_ms > status.boot_ms.saturating_add(WATCHED_MOMENT_MS);
        if case.occasion == Occasion::Restart && is_late && !case.is_waiting() {
            case.age = case.age.max(Age::Unwatched);
        }
        let store = store_of(&case, master, status).await?;
        let survivors = &mut Survivors::new(master, &case.reference, status);
        let moment_ms =
            if case.age == Age::Current { WATCHED_MOMENT_MS } else { UNWATCHED_MOMENT_MS };
        if case.age < Age::Unknown && survivors.has_served(samples(&offsets), moment_ms).await? {
            case.age = Age::Unknown;
        }
        let mut config_rows = Vec::new();
        for record in configs {
            config_rows.push(config_row(&case, record, &offsets, survivors).await?);
        }
        let is_tail_lost = survivors.is_tail_lost();
        let known = || offsets.iter().filter(|it| it.stored.is_some());
        let lacks_offsets = known().any(|it| it.actual.is_none());
        let keeps_offsets = known().any(|it| it.stored == it.actual);
        offsets.retain(|it| {
            let is_known = it.stored.is_some() || case.mark(it).is_some();
            let may_be_wrong = it.stored != it.actual || is_tail_lost || store != Store::Same;
            !case.is_out_of_scope(it) && is_known && may_be_wrong
        });
        let offsets = offset_rows(&case, offsets, survivors).await?;
        Ok(Evidence {
            case,
            store,
            status,
            is_tail_lost,
            lacks_offsets,
            keeps_offsets,
            versions,
            configs: config_rows,
            offsets,
        })
    }
}

async fn store_of(case: &Case, master: &mut impl Master, status: Status) -> MqResult<Store> {
    let Status { boot_ms, now_ms, log_start, log_end } = status;
    if !matches!(case.reference, Reference::Nothing) {
        return Ok(Store::Same);
    }
    // A message from the future is an old one, stored before the clock was set back.
    let uptime = boot_ms..now_ms.saturating_add(1_000);
    let is_new = case.occasion != Occasion::Promotion
        && (case.is_waiting() || now_ms < boot_ms.saturating_add(NEW_FOR_MS))
        && log_start == 0
        && (log_end == 0
            || master.message(0).await?.is_some_and(|it| uptime.contains(&it.store_ms)));
    Ok(if is_new { Store::New } else { Store::Other })
}

/// The queues that are most likely to have new messages.
fn samples(offsets: &[Difference]) -> Vec<Queue> {
    let moved = offsets.iter().filter(|it| it.stored != it.actual);
    let queues = moved.chain(offsets).take(SAMPLED_QUEUES).map(Difference::queue);
    Vec::from_iter(BTreeSet::from_iter(queues))
}

async fn config_row(
    case: &Case,
    record: Difference,
    offsets: &[Difference],
    survivors: &mut Survivors<'_, impl Master>,
) -> MqResult<ConfigRow> {
    let (mark, name) = (case.mark(&record), &record.parts[0]);
    let is_deleted = record.stored.is_none() && (mark.is_some() || case.is_forced(&record));
    let (mut queues_in_use, mut has_consumers) = (0, false);
    if record.kind == Kind::Topic && (is_deleted || record.stored.is_some()) {
        let count =
            |config, field| json(config)[field].as_u64().unwrap_or(0).min(QUEUES_MAX) as u32;
        let written = if is_deleted { count(&record.actual, "writeQueueNums") } else { 0 };
        let [stored, actual] =
            [&record.stored, &record.actual].map(|it| count(it, "readQueueNums"));
        let limit = match (mark, &case.reference) {
            // The source's last messages came before a change that has waited for its successor.
            (Some(mark), Reference::Log { .. }) if mark.is_pending => None,
            (Some(Mark { log_end: Some(end), .. }), _) => Some(*end),
            (_, Reference::All) => Some(0),
            _ => None,
        };
        queues_in_use = survivors.queues_in_use(name, stored..actual.max(written), limit).await?;
    } else if record.kind == Kind::Group && is_deleted {
        let has_advanced = |it: &Difference| {
            let deleted = case.marks.get(&it.key).and_then(|mark| mark.replaced);
            it.parts[0] == *name && number(&it.actual) > number(&it.stored).or(deleted)
        };
        // A doubt can be old, and the copy has followed the group's offsets since.
        let has_offsets = || offsets.iter().any(|it| it.parts[0] == *name && it.actual.is_some());
        has_consumers = offsets.iter().any(has_advanced)
            || (case.is_forced(&record) && has_offsets())
            || survivors.master.has_consumers(name).await?;
    }
    Ok(ConfigRow { record, queues_in_use, has_consumers })
}

async fn offset_rows(
    case: &Case,
    records: Vec<Difference>,
    survivors: &mut Survivors<'_, impl Master>,
) -> MqResult<Vec<OffsetRow>> {
    let queues = Vec::from_iter(BTreeSet::from_iter(records.iter().map(Difference::queue)));
    let ranges = survivors.master.ranges(&queues).await?;
    let ranges = BTreeMap::from_iter(queues.into_iter().zip(ranges));
    // One batch answers for nearly all rows. Only a queue that has lost messages needs a search.
    let mut probes = BTreeSet::new();
    for it in &records {
        let (range, [stored, actual]) =
            (&ranges[&it.queue()], [&it.stored, &it.actual].map(number));
        let ahead = actual.filter(|_| actual > stored).map(|it| it.min(range.end));
        let offsets = ahead.into_iter().flat_map(|it| [it - 1, it + 1]);
        let offsets = offsets.chain(stored.map(|it| it.min(range.end) - 1));
        probes.extend(offsets.filter(|at| range.contains(at)).map(|at| (it.queue(), at)));
    }
    let probes = Vec::from_iter(probes);
    let positions = survivors.master.positions(&probes).await?;
    let positions = BTreeMap::from_iter(probes.into_iter().zip(positions));
    let waiting = case.jar.as_ref().and_then(|jar| jar.waiting_log_end);

    let mut rows = Vec::new();
    for record in records {
        let (queue, [stored, actual]) =
            (record.queue(), [&record.stored, &record.actual].map(number));
        let position = |offset: i64| positions.get(&(queue.clone(), offset)).copied().flatten();
        let (start, mut end) = (ranges[&queue].start, ranges[&queue].end);
        let (mut capped, read) = (stored.unwrap_or(0).min(end), actual.unwrap_or(0).min(end));
        if matches!(case.reference, Reference::Nothing) {
            capped = start;
        } else if stored.is_none() {
            let seen = case.mark(&record).and_then(|mark| mark.log_end).unwrap_or(0);
            // A gate sees the offset gone up to a round after the deletion of its topic.
            let topic = case.marks.get(&case.set.record(Kind::Topic, &[&queue.topic]));
            let deleted = topic
                .filter(|it| it.is_deletion)
                .and_then(|it| it.log_end)
                .map_or(seen, |end| end.min(seen));
            capped = survivors.first_behind(&queue, start..read, Some(deleted)).await?;
        } else if !survivors.is_counted(position(capped - 1)).await? {
            capped = survivors.first_behind(&queue, start..capped, None).await?;
        }
        let is_at_end = read + 1 >= end || !survivors.is_counted(position(read + 1)).await?;
        if waiting.is_some() && position(read - 1) >= waiting {
            end = survivors.first_behind(&queue, start..read, waiting).await?;
        }
        rows.push(OffsetRow { record, start, end, capped, is_at_end });
    }
    Ok(rows)
}
