//! The waiting tasks of one group, merged: entries, callers, and the notices between the entries.

use super::batch::{ApplyEntry, GroupApply};
use super::task::{ApplyTask, Committed, Notice, NotifiedRole, QUEUE_BYTES_PER_ENTRY};
use crate::commands;
use crate::completion::Reply;
use crate::types::{GroupId, Nanos, ReplicaId};

/// Consecutive tasks of one group.
pub(super) struct Mail {
    pub(super) apply: GroupApply,
    pub(super) cover: Cover,
}

/// The part of a [`Mail`] that the state machine's apply does not get.
pub(super) struct Cover {
    pub(super) group: GroupId,
    pub(super) replica: ReplicaId,
    pub(super) shard: usize,
    /// What the entries count for in the apply queue.
    pub(super) bytes: usize,
    /// See [`ApplyTask::proposed`].
    pub(super) proposed: Option<Nanos>,
    /// One list for each entry.
    pub(super) callers: Vec<Vec<Reply>>,
    /// Each with the index of the entry that it follows, or 0.
    pub(super) notices: Vec<(u64, Notice)>,
}

/// What `entry` counts for in the apply queue, without a change of members.
fn queue_bytes(entry: &ApplyEntry) -> usize {
    let packed =
        (!entry.commands.is_empty()).then(|| commands::packed_bytes(entry.commands.iter()));
    packed.unwrap_or(0) + QUEUE_BYTES_PER_ENTRY
}

impl Cover {
    pub(super) fn starts_leader(&self) -> bool {
        let leads = |(_, notice): &(u64, Notice)| {
            matches!(notice, Notice::Becomes(NotifiedRole::Leads { .. }))
        };
        self.notices.iter().any(leads)
    }
}

impl Mail {
    #[inline]
    pub(super) fn new(task: ApplyTask) -> Mail {
        let ApplyTask { group, replica, shard, commit, .. } = task;
        let apply = GroupApply::new(group, Vec::with_capacity(task.entries.len()), commit);
        let (callers, notices) = (Vec::with_capacity(task.entries.len()), Vec::new());
        let cover = Cover { group, replica, shard, bytes: 0, proposed: None, callers, notices };
        let mut mail = Mail { apply, cover };
        mail.add(task);
        mail
    }

    pub(super) fn add(&mut self, task: ApplyTask) {
        let (Mail { apply, cover }, mut notice) = (self, task.notice);
        cover.bytes += task.bytes;
        cover.proposed = cover.proposed.or(task.proposed);
        if !task.entries.is_empty() {
            apply.commit = task.commit;
        }
        for Committed { entry, callers } in task.entries {
            let at = entry.position;
            apply.answer |= !callers.is_empty();
            if let Some(members) = &entry.members {
                cover.notices.push((at.index, Notice::Members(members.clone())));
            }
            // A leader serves reads as soon as the first entry of its term is applied. So its start
            // belongs to the turn that applies this entry.
            if matches!(notice, Some(Notice::Becomes(NotifiedRole::Leads { term })) if term == at.term)
            {
                cover.notices.extend(notice.take().map(|notice| (at.index, notice)));
            }
            apply.entries.push(entry);
            cover.callers.push(callers);
        }
        if let Some(notice) = notice {
            let last = apply.entries.last().map_or(0, |entry| entry.position.index);
            cover.notices.push((last, notice));
        }
    }

    /// Adds what has arrived during a turn to the rest that the turn has left.
    pub(super) fn append(&mut self, Mail { mut apply, mut cover }: Mail) {
        let last = self.apply.entries.last().map_or(0, |entry| entry.position.index);
        let notices = cover.notices.into_iter().map(|(after, notice)| (after.max(last), notice));
        self.cover.notices.extend(notices);
        self.cover.bytes += cover.bytes;
        self.cover.proposed = self.cover.proposed.or(cover.proposed);
        self.cover.callers.append(&mut cover.callers);
        self.apply.answer |= apply.answer;
        if !apply.entries.is_empty() {
            self.apply.commit = apply.commit;
        }
        self.apply.entries.append(&mut apply.entries);
    }

    /// Keeps the first `count` entries, at least one, and the notices that follow them. Returns the rest.
    pub(super) fn split_off(&mut self, count: usize) -> Mail {
        let Mail { apply, cover } = self;
        let entries = apply.entries.split_off(count);
        let last = apply.entries[count - 1].position.index;
        // The rest keeps some bytes, by which the shard knows that entries still wait.
        let own_bytes = apply.entries.iter().map(queue_bytes).sum::<usize>();
        let own_bytes = own_bytes.min(cover.bytes.saturating_sub(1));
        crate::planted!("partial_turn_releases_all", let own_bytes = cover.bytes);
        let due = cover.notices.partition_point(|(after, _)| *after <= last);
        let rest = Cover {
            bytes: std::mem::replace(&mut cover.bytes, own_bytes) - own_bytes,
            proposed: cover.proposed.take(),
            callers: cover.callers.split_off(count),
            notices: cover.notices.split_off(due),
            ..*cover
        };
        let answer = apply.answer;
        let apply = GroupApply { answer, ..GroupApply::new(apply.group, entries, apply.commit) };
        Mail { apply, cover: rest }
    }
}
