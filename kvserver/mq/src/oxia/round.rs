//! The pure function of a round: consecutive operations and the records that they read become one
//! transaction and its answers.
//!
//! The transaction has a condition for everything that was read. It writes the records, their index
//! and ownership entries, and one entry of the change log. If a condition fails, nothing is written,
//! and the caller reads again.

use super::change_log::{Change, Entry};
use super::contention::RETURNED_KEYS_MAX;
use super::failure::{Failure, OxiaResult};
use super::kv::Found;
use super::layout::Layout;
use super::operation::{Extras, INDEXES_MAX, Operation, check_sizes};
use super::pb::{self, NotificationType, Status};
use super::record::{PARTS_MAX, Parts, Record, absolute_id};
use bytes::Bytes;
use flotilla_base::planted;
use flotilla_client::limits::TXN_OPS_MAX;
use flotilla_client::{Condition, KeyRange, Op, Txn};
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};

/// A round with so many bytes takes no further operation. The largest operation still fits then.
pub const BYTES_MAX: usize = 1_500 << 10;
/// The same for the keys in the entry of the change log, which is one value.
const LOG_BYTES_MAX: usize = 512 << 10;
/// The most conditions and operations that one operation, the end of the round and its guard add.
const STEPS_RESERVED: usize = 2 * INDEXES_MAX + PARTS_MAX + RETURNED_KEYS_MAX + 21;
const NO_RECORD: i64 = -1;

/// What was read for a round. A key that is missing here has no record.
#[derive(Debug, Default)]
pub struct Snapshot {
    /// By stored key, each with its `mod_revision`.
    pub records: BTreeMap<Bytes, (Record, u64)>,
    /// The records that cannot be decoded. `records` has an empty one for each, which can be deleted.
    pub damaged: BTreeMap<Bytes, Failure>,
    /// A revision that the gate had seen before it last checked that the clients still wait.
    pub revision: u64,
    pub live_sessions: BTreeSet<i64>,
    /// By name. It has every sequence that the operations use.
    pub sequences: BTreeMap<String, SequenceEnd>,
}

/// What was read of a sequence.
#[derive(Debug, Default)]
pub struct SequenceEnd {
    pub highest: Option<Found>,
    /// Empty ranges that cover all higher keys of the sequence. Keys of other formats lie between them.
    pub gaps: Vec<KeyRange>,
}

/// What a round does with the first of its operations.
#[derive(Debug, Default)]
pub struct Outcome {
    /// One for each operation that is complete. A delete uses only the status.
    pub answers: Vec<pb::PutResponse>,
    /// The next operation is not valid, and changes nothing.
    pub rejected: Option<Failure>,
    /// The next operation is a range delete that continues at this key.
    pub rest_of_range: Option<String>,
    /// The positions of the answers whose version ids are relative.
    relative: Vec<usize>,
}

impl Outcome {
    /// Completes the answers after the transaction has succeeded at `revision`.
    #[must_use]
    pub fn at(mut self, revision: u64) -> Outcome {
        for position in std::mem::take(&mut self.relative) {
            if let Some(version) = &mut self.answers[position].version {
                version.version_id = absolute_id(version.version_id, revision);
            }
        }
        self
    }
}

/// Plans as many of `operations` as fit into one transaction: at least one, unless the first is a
/// range delete or is rejected.
pub fn plan(
    layout: &Layout,
    operations: &[&Operation],
    snapshot: &Snapshot,
    now_ms: u64,
) -> (Txn, Outcome) {
    let mut round = Round::new(layout, snapshot, now_ms);
    for operation in operations {
        let answer = match operation {
            _ if round.is_full() => break,
            Operation::Put(put, extras) => round.put_and_end_upload(put, extras),
            Operation::Delete(delete) => round.delete(delete).map(|status| status.map(answer)),
            Operation::Reap { key, session } => Ok(Some(answer(round.reap(key, *session)))),
            Operation::Abandoned => Ok(Some(answer(Status::Ok))),
            Operation::DeleteRange(_) => break,
        };
        let answer = answer.unwrap_or_else(|failure| {
            round.outcome.rejected = Some(failure);
            None
        });
        let Some(answer) = answer else { break };
        round.outcome.answers.push(answer);
    }
    round.finish()
}

