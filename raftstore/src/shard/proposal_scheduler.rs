//! Schedules small entries when very many groups write at once.
//!
//! Most of a small entry's cost is fixed: messages, log records, and memory accesses that miss the
//! processor's caches. So only a limited number of a shard's groups may have an entry in flight.
//! The others batch their commands and wait in a queue, which advances with every commit. A group
//! whose batch is no longer small does not wait, and no group waits longer than about two ticks.
//!
//! The limit saves only CPU time. It does not apply while the shard has idle time: the entries in
//! flight then merely wait for the network or for a disk.

use crate::types::GroupId;
use std::collections::VecDeque;

/// Decides which group may propose its next small entry.
pub(super) struct ProposalScheduler {
    max_when_busy: usize,
    /// The limit that applies now.
    max: usize,
    in_flight: usize,
    /// Each with the tick at which it was queued. A group may have been removed meanwhile.
    queue: VecDeque<(GroupId, u64)>,
    tick: u64,
}

impl ProposalScheduler {
    pub(super) fn new(max: usize) -> Self {
        ProposalScheduler { max_when_busy: max, max, in_flight: 0, queue: VecDeque::new(), tick: 0 }
    }

    pub(super) fn set_has_idle_time(&mut self, has_idle_time: bool) {
        self.max = if has_idle_time { usize::MAX } else { self.max_when_busy };
    }

    /// Whether a small entry must wait. Nobody overtakes the groups in the queue.
    pub(super) fn must_queue(&self) -> bool {
        self.in_flight >= self.max || !self.queue.is_empty()
    }

    /// Updates the number of groups with an entry in flight, for one group.
    pub(super) fn update_in_flight(&mut self, before: bool, after: bool) {
        self.in_flight = self.in_flight + usize::from(after) - usize::from(before);
    }

    pub(super) fn enqueue(&mut self, group: GroupId) {
        self.queue.push_back((group, self.tick));
    }

    pub(super) fn tick(&mut self) {
        self.tick += 1;
    }

    /// The groups that will probably propose now.
    pub(super) fn upcoming(&self) -> impl Iterator<Item = GroupId> {
        self.queue.iter().take(self.max.saturating_sub(self.in_flight)).map(|(group, _)| *group)
    }

    /// The next group that may propose.
    pub(super) fn next(&mut self) -> Option<GroupId> {
        let (_, came) = *self.queue.front()?;
        if self.in_flight >= self.max && came + 2 > self.tick {
            return None;
        }
        self.queue.pop_front().map(|(group, _)| group)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_moves_with_commits_and_with_time() {
        let mut scheduler = ProposalScheduler::new(1);
        assert!(!scheduler.must_queue());
        scheduler.update_in_flight(false, true);
        assert!(scheduler.must_queue());
        scheduler.enqueue(GroupId(7));
        scheduler.enqueue(GroupId(8));
        assert_eq!(scheduler.next(), None);
        scheduler.update_in_flight(true, false);
        assert!(scheduler.must_queue(), "others are queued");
        assert_eq!(scheduler.next(), Some(GroupId(7)));
        scheduler.update_in_flight(false, true);
        scheduler.tick();
        assert_eq!(scheduler.next(), None);
        scheduler.tick();
        assert_eq!(scheduler.next(), Some(GroupId(8)));
        assert_eq!(scheduler.next(), None);
    }

    #[test]
    fn the_limit_applies_only_without_idle_time() {
        let mut scheduler = ProposalScheduler::new(1);
        scheduler.update_in_flight(false, true);
        scheduler.enqueue(GroupId(7));
        scheduler.set_has_idle_time(true);
        assert!(scheduler.must_queue(), "nobody overtakes a queued group");
        assert_eq!(scheduler.next(), Some(GroupId(7)));
        assert!(!scheduler.must_queue());
        scheduler.set_has_idle_time(false);
        assert!(scheduler.must_queue());
    }
}
