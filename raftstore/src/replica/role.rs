//! The replica's role as others know it. When role, term or leader change, the store publishes
//! them and the state machine is notified.

use super::core::Core;
use crate::effects::{Event, Round};
use crate::message::{ApplyTask, Notice, NotifiedRole};
use crate::status::GroupView;
use crate::types::ReplicaId;
use raft::StateRole;

/// Role, term and leader at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RoleView {
    term: u64,
    leader: u64,
    role: StateRole,
}

/// What the others know.
pub(crate) struct KnownRole {
    /// As last published by the store.
    published: RoleView,
    /// The role of which the state machine was last notified.
    notified: NotifiedRole,
}

impl KnownRole {
    /// For a replica that starts in `term`.
    pub(super) fn new(term: u64) -> Self {
        let published = RoleView { term, leader: raft::INVALID_ID, role: StateRole::Follower };
        KnownRole { published, notified: NotifiedRole::default() }
    }

    /// Publishes role, term and leader if they have changed, and notifies the state machine.
    /// Returns the role before the change.
    #[inline]
    pub(super) fn publish(&mut self, core: &mut Core, round: &mut Round) -> Option<StateRole> {
        let raft = &core.raw.raft;
        let view = RoleView { term: raft.term, leader: raft.leader_id, role: raft.state };
        if view == self.published {
            return None;
        }
        core.events.extend(self.elections(view));
        let before = std::mem::replace(&mut self.published, view);
        round.views.push(self.view(core));
        let (next, last) = (self.to_notify(), self.notified);
        if next != last && !(next.is_idle() && last.is_idle()) {
            self.notified = next;
            // Behind the entries that were scheduled before.
            let notice = Notice::Becomes(next);
            round.apply.push(ApplyTask::notice(round.shard, core.group(), core.me.replica, notice));
        }
        Some(before.role)
    }

    pub(super) fn view(&self, core: &Core) -> GroupView {
        let RoleView { term, leader, role } = self.published;
        let leader = core.record.desc.replica(ReplicaId(leader));
        GroupView { record: core.record.clone(), leader, term, leading: role == StateRole::Leader }
    }

    /// Whether the state machine was last notified that this replica leads or follows.
    pub(crate) fn is_notified(&self) -> bool {
        !self.notified.is_idle()
    }

    /// This leader of `term` has committed an entry of its term, and with it all of earlier terms.
    /// Returns the notice for the state machine, unless it has got that already.
    pub(super) fn announce_leader(&mut self, term: u64) -> Option<Notice> {
        let leads = NotifiedRole::Leads { term };
        if self.notified == leads {
            return None;
        }
        self.notified = leads;
        Some(Notice::Becomes(leads))
    }

    /// The role of which the state machine should know. A new leader is not announced here, but by
    /// [`Self::announce_leader`].
    fn to_notify(&self) -> NotifiedRole {
        let RoleView { term, leader, role } = self.published;
        match role {
            StateRole::Leader if self.notified == (NotifiedRole::Leads { term }) => self.notified,
            StateRole::Follower if leader != raft::INVALID_ID => {
                NotifiedRole::Follows { leader: ReplicaId(leader), term }
            }
            _ => NotifiedRole::Idle { term },
        }
    }

    /// What `next` means for metrics.
    fn elections(&self, next: RoleView) -> impl Iterator<Item = Event> {
        let seen = self.published;
        let another = (next.leader, next.term) != (seen.leader, seen.term);
        let all = [
            (Event::LeaderFound, next.leader != raft::INVALID_ID && another),
            (Event::ElectionWon, next.role == StateRole::Leader && another),
            (
                Event::PreVoteLost,
                seen.role == StateRole::PreCandidate && next.role == StateRole::Follower,
            ),
        ];
        all.into_iter().filter(|(_, so)| *so).map(|(event, _)| event)
    }
}