/// Plans one page of a range delete. At `revision`, `snapshot` had all records of `page`.
pub fn plan_range(
    layout: &Layout,
    range: &pb::DeleteRangeRequest,
    (mut page, revision): (KeyRange, u64),
    snapshot: &Snapshot,
    now_ms: u64,
) -> (Txn, Outcome) {
    let mut round = Round::new(layout, snapshot, now_ms);
    let mut is_last = layout.space(None).range("", &range.end_exclusive, false).map(|it| it.end)
        == Some(page.end.clone());
    for (stored, (record, _)) in &snapshot.records {
        if round.is_full() {
            (page.end, is_last) = (stored.clone(), false);
            break;
        }
        round.write(stored.clone(), &layout.key_of_record(stored), Some(record), None);
    }
    let end = if is_last { range.end_exclusive.clone() } else { layout.key_of_record(&page.end) };
    let unchanged = Condition::mod_revision(page.start, revision + 1).less().up_to(page.end);
    round.conditions.push(unchanged);
    planted!("oxia_range_delete_unguarded", round.conditions.clear());
    let change = Change::new(&range.start_inclusive, NotificationType::KeyRangeDeleted);
    round.log.changes.push(Change { range_end: Some(end.clone()), ..change });
    match is_last {
        true => round.outcome.answers.push(answer(Status::Ok)),
        false => round.outcome.rest_of_range = Some(end),
    }
    round.finish()
}

pub fn answer(status: Status) -> pb::PutResponse {
    pb::PutResponse { status: status.into(), ..Default::default() }
}

struct Round<'a> {
    layout: &'a Layout,
    snapshot: &'a Snapshot,
    /// The keys that the round has used, as its earlier operations have left them.
    current: BTreeMap<Bytes, Option<Record>>,
    guarded_sessions: BTreeSet<i64>,
    guarded_sequences: BTreeSet<&'a str>,
    conditions: Vec<Condition>,
    /// Only the last value of each key is sent. `None` deletes the key.
    writes: BTreeMap<Bytes, Option<Bytes>>,
    log: Entry,
    bytes: usize,
    log_bytes: usize,
    outcome: Outcome,
}

