//! One turn: applies the mail of some groups, calls their callbacks, and assigns the answers.
//!
//! A turn owns all that it needs, so any thread can run it without the lock of the mailboxes.

use super::by_group::{ByGroup, Lane, Resume, Unfinished};
use super::callbacks::Callbacks;
use super::mail::{Cover, Mail};
use super::task::Applied;
use super::{ApplyEntry, ApplyError, GroupApply};
use crate::completion::{Answer, Outcome, Reply};
use crate::error::{Error, Fatal};
use crate::planted;
use crate::types::{GroupId, Nanos};

/// What remains to be done after an apply, in this order: replies, applied, destroys.
#[derive(Debug, Default)]
pub struct ApplyDone {
    /// Callers with their results.
    pub replies: Vec<(Reply, Outcome)>,
    /// One list for each shard.
    pub applied: Vec<(usize, Vec<Applied>)>,
    /// The message for each shard, to be sent when [`StateMachine::destroy`] has returned for the
    /// group. Destroying takes long, so it must not delay applies of other groups. The shard sends
    /// nothing more for such a group until it gets the message.
    ///
    /// [`StateMachine::destroy`]: super::StateMachine::destroy
    pub destroys: Vec<(usize, Applied)>,
}

impl ApplyDone {
    /// `groups` is the size of the turn.
    fn note(&mut self, shard: usize, note: Applied, groups: usize) {
        match self.applied.iter_mut().find(|(known, _)| *known == shard) {
            Some((_, list)) => list.push(note),
            None => {
                let mut list = Vec::with_capacity(groups);
                list.push(note);
                self.applied.push((shard, list));
            }
        }
    }
}

/// The mail of the groups that are applied together.
pub struct Turn {
    lane: Lane,
    /// The groups with entries, in the order of `covers`.
    batch: Vec<GroupApply>,
    covers: Vec<Cover>,
    /// In the order of `batch`.
    unfinished: Vec<Unfinished>,
    done: ApplyDone,
    end: TurnEnd,
}

/// What [`super::Mailboxes::finish`] needs of a turn.
pub struct TurnEnd {
    pub(super) id: u64,
    /// The groups that have nothing left.
    pub(super) done: Vec<GroupId>,
    pub(super) rests: Vec<Rest>,
}

/// What a turn has left of a group's mail.
pub(super) struct Rest {
    pub(super) group: GroupId,
    pub(super) mail: Mail,
    pub(super) resume: Resume,
}

impl TurnEnd {
    fn leave(&mut self, mail: Mail, resume: Resume) {
        self.rests.push(Rest { group: mail.cover.group, mail, resume });
    }
}

impl Turn {
    pub(super) fn new(id: u64, lane: Lane, groups: usize) -> Turn {
        let (batch, covers) = (Vec::with_capacity(groups), Vec::with_capacity(groups));
        let end = TurnEnd { id, done: Vec::with_capacity(groups), rests: Vec::new() };
        Turn { lane, batch, covers, unfinished: Vec::new(), done: ApplyDone::default(), end }
    }

    #[inline]
    pub(super) fn add(&mut self, Mail { apply, cover }: Mail) {
        if !apply.entries.is_empty() {
            self.batch.push(apply);
        }
        self.covers.push(cover);
    }

    /// Where it runs.
    #[must_use]
    pub fn lane(&self) -> Lane {
        self.lane
    }

