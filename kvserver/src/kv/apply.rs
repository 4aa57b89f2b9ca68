//! Applies committed entries of one group: a pure function of region, state and entries.

use super::answer::{ApplyResult, RESULT_BYTES, Refusal};
use super::command::{self, Command, Malformed};
use super::engine::{Change, Column, Engine, GroupChanges};
use super::keys;
use super::reader::PAGE_BYTES_MAX;
use super::record::{GroupState, RECORD_OVERHEAD, Record};
use super::region::RegionMeta;
use super::reshape::{NotApplied, Region, ReshapeCommand, Reshaped};
use super::update::{self, Effect};
use bytes::{Bytes, BytesMut};
use flotilla_client::pb;
use flotilla_raftstore::{Fatal, GroupApply, GroupId, LogPosition, planted};
use prost::Message;
use rustc_hash::FxHashMap;
use std::sync::Arc;

/// What applying entries to a group gives.
pub struct ApplyOutput {
    /// Everything that is to be written, state and region too.
    pub changes: GroupChanges,
    /// Its new state.
    pub state: GroupState,
    /// Its region, if that has changed.
    pub meta: Option<Arc<RegionMeta>>,
    /// Set if the last applied entry has changed its shape. Later ones are left for the next call.
    pub reshaped: Option<Reshaped>,
}

/// Applies `task`, without its first `skip` entries, on top of `state`, and fills in the results for
/// the callers. Only updates read `engine`, which has everything that was applied before; only splits
/// and merges look for another `local` region.
pub fn apply(
    engine: &dyn Engine,
    local: &dyn Fn(GroupId) -> Option<Region>,
    meta: Arc<RegionMeta>,
    state: GroupState,
    task: &mut GroupApply,
    skip: usize,
) -> Result<ApplyOutput, Fatal> {
    let before = Arc::clone(&meta);
    let commands: usize = task.entries.iter().map(|entry| entry.commands.len()).sum();
    let mut context = ApplyContext {
        engine,
        local,
        reshaped: None,
        meta,
        state,
        changes: Vec::with_capacity(2 * commands + 1),
        records: BytesMut::with_capacity(records_capacity(task)),
        last_changes: FxHashMap::default(),
        indexed: 0,
        found: BytesMut::new(),
    };
    let mut answers =
        BytesMut::with_capacity(if task.answer { commands * RESULT_BYTES } else { 0 });

    let group = task.group;
    let fatal = |reason: String| Fatal::new(format!("apply to group {group}"), reason);
    let mut damage = None;
    for entry in &task.entries[skip..] {
        let index = entry.position.index;
        if index != context.state.applied + 1 {
            return Err(fatal(format!("entry {index} after {}", context.state.applied)));
        }
        let begun = context.position();
        let applied = entry.commands.iter().try_for_each(|command| {
            let answer = context.command(command, entry.position)?;
            if task.answer {
                answer.put(&mut answers);
                answers.extend_from_slice(&context.found);
                task.answers.push(answers.split().freeze());
            }
            Ok(())
        });
        match applied {
            Ok(()) => {}
            Err(Fatal { damage: true, what, reason }) => {
                context.roll_back(begun);
                damage = Some((index, format!("{what}: {reason}")));
                break;
            }
            Err(fatal) => return Err(fatal),
        }
        if let Some(members) = &entry.members {
            context.meta = Arc::new(context.meta.with_members(members));
            context.state.epoch = context.meta.epoch;
        }
        context.state.applied = index;
        if context.reshaped.is_some() {
            break;
        }
    }
    if let Some((index, reason)) = damage {
        task.fail(index, format!("its state is damaged: {reason}; have the replica rebuilt"));
    }
    if task.commit.index < context.state.applied {
        let (applied, commit) = (context.state.applied, task.commit.index);
        return Err(fatal(format!("entry {applied} is applied, {commit} is committed")));
    }
    context.state.commit = task.commit;
    let meta = (!Arc::ptr_eq(&before, &context.meta)).then(|| Arc::clone(&context.meta));
    if let Some(meta) = &meta {
        context.system(keys::meta(group), meta.encode());
    }
    context.system(keys::state(group), context.state.encode());
    Ok(ApplyOutput {
        changes: GroupChanges { group, changes: context.changes },
        state: context.state,
        meta,
        reshaped: context.reshaped,
    })
}

/// Takes the new state out of a group's changes. Only the planted bug `applied_apart_from_data`
/// writes it separately.
pub fn split_state(changes: &mut GroupChanges) -> GroupChanges {
    let state = changes.changes.pop().into_iter().collect();
    GroupChanges { group: changes.group, changes: state }
}

/// Capacity for the records of all commands, so that they share one allocation: a write with a key
/// of three bytes is as long in its command as in its record. (With shorter keys there may be a
/// second allocation.)
fn records_capacity(task: &GroupApply) -> usize {
    let commands = task.entries.iter().flat_map(|entry| &entry.commands);
    commands.map(Bytes::len).sum::<usize>() + RECORD_OVERHEAD
}

struct ApplyContext<'a> {
    engine: &'a dyn Engine,
    local: &'a dyn Fn(GroupId) -> Option<Region>,
    /// Once it is set, the rest of the entry is refused: it was meant for the old shape.
    reshaped: Option<Reshaped>,
    meta: Arc<RegionMeta>,
    state: GroupState,
    changes: Vec<Change>,
    records: BytesMut,
    /// The last one of each key among the first `indexed` changes. Updates fill it when they look
    /// for a record, so that blind writes pay nothing for it.
    last_changes: FxHashMap<Bytes, usize>,
    indexed: usize,
    /// What the updates of the current command answer, encoded.
    found: BytesMut,
}