impl<'a> Round<'a> {
    fn new(layout: &'a Layout, snapshot: &'a Snapshot, now_ms: u64) -> Round<'a> {
        Round {
            layout,
            snapshot,
            current: BTreeMap::new(),
            guarded_sessions: BTreeSet::new(),
            guarded_sequences: BTreeSet::new(),
            conditions: Vec::new(),
            writes: BTreeMap::new(),
            log: Entry { timestamp: now_ms, changes: Vec::new() },
            bytes: 0,
            log_bytes: 0,
            outcome: Outcome::default(),
        }
    }

    fn is_full(&self) -> bool {
        self.conditions.len() + self.writes.len() + STEPS_RESERVED > TXN_OPS_MAX
            || self.bytes > BYTES_MAX
            || self.log_bytes > LOG_BYTES_MAX
    }

    /// If the transaction fails, its one result has the tombstone of a deleted shard.
    fn finish(self) -> (Txn, Outcome) {
        let writes = self.writes.into_iter().map(|(key, value)| match value {
            Some(value) => Op::put(key, value),
            None => Op::delete(key),
        });
        let log = (!self.log.changes.is_empty())
            .then(|| Op::put_sequential(self.layout.log(), self.log.encode_to_vec()));
        let tombstone = self.layout.tombstone();
        let txn =
            Txn::new().when(Condition::absent(tombstone.clone())).otherwise(Op::get(tombstone));
        let txn = self.conditions.into_iter().fold(txn, Txn::when);
        (writes.chain(log).fold(txn, Txn::then), self.outcome)
    }

    /// The record of a stored key. Its first use adds the condition that it has not changed.
    fn read(&mut self, stored: &Bytes) -> Option<Record> {
        if let Some(record) = self.current.get(stored) {
            return record.clone();
        }
        let found = self.snapshot.records.get(stored);
        let revision = found.map_or(0, |(_, revision)| *revision);
        self.conditions.push(Condition::mod_revision(stored.clone(), revision));
        planted!("oxia_absent_key_unguarded", _ = self.conditions.pop_if(|_| found.is_none()));
        self.bytes += stored.len();
        let record = found.map(|(record, _)| record.clone());
        self.current.insert(stored.clone(), record.clone());
        record
    }

    fn check_intact(&self, stored: &Bytes) -> OxiaResult<()> {
        self.snapshot.damaged.get(stored).map_or(Ok(()), |damage| Err(damage.clone()))
    }

    fn put_and_end_upload(
        &mut self,
        put: &'a pb::PutRequest,
        extras: &Extras,
    ) -> OxiaResult<Option<pb::PutResponse>> {
        let answer = self.put(put, extras)?;
        if let (Some(answer), Some(parts)) = (&answer, extras.parts) {
            let marker = self.layout.upload(parts.upload);
            self.conditions.push(Condition::exists(marker.clone()));
            self.push(marker, None);
            if answer.status() != Status::Ok {
                self.delete_parts(parts);
            }
        }
        Ok(answer)
    }

    fn delete_parts(&mut self, parts: Parts) {
        for position in 0..parts.count() {
            self.push(self.layout.value_part(parts.upload, position), None);
        }
        // A store reads what it deletes, so a round deletes few large values.
        self.bytes += parts.bytes as usize;
    }

    /// An absent key has no revision. Without this condition, a delayed transaction would bring back a
    /// key that was created and deleted after the round's read.
    fn guard_creation(&mut self, key: &str) {
        planted!("oxia_creation_unguarded", return);
        let marker = self.layout.delete_marker(key);
        self.conditions.push(Condition::mod_revision(marker, self.snapshot.revision + 1).less());
    }

    /// `None` if the operation must wait for the next round.
    fn put(
        &mut self,
        put: &'a pb::PutRequest,
        extras: &Extras,
    ) -> OxiaResult<Option<pb::PutResponse>> {
        let mut generated = None;
        if !put.sequence_key_delta.is_empty() {
            let Some(key) = self.next_in_sequence(put)? else { return Ok(None) };
            generated = Some(key);
        }
        let key = generated.as_deref().unwrap_or(&put.key);
        let stored = self.layout.record(key);
        self.check_intact(&stored)?;
        let old = if generated.is_some() { None } else { self.read(&stored) };
        match is_expected(put.expected_version_id, old.as_ref()) {
            None => return Ok(None),
            Some(false) => return Ok(Some(answer(Status::UnexpectedVersionId))),
            Some(true) => {}
        }
        if put.session_id.is_some_and(|session| !self.is_alive(session)) {
            return Ok(Some(answer(Status::SessionDoesNotExist)));
        }
        if old.is_none() && generated.is_none() {
            self.guard_creation(key);
        }
        let new = self.next_version(put, extras, old.as_ref());
        let kind = match new.version.modifications_count {
            ..=0 => NotificationType::KeyCreated,
            _ => NotificationType::KeyModified,
        };
        let (version_id, is_relative) = (Some(new.version.version_id), new.is_relative);
        self.notify(Change { version_id, is_relative, ..Change::new(key, kind) });
        self.outcome.relative.extend(is_relative.then_some(self.outcome.answers.len()));
        let version = Some(new.version.clone());
        self.write(stored, key, old.as_ref(), Some(new));
        Ok(Some(pb::PutResponse { status: Status::Ok.into(), version, key: generated }))
    }

    fn next_version(&self, put: &pb::PutRequest, extras: &Extras, old: Option<&Record>) -> Record {
        let (now_ms, before) = (self.log.timestamp, old.map(|old| &old.version));
        let position = self.outcome.answers.len() as i64;
        let id = before.map_or(position, |before| before.version_id.wrapping_add(1));
        let count = before.map_or(0, |before| before.modifications_count.wrapping_add(1));
        let created_ms = before.map_or(now_ms, |before| before.created_timestamp);
        let (created_timestamp, modified_timestamp) =
            extras.times_ms.unwrap_or((created_ms, now_ms));
        Record {
            version: pb::Version {
                version_id: put.override_version_id.unwrap_or(id),
                modifications_count: put.override_modifications_count.unwrap_or(count),
                created_timestamp,
                modified_timestamp,
                session_id: put.session_id,
                client_identity: put.client_identity.clone(),
            },
            is_relative: put.override_version_id.is_none() && old.is_none_or(|old| old.is_relative),
            indexes: put.secondary_indexes.clone(),
            value: put.value.clone(),
            partition_key: put.partition_key.clone(),
            parts: extras.parts,
        }
    }

    /// A missing session needs a condition too, because the snapshot may be older than the session.
    fn is_alive(&mut self, session: i64) -> bool {
        let is_alive = self.snapshot.live_sessions.contains(&session);
        planted!("oxia_session_unguarded", return is_alive);
        if self.guarded_sessions.insert(session) {
            let key = self.layout.alive(session);
            self.conditions.push(if is_alive {
                Condition::exists(key)
            } else {
                Condition::absent(key)
            });
        }
        is_alive
    }

    /// `None` if this round has deleted the highest key: the snapshot does not have the one before it.
    /// Also `None` if the conditions for the sequence may not fit into this round.
    fn next_in_sequence(&mut self, put: &'a pb::PutRequest) -> OxiaResult<Option<String>> {
        let range = self.layout.sequence(&put.key);
        let end = &self.snapshot.sequences[&put.key];
        let stored = end.highest.as_ref().map(|found| &found.key);
        if !self.guarded_sequences.contains(put.key.as_str()) {
            if end.gaps.len() > 1 && !self.outcome.answers.is_empty() {
                return Ok(None);
            }
            self.guarded_sequences.insert(&put.key);
            self.bytes += stored.map_or(0, Bytes::len);
            self.conditions.extend(stored.cloned().map(Condition::exists));
            for gap in &end.gaps {
                self.bytes += gap.start.len() + gap.end.len();
                self.conditions.push(Condition::absent(gap.start.clone()).up_to(gap.end.clone()));
                planted!("oxia_sequence_unguarded", _ = self.conditions.pop());
            }
        }
        let written = self.current.range(range.start..range.end).rfind(|(key, record)| {
            record.is_some() && self.layout.foreign_keys(&put.key, key).is_none()
        });
        let highest = written.map(|(key, _)| key).max(stored);
        if highest.is_some_and(|key| matches!(self.current.get(key), Some(None))) {
            return Ok(None);
        }
        let highest = highest.map(|key| self.layout.key_of_record(key));
        let key = add_deltas(&put.key, highest.as_deref(), &put.sequence_key_delta)?;
        check_sizes(put, key.len())?;
        Ok(Some(key))
    }

    fn delete(&mut self, delete: &pb::DeleteRequest) -> OxiaResult<Option<Status>> {
        let stored = self.layout.record(&delete.key);
        if delete.expected_version_id.is_some() {
            self.check_intact(&stored)?;
        }
        let old = self.read(&stored);
        Ok(is_expected(delete.expected_version_id, old.as_ref()).map(
            |is_expected| match is_expected {
                true => self.remove(stored, &delete.key, old),
                false => Status::UnexpectedVersionId,
            },
        ))
    }

    fn reap(&mut self, key: &str, session: i64) -> Status {
        let stored = self.layout.record(key);
        let mut old = self.read(&stored);
        if let Some(damaged) = old.as_mut().filter(|_| self.snapshot.damaged.contains_key(&stored))
        {
            // Only the ownership entry, which has led here, still names the owner.
            damaged.version.session_id = Some(session);
        }
        let is_owned = old.as_ref().is_some_and(|old| old.version.session_id == Some(session));
        planted!("oxia_reap_ignores_owner", let is_owned = true);
        self.remove(stored, key, old.filter(|_| is_owned))
    }

    fn remove(&mut self, stored: Bytes, key: &str, old: Option<Record>) -> Status {
        let Some(old) = old else { return Status::KeyNotFound };
        self.notify(Change::new(key, NotificationType::KeyDeleted));
        self.write(stored, key, Some(&old), None);
        Status::Ok
    }

    fn notify(&mut self, change: Change) {
        self.log_bytes += change.key.len();
        self.log.changes.push(change);
    }

    /// Replaces `old` by `new`, with the entries that point to them.
    fn write(&mut self, stored: Bytes, key: &str, old: Option<&Record>, new: Option<Record>) {
        let entries = |record: Option<&Record>| -> BTreeSet<Bytes> {
            let Some(record) = record else { return BTreeSet::new() };
            let owner = record.version.session_id.map(|session| self.layout.owned(session, key));
            record.indexes.iter().map(|it| self.layout.index_entry(it, key)).chain(owner).collect()
        };
        let (before, after) = (entries(old), entries(new.as_ref()));
        for entry in before.symmetric_difference(&after) {
            self.push(entry.clone(), after.contains(entry).then(Bytes::new));
        }
        if let Some(parts) = old.and_then(|old| old.parts) {
            self.delete_parts(parts);
        }
        if new.is_none() {
            self.push(self.layout.delete_marker(key), Some(Bytes::new()));
        }
        self.push(stored.clone(), new.as_ref().map(Record::to_stored));
        self.current.insert(stored, new);
    }

    fn push(&mut self, key: Bytes, value: Option<Bytes>) {
        self.bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
        self.writes.insert(key, value);
    }
}

