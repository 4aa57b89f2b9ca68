//! Decides which groups are applied next, and where. It has no threads, and calls no state machine.
//!
//! A group with work has a mailbox, which is in one of these states:
//!
//! ```text
//!   push ──► ready ── take ──► running ── finish ──► gone, if nothing is left
//!              ▲                  │
//!              ├──── Yield, Long ─┤
//!              └─ wake ── parked ◄┘
//! ```
//!
//! A short turn takes many ready groups, so they share one write. A long turn takes one group. Long
//! turns never take the last worker.

use super::by_group::{Lane, Resume, Wait};
use super::held::HeldGroups;
use super::mail::Mail;
use super::task::ApplyTask;
use super::turn::{Turn, TurnEnd};
use crate::planted;
use crate::types::GroupId;
use rustc_hash::FxHashMap;
use std::collections::VecDeque;
use std::collections::hash_map::Entry;
use std::sync::Arc;

/// A turn takes further groups while it has fewer bytes of entries than this.
const TURN_BYTES_MAX: usize = 1 << 20;
/// The same if only one turn runs at a time.
const SERIAL_TURN_BYTES_MAX: usize = 8 << 20;

/// The apply queue of a store.
pub struct Mailboxes {
    workers: usize,
    mailboxes: FxHashMap<GroupId, Mailbox>,
    /// The groups that wait for a short turn, and those that wait for a long one.
    ready: VecDeque<GroupId>,
    ready_for_long: VecDeque<GroupId>,
    /// In the order of their start.
    running: Vec<(u64, Lane)>,
    /// An inline turn that a worker must continue. It counts as running.
    suspended: Option<Turn>,
    turns: u64,
    held: Arc<HeldGroups>,
}

struct Mailbox {
    /// During a turn, only what has arrived since.
    mail: Option<Mail>,
    is_parked: bool,
    is_held: bool,
}

impl Mailboxes {
    /// With one worker, one turn runs at a time. A state machine with [`super::ByGroup`] needs two or more.
    #[must_use]
    pub fn new(workers: usize, held: Arc<HeldGroups>) -> Self {
        let (mailboxes, ready, ready_for_long, running, suspended) = Default::default();
        Mailboxes { workers, mailboxes, ready, ready_for_long, running, suspended, turns: 0, held }
    }

    /// The number of groups whose entries or notices wait, or are being applied.
    #[must_use]
    pub fn busy_groups(&self) -> usize {
        self.mailboxes.len()
    }

    /// Whether no short turn runs, and no group waits for one.
    #[must_use]
    pub fn is_calm(&self) -> bool {
        self.ready.is_empty() && self.running.iter().all(|(_, lane)| *lane == Lane::Long)
    }

    /// Whether [`Self::take`] has a turn.
    #[must_use]
    pub fn has_work(&self) -> bool {
        self.suspended.is_some() || self.may_begin_long() || self.may_begin_short()
    }

    fn may_begin_short(&self) -> bool {
        planted!("serial_applies_overlap", return !self.ready.is_empty());
        !self.ready.is_empty() && (self.workers > 1 || self.running.is_empty())
    }

    fn may_begin_long(&self) -> bool {
        planted!("long_turns_take_all_workers", return !self.ready_for_long.is_empty());
        let running = || self.running.iter().filter(|(_, lane)| *lane == Lane::Long).count();
        !self.ready_for_long.is_empty() && running() + 1 < self.workers
    }

    /// Adds the tasks of a round.
    pub fn push(&mut self, tasks: Vec<ApplyTask>) {
        for task in tasks {
            match self.mailboxes.entry(task.group) {
                Entry::Vacant(vacant) => {
                    self.ready.push_back(task.group);
                    let mail = Some(Mail::new(task));
                    vacant.insert(Mailbox { mail, is_parked: false, is_held: false });
                }
                Entry::Occupied(mailbox) => match &mut mailbox.into_mut().mail {
                    Some(mail) => mail.add(task),
                    none => {
                        planted!("running_group_is_ready", self.ready.push_back(task.group));
                        *none = Some(Mail::new(task));
                    }
                },
            }
        }
    }

