//! Limits of the apply queue: the bytes of entries that are scheduled for apply and not yet
//! reported as applied, for the whole shard and for each group. Committed entries beyond the limits
//! are parked (`replica/apply.rs`), and scheduled from here when there is room.
//!
//! The [held groups](HeldGroups) together get no further entries once they have half of the queue. A
//! group with very few bytes is exempt, so that a short miss does not make it wait for a group that hangs.

use super::Shard;
use super::slot::Slot;
use crate::apply::HeldGroups;
use crate::effects::Round;
use crate::error::Fatal;
use crate::message::ApplyTask;
use crate::replica::Replica;
use crate::types::GroupId;
use std::sync::Arc;

/// A held group is exempt while its bytes, times this, are less than an equal part of the share.
const EXEMPT_DIVISOR: usize = 8;

/// The bytes that these tasks count for.
pub(super) fn apply_bytes(tasks: &[ApplyTask]) -> usize {
    tasks.iter().map(|task| task.bytes).sum()
}

impl Shard {
    pub(super) fn apply_full(&self) -> bool {
        self.apply_bytes >= self.parts.config.shard_apply_bytes_max()
    }

    /// Lets the shard limit the groups whose apply is held up, and move their leaders if they hang.
    #[doc(hidden)]
    pub fn follow_held_groups(&mut self, held: Arc<HeldGroups>) {
        self.held = held;
    }

    fn bytes_in_apply(&self, group: GroupId) -> usize {
        match self.slots.get(&group) {
            Some(Slot::Live(live)) => live.apply_bytes,
            _ => 0,
        }
    }

    /// Whether the held groups have their whole share of the queue, and `group` has a part of it.
    #[inline]
    pub(super) fn exceeds_held_share(&self, group: GroupId) -> bool {
        crate::planted!("held_groups_fill_apply_queue", return false);
        self.held.count() > 0 && self.has_part_of_full_share(group)
    }

    #[cold]
    fn has_part_of_full_share(&self, group: GroupId) -> bool {
        let share = self.parts.config.shard_apply_bytes_max() / 2;
        self.apply_bytes >= share && self.held.contains(group) && {
            let held = self.held.list();
            self.bytes_in_apply(group) * held.len() * EXEMPT_DIVISOR >= share
                && held.into_iter().map(|group| self.bytes_in_apply(group)).sum::<usize>() >= share
        }
    }

    fn group_apply_full(&self, group: GroupId) -> bool {
        self.bytes_in_apply(group) >= self.parts.config.group_apply_bytes_max
            || self.exceeds_held_share(group)
    }

    /// Schedules one portion of each group's parked entries, again and again while the apply queue
    /// has room.
    pub(super) fn unpark(&mut self, round: &mut Round) -> Result<(), Fatal> {
        while !self.apply_full() {
            let parked = self.parked.iter().copied();
            let some: Vec<GroupId> =
                parked.filter(|group| !self.group_apply_full(*group)).collect();
            if some.is_empty() {
                break;
            }
            for group in some {
                let scheduled_from = round.apply.len();
                let outcome = self.touch(group, |replica| replica.unpark(round));
                if let Some(Err(error)) = outcome {
                    return Err(Fatal::new("read of committed entries", error));
                }
                let bytes = apply_bytes(&round.apply[scheduled_from..]);
                self.apply_bytes += bytes;
                if let Some(Slot::Live(live)) = self.slots.get_mut(&group) {
                    live.apply_bytes += bytes;
                }
                let parked =
                    |replica: &mut Replica| replica.has_parked() && replica.removal().is_none();
                if !self.touch(group, parked).unwrap_or(false) {
                    self.parked.remove(&group);
                }
            }
        }
        Ok(())
    }
}
