//! The memory that a replica uses for every entry, for `shard/prefetch.rs`.

use super::Replica;
use crate::prefetch::{prefetch, prefetch_front};

impl Replica {
    /// What it takes to queue a command, or to note a worker's result.
    pub(crate) fn prefetch_queue(&self) {
        prefetch(&self.proposals);
        prefetch(&self.hibernation);
        prefetch(&self.core.config);
        prefetch(&self.core.me);
    }

    /// What its fields point to.
    pub(crate) fn prefetch_parts(&self) {
        prefetch(&self.core.record.desc.replicas);
        prefetch(&self.core.record.desc.group);
        self.core.raw.store().last_cached().into_iter().for_each(prefetch);
        self.proposals.prefetch();
    }

    /// What those point to.
    pub(crate) fn prefetch_contents(&self) {
        prefetch(&self.core.record.desc.replicas[..]);
        self.core.raw.store().last_cached().into_iter().for_each(|last| prefetch_front(&last.data));
        if self.core.is_leader() {
            self.core.raw.raft.prs().iter().for_each(|(_, progress)| prefetch(progress));
            self.proposals.queued_commands().for_each(|command| prefetch_front(command));
        }
    }
}
