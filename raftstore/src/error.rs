//! Errors, one variant for each reaction of the caller; and fatal errors, which end the process.

use crate::disk::Shortage;
use crate::members::{ChangeRefusal, ReplicaDesc, ReplicaRole};
use crate::types::{GroupId, ReplicaId, StoreId};
pub use flotilla_base::Fatal;

/// The values of `what` in [`Error::Busy`] that stand for a limit of load.
#[doc(hidden)]
pub mod limit {
    pub const LOG: &str = "the store's log is full";
    pub const PROPOSALS: &str = "too many bytes of commands are under way";
    pub const GROUP_PROPOSALS: &str = "too many bytes of commands of this group are under way";
    pub const GROUP_UNCOMMITTED: &str = "too many uncommitted bytes in this group";
    pub const APPLY: &str = "the apply queue is full";
    pub const GROUP_APPLY: &str = "the group's part of the apply queue is full";
    pub const GROUP_READS: &str = "too many reads wait in this group";
}

/// Why a request was not answered with a result.
///
/// Every variant but [`Error::Unknown`] and [`Error::Failed`] means: *not applied*, now or later.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// Ask the leader, if one is known.
    #[error("group {group}: not the leader{}", hint_text(.leader))]
    NotLeader {
        /// The group asked for.
        group: GroupId,
        /// Its leader, as far as this store knows.
        leader: Option<ReplicaDesc>,
    },
    /// A queue or limit is full; back off and try again.
    #[error("group {group}: busy: {what}")]
    Busy {
        /// The group asked for.
        group: GroupId,
        /// Which limit.
        what: &'static str,
    },
    /// The disks of the group's members are nearly full. Commands that only free space are still
    /// accepted; others again when there is space.
    #[error(
        "group {group}: the disk of store {store} is nearly full: {shortage}; delete records, or \
         free or add space there; reads and deletes go on, and writes as soon as there is enough \
         free space"
    )]
    DiskFull {
        /// The group asked for.
        group: GroupId,
        /// A store that the group needs for a quorum with enough disk space.
        store: StoreId,
        /// Its free space and its limit.
        shortage: Shortage,
    },
    /// The write may or may not be applied: leadership was lost before its outcome was seen.
    #[error("group {group}: outcome unknown: leadership was lost before the entry committed")]
    Unknown {
        /// The group asked for.
        group: GroupId,
    },
    /// No such group here; refresh routes.
    #[error("group {group}: not on this store")]
    NoGroup {
        /// The group asked for.
        group: GroupId,
    },
    /// The replica is quarantined after damage; ask another.
    #[error("group {group}: this replica is quarantined: {reason}")]
    Quarantined {
        /// The group asked for.
        group: GroupId,
        /// What is damaged.
        reason: String,
    },
    /// The state machine failed before, and this replica stopped at that entry; ask another.
    #[error(
        "group {group}: this replica stopped at entry {index}: its state machine failed: {reason}"
    )]
    Stopped {
        /// The group asked for.
        group: GroupId,
        /// The entry that was not applied.
        index: u64,
        /// The reason that the state machine gave.
        reason: String,
    },
    /// The state machine failed here when the command was on its way through the log: another
    /// replica may apply it, or may not.
    #[error("group {group}: outcome unknown: the state machine failed at entry {index}: {reason}")]
    Failed {
        /// The group asked for.
        group: GroupId,
        /// The entry that was not applied: the command's own, or one before it.
        index: u64,
        /// The reason that the state machine gave.
        reason: String,
    },
    /// The request itself is wrong; do not repeat it.
    #[error("group {group}: invalid: {reason}")]
    Invalid {
        /// The group asked for.
        group: GroupId,
        /// Which field, which value, what to do.
        reason: String,
    },
    /// The membership change is not allowed; nothing was changed.
    #[error("group {group}: membership change refused: {refusal}")]
    Refused {
        /// The group asked for.
        group: GroupId,
        /// Which rule, which value, what to do.
        refusal: ChangeRefusal,
    },
    /// The leader transfer is not possible, or was not completed in time.
    #[error("group {group}: leadership not transferred: {refusal}")]
    NotTransferred {
        /// The group asked for.
        group: GroupId,
        /// Why, and what to do.
        refusal: TransferRefusal,
    },
    /// A bounded-staleness read, but the state here may be older than the bound. Ask another
    /// replica, or allow a larger bound.
    #[error(
        "group {group}: the state here may be older than {bound_ms} ms, and no leader tells: ask \
         another replica, or allow more"
    )]
    TooOld {
        /// The group asked for.
        group: GroupId,
        /// As asked.
        bound_ms: u64,
    },
    /// The store is stopping.
    #[error("the store is stopping")]
    Closed,
}

