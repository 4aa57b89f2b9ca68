//! Which groups lag behind the others. The mailboxes write this; shards and admission read it.

use crate::types::GroupId;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};

type Listener = Box<dyn Fn() + Send + Sync>;

/// The groups of a store whose apply is held up.
///
/// A group is *held* from the turn that parks it or asks for a long turn, until its mailbox is empty.
#[derive(Default)]
pub struct HeldGroups {
    groups: Mutex<BTreeSet<GroupId>>,
    /// The size of `groups`, so that a store without held groups takes no lock.
    count: AtomicUsize,
    listener: Mutex<Option<Listener>>,
}

impl HeldGroups {
    /// The groups that are held now, ascending.
    #[must_use]
    pub fn list(&self) -> Vec<GroupId> {
        match self.count() {
            0 => Vec::new(),
            _ => self.groups.lock().iter().copied().collect(),
        }
    }

    /// Has `listener` called whenever a group becomes held, instead of an earlier one. It must not block.
    pub fn listen(&self, listener: impl Fn() + Send + Sync + 'static) {
        *self.listener.lock() = Some(Box::new(listener));
    }

    pub(crate) fn contains(&self, group: GroupId) -> bool {
        self.count() > 0 && self.groups.lock().contains(&group)
    }

    pub(crate) fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    pub(crate) fn insert(&self, group: GroupId) {
        self.edit(|groups| groups.insert(group));
        self.listener.lock().iter().for_each(|listener| listener());
    }

    pub(crate) fn remove(&self, group: GroupId) {
        self.edit(|groups| groups.remove(&group));
    }

    fn edit(&self, edit: impl FnOnce(&mut BTreeSet<GroupId>) -> bool) {
        let mut groups = self.groups.lock();
        edit(&mut groups);
        self.count.store(groups.len(), Ordering::Relaxed);
    }
}