/// `None` if that depends on the revision of this round.
fn is_expected(expected: Option<i64>, record: Option<&Record>) -> Option<bool> {
    match (expected, record) {
        (None, _) => Some(true),
        (Some(NO_RECORD), record) => Some(record.is_none()),
        (Some(_), None) => Some(false),
        (Some(id), Some(record)) => {
            (!record.is_relative).then_some(id == record.version.version_id)
        }
    }
}

/// The key after `highest`. If that has more numbers than there are deltas, the others stay.
fn add_deltas(name: &str, highest: Option<&str>, deltas: &[u64]) -> OxiaResult<String> {
    let overflow =
        || Failure::Invalid(format!("the sequence {name:?} cannot grow: a number exceeds 64 bits"));
    let suffix = highest.and_then(|key| key.strip_prefix(name)).unwrap_or_default();
    let numbers: Result<Vec<u64>, _> = suffix.split('-').skip(1).map(str::parse).collect();
    let mut numbers = numbers.map_err(|_| overflow())?;
    numbers.resize(numbers.len().max(deltas.len()), 0);
    for (number, delta) in numbers.iter_mut().zip(deltas) {
        *number = number.checked_add(*delta).ok_or_else(overflow)?;
    }
    Ok(numbers.iter().fold(name.to_owned(), |key, number| key + &format!("-{number:020}")))
}