    /// The next turn of a worker.
    pub fn take(&mut self) -> Option<Turn> {
        if self.suspended.is_some() {
            return self.suspended.take();
        }
        let bytes_max = if self.workers > 1 { TURN_BYTES_MAX } else { SERIAL_TURN_BYTES_MAX };
        match self.may_begin_long() {
            true => Some(self.begin(Lane::Long, 0)),
            false => self.may_begin_short().then(|| self.begin(Lane::Short, bytes_max)),
        }
    }

    /// All ready groups, if there are any. The mailboxes were [calm](Self::is_calm) before the last push.
    pub fn take_all(&mut self, lane: Lane) -> Option<Turn> {
        (!self.ready.is_empty()).then(|| self.begin(lane, usize::MAX))
    }

    /// Takes one group, and further ones while the turn has less than `bytes_max`.
    fn begin(&mut self, lane: Lane, bytes_max: usize) -> Turn {
        let (queue, capacity) = match lane {
            Lane::Long => (&mut self.ready_for_long, 1),
            _ => {
                let count = self.ready.len();
                (&mut self.ready, count)
            }
        };
        self.turns += 1;
        self.running.push((self.turns, lane));
        let (mut turn, mut bytes) = (Turn::new(self.turns, lane, capacity), 0);
        while let Some(group) = queue.pop_front() {
            let mail = self.mailboxes.get_mut(&group).and_then(|mailbox| mailbox.mail.take());
            let mail = mail.expect("a ready group has mail");
            bytes += mail.cover.bytes;
            turn.add(mail);
            if bytes >= bytes_max {
                break;
            }
        }
        turn
    }

    /// Leaves an inline turn, which the state machine has not finished, to the worker.
    pub fn suspend(&mut self, turn: Turn) {
        self.suspended = Some(turn);
    }

    /// Releases the groups of a turn. Call it after the turn's answers and reports are sent, so that
    /// those of the next turn cannot overtake them. Returns the waits that the caller must start.
    #[must_use]
    pub fn finish(&mut self, TurnEnd { id, done, rests }: TurnEnd) -> Vec<(GroupId, Wait)> {
        self.running.retain(|(running, _)| *running != id);
        for group in done {
            let Entry::Occupied(mailbox) = self.mailboxes.entry(group) else {
                unreachable!("a running group has a mailbox");
            };
            if mailbox.get().mail.is_some() {
                self.ready.push_back(group);
            } else if mailbox.remove().is_held {
                self.held.remove(group);
            }
        }
        let mut waits = Vec::new();
        for rest in rests {
            let (mut mail, group) = (rest.mail, rest.group);
            let mailbox = self.mailboxes.get_mut(&group).expect("a running group has a mailbox");
            mailbox.mail.take().into_iter().for_each(|later| mail.append(later));
            mailbox.mail = Some(mail);
            if !mailbox.is_held && !matches!(rest.resume, Resume::Yield) {
                mailbox.is_held = true;
                self.held.insert(group);
            }
            match rest.resume {
                Resume::Yield => self.ready.push_back(group),
                Resume::Long => self.ready_for_long.push_back(group),
                Resume::Parked(wait) => {
                    mailbox.is_parked = true;
                    waits.push((group, wait));
                }
            }
        }
        waits
    }

    /// The wait of a parked group has ended.
    pub fn wake(&mut self, group: GroupId) {
        if let Some(mailbox) = self.mailboxes.get_mut(&group)
            && std::mem::take(&mut mailbox.is_parked)
        {
            self.ready.push_back(group);
        }
    }

    /// Identifies the oldest running turn that must be short.
    #[must_use]
    pub fn short_turn(&self) -> Option<u64> {
        planted!("long_turn_is_a_stall", return self.running.first().map(|(id, _)| *id));
        self.running.iter().find(|(_, lane)| *lane != Lane::Long).map(|(id, _)| *id)
    }
}

#[cfg(test)]
#[path = "mailboxes_test.rs"]
mod tests;