    /// Its groups.
    pub fn groups(&self) -> impl ExactSizeIterator<Item = GroupId> + '_ {
        self.covers.iter().map(|cover| cover.group)
    }

    /// Applies the entries. `false`: a state machine without [`ByGroup`] has not finished an inline
    /// turn, and a worker must call this again. An error ends the process: an entry is never skipped.
    pub fn apply(&mut self, callbacks: &Callbacks) -> Result<bool, Fatal> {
        let Some(machine) = callbacks.machine.by_group() else {
            return self.apply_whole(callbacks);
        };
        self.skip_failed(callbacks);
        self.defer_leader_starts(machine);
        if !self.batch.is_empty() {
            self.unfinished = machine.apply_turn(&mut self.batch, self.lane)?;
        }
        Ok(true)
    }

    /// [`Self::apply`] by the methods that every state machine has.
    pub(super) fn apply_whole(&mut self, callbacks: &Callbacks) -> Result<bool, Fatal> {
        self.skip_failed(callbacks);
        let machine = &callbacks.machine;
        if std::mem::replace(&mut self.lane, Lane::Short) == Lane::Inline {
            // A new leader may load much.
            let starts_leader = self.covers.iter().any(Cover::starts_leader);
            return Ok(
                !starts_leader && (self.batch.is_empty() || machine.try_apply(&mut self.batch)?)
            );
        }
        if !self.batch.is_empty() {
            machine.apply(&mut self.batch)?;
        }
        Ok(true)
    }

    fn skip_failed(&mut self, callbacks: &Callbacks) {
        let failed = callbacks.failed.lock();
        if failed.is_empty() {
            return;
        }
        self.batch.retain(|apply| !failed.contains_key(&apply.group));
        for cover in &mut self.covers {
            if let Some(error) = failed.get(&cover.group) {
                let callers = std::mem::take(&mut cover.callers);
                fail_callers(cover.group, error, callers, &mut self.done);
            }
        }
    }

    /// Takes the groups out of the turn whose leader's start is too long for its lane.
    fn defer_leader_starts(&mut self, machine: &dyn ByGroup) {
        let (lane, is_long) = (self.lane, |group| machine.is_leader_start_long(group));
        if lane == Lane::Long {
            return;
        }
        let mut at = 0;
        while let Some(cover) = self.covers.get(at) {
            let group = cover.group;
            if cover.starts_leader()
                && (lane == Lane::Inline || is_long(group))
                && let Some(place) = self.batch.iter().position(|apply| apply.group == group)
            {
                let mail = Mail { apply: self.batch.remove(place), cover: self.covers.remove(at) };
                let resume = if lane == Lane::Inline { Resume::Yield } else { Resume::Long };
                self.end.leave(mail, resume);
            } else {
                at += 1;
            }
        }
    }

    /// Calls the callbacks of what is applied. `proposed` gets the time of the oldest answered
    /// proposal of each group.
    pub fn finish(
        self,
        callbacks: &Callbacks,
        mut proposed: impl FnMut(Nanos),
    ) -> Result<(ApplyDone, TurnEnd), Fatal> {
        let Turn { batch, covers, unfinished, mut done, mut end, .. } = self;
        let (mut batch, mut unfinished) = (batch.into_iter(), unfinished.into_iter().peekable());
        let groups = covers.len();
        done.replies.reserve(covers.iter().flat_map(|cover| &cover.callers).map(Vec::len).sum());
        for mut cover in covers {
            let (group, mut index, mut failure) = (cover.group, 0, None);
            let is_next = batch.as_slice().first().is_some_and(|apply| apply.group == group);
            let mut is_done = true;
            if let Some(mut apply) = is_next.then(|| batch.next()).flatten() {
                index = apply.applied().map_or(0, |position| position.index);
                failure = apply.failure.take();
                if let Some(Unfinished { applied, resume, .. }) =
                    unfinished.next_if(|it| it.group == group)
                    && applied < apply.entries.len()
                    && failure.is_none()
                {
                    let mut mail = Mail { apply, cover };
                    if applied == 0 {
                        mail.apply.answers.clear();
                        end.leave(mail, resume);
                        continue;
                    }
                    end.leave(mail.split_off(applied), resume);
                    let last = mail.apply.entries[applied - 1].position.index;
                    planted!("unwritten_entries_reported", let last = index);
                    (apply, cover, index, is_done) = (mail.apply, mail.cover, last, false);
                }
                answer(apply, failure.as_ref(), std::mem::take(&mut cover.callers), &mut done)?;
            }
            let Cover { replica, bytes, notices, shard, .. } = cover;
            cover.proposed.into_iter().for_each(&mut proposed);
            let has_news = failure.is_some() || !notices.is_empty();
            let destroyed = has_news && callbacks.notify(group, notices, failure.as_ref());
            let note = Applied { group, replica, index, bytes, destroyed, failure };
            match destroyed {
                true => done.destroys.push((shard, note)),
                false => done.note(shard, note, groups),
            }
            if is_done {
                end.done.push(group);
            }
        }
        match unfinished.next() {
            Some(Unfinished { group, .. }) => Err(Fatal::new(
                format!("apply to group {group}"),
                "the state machine has left it unfinished, but it is not the next one of the batch",
            )),
            None => Ok((done, end)),
        }
    }
}

/// Assigns the answers to the callers. Returns an error if the state machine's answers do not match
/// its commands.
fn answer(
    apply: GroupApply,
    failure: Option<&ApplyError>,
    mut callers: Vec<Vec<Reply>>,
    done: &mut ApplyDone,
) -> Result<(), Fatal> {
    let GroupApply { group, entries, answer, answers, .. } = apply;
    let broken = |reason: String| Err(Fatal::new(format!("apply to group {group}"), reason));
    let reached = match failure {
        None => entries.len(),
        Some(error) => match entries.iter().position(|e| e.position.index == error.index) {
            Some(at) => at,
            None => return broken(format!("{error}, which it was not given")),
        },
    };
    let commands = |entries: &[ApplyEntry]| entries.iter().map(|e| e.commands.len()).sum::<usize>();
    let expected = commands(&entries[..reached]);
    let fits = match failure {
        None => answers.len() == expected,
        Some(_) => answers.len() >= expected,
    };
    if answer && !fits {
        return broken(format!("{} answers for {expected} commands", answers.len()));
    }
    let failed = callers.split_off(reached);
    done.replies.reserve(answers.len());
    let mut answers = answers.into_iter();
    for (entry, callers) in entries.iter().zip(callers) {
        let mut own = answers.by_ref().take(entry.commands.len());
        for caller in callers {
            let result = own.next().expect("one caller a command");
            done.replies.push((caller, Ok(Answer::Applied(result))));
        }
        own.for_each(drop);
    }
    if let Some(error) = failure {
        fail_callers(group, error, failed, done);
    }
    Ok(())
}

/// The commands of these callers are in the log: other replicas may apply them.
fn fail_callers(
    group: GroupId,
    error: &ApplyError,
    callers: Vec<Vec<Reply>>,
    done: &mut ApplyDone,
) {
    let ApplyError { index, reason } = error;
    let failed = || Error::Failed { group, index: *index, reason: reason.clone() };
    done.replies.extend(callers.into_iter().flatten().map(|caller| (caller, Err(failed()))));
}
