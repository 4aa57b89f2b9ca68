//! Applies a batch in attempts that read only from memory (`engine/misses.rs`).
//!
//! The first attempt may run on the Raft thread. A group with a miss writes nothing in it. The apply
//! thread has the misses of all groups loaded at once, and then applies those groups again.

use super::{ApplyBatch, KvStateMachine};
use crate::engine::{ATTEMPTS_MAX, Column, Miss, Misses, Priority};
use crate::kv::region::RegionMeta;
use crate::kv::reshape;
use flotilla_client::pb;
use flotilla_raftstore::{Fatal, GroupApply, GroupId};
use std::sync::atomic::Ordering::Relaxed;

/// After a miss, the keys of so many requests are read ahead. A store with warm caches reads none.
const READ_AHEAD_REQUESTS: usize = 64;

/// What an attempt has left of a batch.
#[derive(Default)]
pub(super) struct Unfinished {
    /// The position of each task in the batch, and how many of its entries are applied.
    tasks: Vec<(usize, usize)>,
    misses: Vec<(GroupId, Miss)>,
}

/// A split or merge rewrites all sessions of its region, however small its entry is.
fn reshapes(tasks: &[GroupApply]) -> bool {
    let mut commands = tasks.iter().flat_map(|task| &task.entries).flat_map(|e| &e.commands);
    commands.any(|command| command.first() == Some(&reshape::TAG))
}

impl KvStateMachine {
    /// See [`flotilla_raftstore::StateMachine::try_apply`].
    pub(super) fn apply_from_memory(&self, tasks: &mut [GroupApply]) -> Result<bool, Fatal> {
        if reshapes(tasks) {
            return Ok(false);
        }
        let mut unfinished = self.apply_lock.lock();
        *unfinished = self.first_attempt(tasks)?;
        Ok(unfinished.tasks.is_empty())
    }

    /// Applies a new batch, or the rest of the last one. Blocks on the disk.
    pub(super) fn apply_with_loads(&self, tasks: &mut [GroupApply]) -> Result<(), Fatal> {
        match reshapes(tasks) {
            true => self.long_steps.run(|| self.attempt_until_done(tasks)),
            false => self.attempt_until_done(tasks),
        }
    }

    fn attempt_until_done(&self, tasks: &mut [GroupApply]) -> Result<(), Fatal> {
        let mut applying = self.apply_lock.lock();
        let mut left = match applying.tasks.is_empty() {
            true => self.first_attempt(tasks)?,
            false => std::mem::take(&mut *applying),
        };
        let mut attempt = 0;
        while !left.tasks.is_empty() {
            self.read_ahead_left.store(READ_AHEAD_REQUESTS, Relaxed);
            self.loader.load(left.misses, attempt, Priority::Apply);
            attempt += 1;
            left = self.attempt(tasks, left.tasks.into_iter(), attempt)?;
        }
        Ok(())
    }

    fn first_attempt(&self, tasks: &mut [GroupApply]) -> Result<Unfinished, Fatal> {
        let all = (0..tasks.len()).map(|at| (at, 0));
        self.attempt(tasks, all, 0)
    }

    fn attempt(
        &self,
        tasks: &mut [GroupApply],
        chosen: impl Iterator<Item = (usize, usize)>,
        attempt: u32,
    ) -> Result<Unfinished, Fatal> {
        let (changes, states) = (Vec::with_capacity(tasks.len()), Vec::with_capacity(tasks.len()));
        let mut batch = ApplyBatch { changes, states, uses: Vec::new(), range_deletes: Vec::new() };
        let (misses, mut left) = (Misses::default(), Unfinished::default());
        let noted = (attempt < ATTEMPTS_MAX).then_some(&misses);
        for (at, skip) in chosen {
            if let Some(applied) = self.apply_group(&mut tasks[at], skip, noted, &mut batch)? {
                left.tasks.push((at, applied));
                left.misses.extend(misses.take());
            }
        }
        self.write(&mut batch).map(|()| left)
    }

    /// Starts to load the keys that `txns` name, so that the disk works while their entry replicates.
    pub(crate) fn read_ahead(&self, meta: &RegionMeta, txns: &[pb::Txn]) {
        if self.read_ahead_left.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_err()
        {
            return;
        }
        let misses = Misses::default();
        let view = self.engine.cached_view(meta.group, &misses);
        for txn in txns {
            let conditions = txn.conditions.iter().map(|it| (&it.key, &it.end));
            for (key, end) in conditions.chain(txn.ops().map(|op| (&op.key, &op.end))) {
                if end.is_none() && !key.is_empty() && meta.contains(key) {
                    // Apply reads the key again, and reports an error.
                    let _ = view.get(Column::Data, key);
                }
            }
        }
        drop(view);
        if !misses.is_empty() {
            self.read_ahead_left.store(READ_AHEAD_REQUESTS, Relaxed);
            self.loader.start(misses.take(), 0, Priority::Read, || {});
        }
    }
}
