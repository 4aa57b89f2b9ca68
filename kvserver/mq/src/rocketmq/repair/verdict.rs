//! The possible decisions about one record, and their reasons.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The master gets the value.
    Write,
    /// Both versions are kept until an administrator decides.
    Doubt,
    /// The master's version replaces the stored one.
    Adopt,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    Pending,
    LostChange,
    Missing,
    Older,
    LostMessages,
    Jumped,
    OtherStore,
    Ordered,
    UnknownAge,
    Restored,
    MayBeChanged,
    InUse,
    OwnerInDoubt,
    EndangersTopics,
    Changed,
    NoOwner,
    OnlyBrokers,
}

pub(super) type Verdict = (Action, Reason);

impl Reason {
    pub fn text(self) -> &'static str {
        match self {
            Reason::Pending => "a confirmed change or a definition has not reached the master",
            Reason::LostChange => "the master has lost a confirmed change",
            Reason::Missing => "the master has lost the record",
            Reason::Older => "the master has an older version",
            Reason::LostMessages => "the offset counts messages that the master has lost",
            Reason::Jumped => "a consumer has found no offset, and may have started at the end",
            Reason::OtherStore => "the master has another message store",
            Reason::Ordered => "an administrator has run `kv mq follow restore`",
            Reason::UnknownAge => "the copy is of unknown age",
            Reason::Restored => "the copy is of unknown age, because it was restored or imported",
            Reason::MayBeChanged => "it may have been changed while no gate read the master",
            Reason::InUse => "it was deleted, but is in use: only a new delete removes it",
            Reason::OwnerInDoubt => "its topic or consumer group is in doubt",
            Reason::EndangersTopics => {
                "RocketMQ 4 would also delete the messages of a missing topic that is in doubt"
            }
            Reason::Changed => "the master has a later version",
            Reason::NoOwner => "its topic or consumer group does not exist",
            Reason::OnlyBrokers => "only a broker can create it",
        }
    }
}