/// Why a command was not applied.
enum Failure {
    Refused(Refusal),
    Fatal(Fatal),
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        Failure::Refused(refusal)
    }
}

impl From<Fatal> for Failure {
    fn from(fatal: Fatal) -> Self {
        Failure::Fatal(fatal)
    }
}

impl ApplyContext<'_> {
    /// All of the command's writes, or none of them and a refusal. After an error the caller rolls
    /// back the entry.
    fn command(&mut self, bytes: &Bytes, entry: LogPosition) -> Result<ApplyResult, Fatal> {
        let before = self.position();
        self.found.clear();
        match self.write(bytes) {
            Ok(()) => Ok(ApplyResult::Written(self.state.revision)),
            Err(Failure::Refused(refusal)) => {
                if let Some(command) = ReshapeCommand::decode(bytes) {
                    return self.reshape(command, entry);
                }
                self.roll_back(before);
                self.found.clear();
                Ok(ApplyResult::Refused(refusal))
            }
            Err(Failure::Fatal(fatal)) => Err(fatal),
        }
    }

    #[cold]
    fn reshape(
        &mut self,
        command: ReshapeCommand,
        entry: LogPosition,
    ) -> Result<ApplyResult, Fatal> {
        let refused = Ok(ApplyResult::Refused(Refusal::EpochNotMatch));
        if self.reshaped.is_some() {
            return refused;
        }
        match command.apply((RegionMeta::clone(&self.meta), self.state), entry, self.local) {
            Ok(((meta, state), reshaped)) => {
                (self.meta, self.state, self.reshaped) = (Arc::new(meta), state, Some(reshaped));
                Ok(ApplyResult::Written(state.revision))
            }
            Err(NotApplied::Refused) => refused,
            Err(NotApplied::Damaged(reason)) => Err(Fatal::damage("split or merge", reason)),
        }
    }

    /// The number of changes, and the revision.
    fn position(&self) -> (usize, u64) {
        (self.changes.len(), self.state.revision)
    }

    fn roll_back(&mut self, (changes, revision): (usize, u64)) {
        self.changes.truncate(changes);
        self.state.revision = revision;
        if self.indexed > changes {
            self.last_changes.clear();
            self.indexed = 0;
        }
    }

    fn write(&mut self, bytes: &Bytes) -> Result<(), Failure> {
        let malformed = |error: Malformed| Refusal::Malformed(error.at as u64);
        let Command { region, epoch, batch } = Command::decode(bytes).map_err(malformed)?;
        let meant = (region, epoch.version) == (self.meta.region, self.meta.epoch.version);
        planted!("epoch_unchecked_at_apply", let meant = true);
        let frozen = self.meta.is_frozen();
        planted!("frozen_takes_writes", let frozen = false);
        if !meant || frozen || self.reshaped.is_some() {
            return Err(Refusal::EpochNotMatch.into());
        }
        for (number, write) in command::writes(&batch).enumerate() {
            let write = write.map_err(malformed)?;
            if write.key.is_empty()
                && let Some(update) = write.update
            {
                self.update(number, batch.slice(update))?;
                continue;
            }
            let key = batch.slice(write.key);
            self.check_key(number, &key)?;
            self.set(key, write.value.map(|value| &batch[value]));
        }
        Ok(())
    }

    fn check_key(&self, number: usize, key: &[u8]) -> Result<(), Refusal> {
        let in_range = self.meta.contains(key);
        planted!("range_unchecked_at_apply", let in_range = true);
        if key.is_empty() || !in_range {
            return Err(Refusal::KeyNotInRegion(number as u64));
        }
        Ok(())
    }

    /// Sets the key, or deletes it, under the next revision.
    #[inline(always)]
    fn set(&mut self, key: Bytes, value: Option<&[u8]>) {
        self.state.revision += 1;
        let value = value.map(|value| {
            Record::put(&mut self.records, self.state.revision, value);
            self.records.split().freeze()
        });
        self.changes.push(Change { column: Column::Data, key, value });
    }

    fn update(&mut self, number: usize, bytes: Bytes) -> Result<(), Failure> {
        let malformed = Refusal::Malformed(number as u64);
        let update = pb::Update::decode(bytes).map_err(|_| malformed)?;
        let key = update.key.clone();
        self.check_key(number, &key)?;
        let found = self.record(&key)?;
        let Effect { change, answer } = update::decide(update, found).ok_or(malformed)?;
        if let Some(value) = change {
            self.set(key, value.as_deref());
        }
        let record = match answer {
            Some(Record { revision: mod_revision, value }) => {
                pb::Record { found: true, value, mod_revision, ..pb::Record::default() }
            }
            None => pb::Record { mod_revision: self.state.revision, ..pb::Record::default() },
        };
        let answer = pb::Response { records: vec![record], ..pb::Response::default() };
        answer.encode(&mut self.found).expect("the buffer grows");
        if self.found.len() > PAGE_BYTES_MAX {
            return Err(Refusal::AnswerTooLong.into());
        }
        Ok(())
    }

    /// The key's record after everything that was applied so far.
    fn record(&mut self, key: &Bytes) -> Result<Option<Record>, Fatal> {
        for (at, change) in self.changes.iter().enumerate().skip(self.indexed) {
            self.last_changes.insert(change.key.clone(), at);
        }
        self.indexed = self.changes.len();
        let record = match self.last_changes.get(key) {
            Some(at) => self.changes[*at].value.clone(),
            None => self.engine.view(self.meta.group).get(Column::Data, key)?,
        };
        record.map(Record::decode).transpose()
    }

    fn system(&mut self, key: Bytes, value: Bytes) {
        self.changes.push(Change { column: Column::System, key, value: Some(value) });
    }
}
