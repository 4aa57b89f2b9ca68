//! Calls the state machine's callbacks in their order, and remembers the roles and failures of groups.
//!
//! Any worker may use it. A group is in one turn at a time, so the lock only protects the maps, and is
//! not held during a callback.

use super::task::{Notice, NotifiedRole};
use super::{ApplyError, LeaderStop, StateMachine};
use crate::error::Error;
use crate::types::GroupId;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use std::sync::Arc;

/// A state machine, with what it has been told.
pub struct Callbacks {
    pub(super) machine: Arc<dyn StateMachine>,
    /// The role that the state machine was last notified of, by group.
    roles: Mutex<FxHashMap<GroupId, NotifiedRole>>,
    /// Groups whose state machine has failed: nothing is applied to them until they are destroyed.
    pub(super) failed: Mutex<FxHashMap<GroupId, ApplyError>>,
}

impl Callbacks {
    /// For a state machine that has been told nothing yet.
    #[must_use]
    pub fn new(machine: Arc<dyn StateMachine>) -> Self {
        Callbacks { machine, roles: Mutex::default(), failed: Mutex::default() }
    }

    /// Delivers the notifications that follow a group's entries; returns whether its state is to be
    /// destroyed. A group that has just failed gets those before the failure, and the end of its
    /// role.
    pub(super) fn notify(
        &self,
        group: GroupId,
        notices: Vec<(u64, Notice)>,
        failure: Option<&ApplyError>,
    ) -> bool {
        if let Some(error) = failure {
            let (index, reason) = (error.index, &error.reason);
            tracing::error!(group = group.0, index, reason, "state machine failed, replica stops");
            self.failed.lock().insert(group, error.clone());
        }
        let failed_at = self.failed.lock().get(&group).map(|error| error.index);
        let mut destroyed = false;
        for (_, notice) in notices {
            match notice {
                Notice::Members(members)
                    if failed_at.is_none_or(|at| members.membership.position.index < at) =>
                {
                    self.machine.on_membership(group, &members);
                }
                Notice::Becomes(next) if failed_at.is_none() => {
                    self.change_role(group, next, LeaderStop::SteppedDown { term: next.term() });
                }
                Notice::Ends(reason) if failed_at.is_none() => {
                    self.change_role(group, NotifiedRole::default(), reason);
                }
                Notice::Fails(error) if failed_at.is_none() => self.notify_failure(group, &error),
                Notice::Destroy => {
                    // A failure in this very batch has not ended its role.
                    self.change_role(group, NotifiedRole::default(), LeaderStop::Failed);
                    self.roles.lock().remove(&group);
                    self.failed.lock().remove(&group);
                    destroyed = true;
                }
                _ => {}
            }
        }
        if let Some(ApplyError { index, reason }) = failure.filter(|_| !destroyed).cloned() {
            self.notify_failure(group, &Error::Stopped { group, index, reason });
        }
        destroyed
    }

    fn notify_failure(&self, group: GroupId, error: &Error) {
        self.change_role(group, NotifiedRole::default(), LeaderStop::Failed);
        self.machine.on_error(group, error);
    }

    /// Notifies the state machine of the end of the last role and the beginning of the next.
    fn change_role(&self, group: GroupId, next: NotifiedRole, reason: LeaderStop) {
        let (machine, last) = (&self.machine, self.roles.lock().insert(group, next));
        match last.unwrap_or_default() {
            NotifiedRole::Idle { .. } => {}
            NotifiedRole::Leads { .. } => machine.on_leader_stop(group, reason),
            NotifiedRole::Follows { leader, term } => {
                machine.on_following_stop(group, leader, term)
            }
        }
        match next {
            NotifiedRole::Idle { .. } => {}
            NotifiedRole::Leads { term } => machine.on_leader_start(group, term),
            NotifiedRole::Follows { leader, term } => {
                machine.on_following_start(group, leader, term)
            }
        }
    }
}
