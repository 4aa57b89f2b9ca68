//! A store as the cluster map holds it.

use super::{Labels, is_default};
use crate::starts::Starts;
use serde::{Deserialize, Serialize};

/// Ids of stores stay below this: a larger one in a message is wrong, and must not use up the
/// remaining ids.
pub const STORE_MAX: u64 = 1 << 40;

/// A registered store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreRecord {
    /// Where others reach it.
    pub address: String,
    /// What it registered with.
    pub nonce: String,
    /// Given up: a store that comes back with this id is refused.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lost: bool,
    /// Its folder may lack replicas that it once had, as an older copy does: they are not created again, since they
    /// would vote with an empty log.
    #[serde(default, skip_serializing_if = "is_default")]
    pub incomplete: bool,
    /// What is known of its starts; nothing below feature level 1.
    #[serde(default, skip_serializing_if = "is_default")]
    pub starts: Option<Starts>,
    /// Where it is, and what it is for.
    #[serde(default, skip_serializing_if = "is_default")]
    pub labels: Labels,
    /// The labels that it was last started with: a restart does not undo what an operator has set.
    #[serde(default, skip_serializing_if = "is_default")]
    pub start_labels: Labels,
    /// Its leaders and replicas are moved away.
    #[serde(default, skip_serializing_if = "is_default")]
    pub draining: bool,
    /// Its own value of [`Limit::StoreMoves`](super::Limit).
    #[serde(default, skip_serializing_if = "is_default")]
    pub limit: Option<u64>,
    /// A new store took its address, and it was not heard since.
    #[serde(default, skip_serializing_if = "is_default")]
    pub wiped: bool,
    /// It was silent for so long that its replicas are replaced, and was not heard since.
    #[serde(default, skip_serializing_if = "is_default")]
    pub silent: bool,
    /// It is `silent` and has no replica: clients are not told of it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub unlisted: bool,
}

/// A change of a [`StoreRecord`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StoreChange {
    /// An operator sets these labels; an empty value removes one.
    Labels(Labels),
    /// It was started with these labels; what differs from the start before takes effect.
    StartLabels(Labels),
    /// Sets [`StoreRecord::draining`].
    Draining(bool),
    /// Sets [`StoreRecord::limit`].
    Limit(Option<u64>),
    /// Sets [`StoreRecord::wiped`].
    Wiped(bool),
    /// Sets [`StoreRecord::silent`].
    Silent(bool),
    /// Sets [`StoreRecord::unlisted`].
    Unlisted(bool),
}

impl StoreRecord {
    pub(crate) fn change(&mut self, change: StoreChange) {
        match change {
            StoreChange::Labels(labels) => self.labels.extend(labels),
            StoreChange::StartLabels(new) => {
                let old = std::mem::replace(&mut self.start_labels, new.clone());
                self.labels.retain(|name, _| new.contains_key(name) || !old.contains_key(name));
                self.labels.extend(new.into_iter().filter(|(name, v)| old.get(name) != Some(v)));
            }
            StoreChange::Draining(draining) => self.draining = draining,
            StoreChange::Limit(limit) => self.limit = limit,
            StoreChange::Wiped(wiped) => self.wiped = wiped,
            StoreChange::Silent(silent) => self.silent = silent,
            StoreChange::Unlisted(unlisted) => self.unlisted = unlisted,
        }
        self.labels.retain(|_, value| !value.is_empty());
    }
}