/// Why leadership was not transferred. From [`TransferRefusal::Silent`] on, the transfer was tried
/// for one election timeout.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransferRefusal {
    /// No such member.
    #[error("replica {replica} is not a member: choose one of the group's")]
    NotMember {
        /// As asked.
        replica: ReplicaId,
    },
    /// It is the leader already.
    #[error("replica {replica} leads already")]
    Leads {
        /// As asked.
        replica: ReplicaId,
    },
    /// Only voters lead.
    #[error("replica {replica} has the role {role}: only a voter leads, so promote it first")]
    NotVoter {
        /// As asked.
        replica: ReplicaId,
        /// What it is.
        role: ReplicaRole,
    },
    /// It has priority 0.
    #[error("replica {replica} has priority 0 and is not to lead: give it another priority first")]
    NeverLeads {
        /// As asked.
        replica: ReplicaId,
    },
    /// It is being replaced by a new replica on its store.
    #[error("replica {replica} is being rebuilt: choose another")]
    GivesWay {
        /// As asked.
        replica: ReplicaId,
    },
    /// Its store has a slow disk.
    #[error(
        "replica {replica} is on store {store}, whose disk is slow or which is stopping: choose \
         another, or try again later"
    )]
    SlowDisk {
        /// As asked.
        replica: ReplicaId,
        /// Its store.
        store: StoreId,
    },
    /// Its store is short of disk space, so it would transfer leadership away again.
    #[error(
        "the disk of store {store}, where replica {replica} is, is nearly full: {shortage}; choose \
         another one, or free some space there first"
    )]
    DiskFull {
        /// As asked.
        replica: ReplicaId,
        /// Its store.
        store: StoreId,
        /// The free space there, and its limit.
        shortage: Shortage,
    },
    /// Another transfer is in progress.
    #[error("leadership is being handed to replica {to}: wait until that is over")]
    UnderWay {
        /// Whom the other transfer goes to.
        to: ReplicaId,
    },
    /// It does not answer.
    #[error("replica {replica} is silent: bring its store back first; the leader goes on")]
    Silent {
        /// As asked.
        replica: ReplicaId,
    },
    /// It did not catch up in time.
    #[error(
        "replica {replica} lags, with index {matched} of {commit}: try again once it has caught \
         up; the leader goes on"
    )]
    Lags {
        /// As asked.
        replica: ReplicaId,
        /// The last index that it has acknowledged.
        matched: u64,
        /// What is committed.
        commit: u64,
    },
    /// It was asked to campaign (`MsgTimeoutNow`) and did not win in time.
    #[error("replica {replica} did not take over in time: try again; the leader goes on")]
    NotTaken {
        /// As asked.
        replica: ReplicaId,
    },
    /// Somebody else was elected meanwhile.
    #[error("replica {leader} was elected instead of replica {replica}: ask that one")]
    Elsewhere {
        /// As asked.
        replica: ReplicaId,
        /// Who leads.
        leader: ReplicaId,
    },
}

fn hint_text(leader: &Option<ReplicaDesc>) -> String {
    match leader {
        Some(l) => format!("; it is replica {} on store {}", l.replica, l.store),
        None => String::new(),
    }
}

impl Error {
    /// Whether the request may take effect all the same, now or later.
    #[must_use]
    pub const fn is_unknown(&self) -> bool {
        matches!(self, Error::Unknown { .. } | Error::Failed { .. })
    }
}

/// Why committed entries were not read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadLogError {
    /// This store has no replica of the group.
    #[error("group {group}: not on this store")]
    NoGroup {
        /// The group asked for.
        group: GroupId,
    },
    /// The entry is not applied here yet: wait until the state machine gets it.
    #[error("group {group}: entry {from} is not there yet: applied here up to {applied}")]
    NotYet {
        /// The group asked for.
        group: GroupId,
        /// The first index asked for.
        from: u64,
        /// The last index that can be read.
        applied: u64,
    },
    /// The entry was truncated: [`crate::StateMachine::log_needed`] did not keep it, or the replica
    /// was created from a snapshot. Continue at `first`, or ask another replica.
    #[error("group {group}: entry {from} is cut: the log begins at {first}")]
    Cut {
        /// The group asked for.
        group: GroupId,
        /// The first index asked for.
        from: u64,
        /// The first index that is in the log.
        first: u64,
    },
    /// The log is damaged, or the disk fails.
    #[error(transparent)]
    Log(#[from] LogError),
}

/// Why a log could not be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LogError {
    /// The entries were truncated after they were applied.
    #[error("group {group}: entries up to {truncated} are truncated")]
    Compacted {
        /// The group read.
        group: GroupId,
        /// Last removed index.
        truncated: u64,
    },
    /// A gap in the indexes, a checksum mismatch or a record that does not parse. Damage is always
    /// reported, never skipped.
    #[error("group {group}: damaged log: {reason}")]
    Damaged {
        /// The group read.
        group: GroupId,
        /// What is wrong, and where.
        reason: String,
    },
    /// The device failed, or the whole store's files are damaged.
    #[error("log store: {0}")]
    Io(String),
}

/// Why a store did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A setting is out of range; the text names it.
    #[error("setting {0}")]
    Config(String),
    /// The log cannot be read.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The recovered state cannot be started from.
    #[error(transparent)]
    Fatal(#[from] Fatal),
    /// A thread cannot be started.
    #[error("cannot start a thread: {0}")]
    Thread(#[from] std::io::Error),
}
