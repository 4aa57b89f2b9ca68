//! What a delete of a range does with protected records.

use crate::pb::guard::Choice;
use crate::{Op, pb};

/// What a delete of a range does with the records of services, with held locks, and with sequences.
/// It can keep or include each kind. By default it is [refused](crate::KvError::Protected) if its
/// range has one of them. To keep a kind needs feature level 7.
///
/// ```
/// let keep = flotilla_client::Keep::default().locks(true).include_sequences(true);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct Keep {
    services: Choice,
    locks: Choice,
    sequences: Choice,
}

impl Keep {
    /// Includes all three kinds.
    pub fn nothing() -> Self {
        Keep::default().include_services(true).include_locks(true).include_sequences(true)
    }

    /// Whether to keep the records of the queues, of Oxia and of the users.
    pub fn services(self, keep: bool) -> Self {
        Keep { services: choose(self.services, Choice::Keep, keep), ..self }
    }

    /// Whether to keep locks and elections, with their waiters.
    pub fn locks(self, keep: bool) -> Self {
        Keep { locks: choose(self.locks, Choice::Keep, keep), ..self }
    }

    /// Whether to keep sequences.
    pub fn sequences(self, keep: bool) -> Self {
        Keep { sequences: choose(self.sequences, Choice::Keep, keep), ..self }
    }

    /// Whether to delete the records of the queues, of Oxia and of the users.
    pub fn include_services(self, include: bool) -> Self {
        Keep { services: choose(self.services, Choice::Include, include), ..self }
    }

    /// Whether to delete locks and elections. Their holders lose them.
    pub fn include_locks(self, include: bool) -> Self {
        Keep { locks: choose(self.locks, Choice::Include, include), ..self }
    }

    /// Whether to delete sequences. They can then give their numbers again.
    pub fn include_sequences(self, include: bool) -> Self {
        Keep { sequences: choose(self.sequences, Choice::Include, include), ..self }
    }

    /// Asks `is_set` for each flag by its name in JSON.
    #[doc(hidden)]
    pub fn from_flags(
        mut is_set: impl FnMut(&'static str) -> Result<bool, String>,
    ) -> Result<Keep, String> {
        let mut choice = |keep, include| match (is_set(keep)?, is_set(include)?) {
            (true, true) => Err(format!("`{keep}` and `{include}` exclude each other")),
            (true, false) => Ok(Choice::Keep),
            (false, true) => Ok(Choice::Include),
            (false, false) => Ok(Choice::Refuse),
        };
        Ok(Keep {
            services: choice("keep_services", "include_services")?,
            locks: choice("keep_locks", "include_locks")?,
            sequences: choice("keep_sequences", "include_sequences")?,
        })
    }

    /// Its form on the wire.
    #[doc(hidden)]
    #[must_use]
    pub fn guard(self, all: bool) -> pb::Guard {
        let [services, locks, sequences] =
            [self.services, self.locks, self.sequences].map(i32::from);
        pb::Guard { all, services, locks, sequences, walk: false }
    }
}

impl Op {
    /// Removes all records. An empty prefix, or two empty bounds, are invalid in a delete.
    pub fn delete_all() -> Self {
        Op::delete("").up_to("").guard(Keep::default().guard(true))
    }

    /// A delete of a range keeps or includes protected records as `keep` says.
    pub fn keeping(self, keep: Keep) -> Self {
        let guard = keep.guard(self.means_all());
        self.guard(guard)
    }
}

fn choose(present: Choice, choice: Choice, on: bool) -> Choice {
    match on {
        true => choice,
        false if present == choice => Choice::Refuse,
        false => present,
    }
}
