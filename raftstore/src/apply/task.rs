//! What shards ask the apply worker for, and the answers.

use super::{ApplyEntry, ApplyError, LeaderStop};
use crate::completion::Reply;
use crate::error::Error;
use crate::members::GroupDesc;
use crate::types::{GroupId, LogPosition, Nanos, ReplicaId};
use std::sync::Arc;

/// What an entry counts for in the apply queue, besides its data.
pub(crate) const QUEUE_BYTES_PER_ENTRY: usize = 64;

/// One committed entry with the callers that wait for its commands.
#[derive(Debug)]
pub struct Committed {
    /// The entry.
    pub entry: ApplyEntry,
    /// One for each command, or empty when no caller waits on this store.
    pub callers: Vec<Reply>,
}

/// The role of a replica that its state machine is notified of. A leader counts as one only when
/// everything of earlier terms was passed to apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotifiedRole {
    /// It has no leader.
    Idle {
        /// In this term.
        term: u64,
    },
    /// It follows a leader.
    Follows {
        /// The leader.
        leader: ReplicaId,
        /// In this term.
        term: u64,
    },
    /// It leads.
    Leads {
        /// In this term.
        term: u64,
    },
}

impl Default for NotifiedRole {
    fn default() -> Self {
        NotifiedRole::Idle { term: 0 }
    }
}

impl NotifiedRole {
    /// The term of this role.
    #[must_use]
    pub const fn term(self) -> u64 {
        match self {
            NotifiedRole::Idle { term }
            | NotifiedRole::Follows { term, .. }
            | NotifiedRole::Leads { term } => term,
        }
    }

    /// Whether the replica has no leader.
    #[must_use]
    pub const fn is_idle(self) -> bool {
        matches!(self, NotifiedRole::Idle { .. })
    }
}

/// A notification for the state machine, in its place between the entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// The role of the replica has changed.
    Becomes(NotifiedRole),
    /// The replica has no role any more.
    Ends(LeaderStop),
    /// A snapshot was installed that has these members.
    Members(Arc<GroupDesc>),
    /// The replica is damaged and stops; requests get this error.
    Fails(Error),
    /// The replica was removed and its tombstone is durable: destroy its state.
    Destroy,
}

/// One group's committed entries of a round.
#[derive(Debug)]
pub struct ApplyTask {
    /// The shard that gets [`Applied`].
    pub shard: usize,
    /// The group.
    pub group: GroupId,
    /// The replica. A later replica of the same group may take its place on this store.
    pub replica: ReplicaId,
    /// Contiguous.
    pub entries: Vec<Committed>,
    /// See [`crate::GroupApply::commit`].
    pub commit: LogPosition,
    /// Bytes that these entries count for in the apply queue.
    pub bytes: usize,
    /// When the first of those entries was proposed for which callers wait here.
    pub proposed: Option<Nanos>,
    /// Delivered after the entries.
    pub notice: Option<Notice>,
}

impl ApplyTask {
    /// A task without entries.
    pub(crate) fn notice(
        shard: usize,
        group: GroupId,
        replica: ReplicaId,
        notice: Notice,
    ) -> ApplyTask {
        let (entries, commit) = (Vec::new(), LogPosition::default());
        let (bytes, proposed, notice) = (0, None, Some(notice));
        ApplyTask { shard, group, replica, entries, commit, bytes, proposed, notice }
    }
}

/// Entries up to `index` are applied and their callers answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The group.
    pub group: GroupId,
    /// The replica that applied.
    pub replica: ReplicaId,
    /// Last applied index; unchanged when the task carried no entry.
    pub index: u64,
    /// Bytes released from the apply queue.
    pub bytes: usize,
    /// The replica's state is gone, durably.
    pub destroyed: bool,
    /// The state machine cannot apply the next entry: the replica stops.
    pub failure: Option<ApplyError>,
}

/// How far one group's state machine is durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DurableApplied {
    /// The group.
    pub group: GroupId,
    /// The replica whose state it is.
    pub replica: ReplicaId,
    /// Everything up to here is durable.
    pub index: u64,
    /// See [`crate::StateMachine::log_needed`].
    pub log_needed: u64,
}
