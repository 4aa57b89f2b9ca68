//! New read requests. Most can be answered at once by looking at the replica, without processing it
//! in this round. And the one timer that is shorter than a tick: that of `replica/read_quorum.rs`.

use super::Shard;
use super::slot::{LiveReplica, Slot};
use crate::clock::{Moment, Time};
use crate::completion::{Answer, Reply};
use crate::effects::Round;
use crate::message::ReadMode;
use crate::replica::READ_QUORUM_WAIT;
use crate::types::{GroupId, Nanos};

impl Shard {
    /// Handles a read for a live replica.
    pub(super) fn read(&mut self, group: GroupId, mode: ReadMode, reply: Reply, round: &mut Round) {
        let time = self.time;
        if let Some(Slot::Live(live)) = self.slots.get_mut(&group)
            && live.serves_now(mode, time, round)
        {
            return self.ready_reads.push(reply);
        }
        // The replica waits for its turn to propose; the entry will confirm the read, too.
        if mode == ReadMode::Linearizable
            && let Some(replica) = self.queued_replica(group)
        {
            return replica.reads.queue(&replica.core, mode, reply);
        }
        self.touch(group, |r| r.reads.queue(&r.core, mode, reply));
    }

    /// Answers them together, which wakes each connection only once.
    pub(super) fn answer_ready_reads(&mut self) {
        if !self.ready_reads.is_empty() {
            let replies = self.ready_reads.drain(..);
            Reply::send_all(replies.map(|reply| (reply, Ok(Answer::ReadReady))));
        }
    }

    /// The next group with a read that has waited too long for its chosen followers. Its questions to the
    /// others leave when it is processed.
    pub(super) fn next_overdue_read(&mut self) -> Option<GroupId> {
        while let Some(&(asked, group)) = self.partly_asked.front() {
            if let Some(Slot::Live(live)) = self.slots.get_mut(&group)
                && live.replica.reads.partly_asked().any(|began| began == asked)
            {
                if self.time.now.0 < asked.0 + READ_QUORUM_WAIT.0 {
                    return None;
                }
                let replica = live.replica();
                replica.reads.ask_others(&mut replica.core);
                return Some(group);
            }
            self.partly_asked.pop_front();
        }
        None
    }

    /// When this shard needs a round, even if no message has come by then.
    #[must_use]
    pub fn alarm(&self) -> Option<Nanos> {
        self.partly_asked.front().map(|(asked, _)| Nanos(asked.0 + READ_QUORUM_WAIT.0))
    }

    /// The term in which the replica of `group` here would serve lease reads at `moment`. `moment`
    /// must not be earlier than the last round.
    #[must_use]
    pub fn leased_term(&self, group: GroupId, moment: Moment) -> Option<u64> {
        let Some(Slot::Live(live)) = self.slots.get(&group) else { return None };
        live.replica.lease(self.elapsed.at(moment)).map(|(term, _)| term)
    }
}

impl LiveReplica {
    fn serves_now(&mut self, mode: ReadMode, time: Time, round: &mut Round) -> bool {
        let by_lease = matches!(mode, ReadMode::Lease | ReadMode::Stale { .. });
        if by_lease && self.replica.is_leader() && self.replica().serves_by_lease(time) {
            round.reads.leased += 1;
            return true;
        }
        match mode {
            ReadMode::Stale { bound } if self.replica.is_fresh(bound, time) => {
                round.reads.stale += 1;
                true
            }
            _ => false,
        }
    }
}
