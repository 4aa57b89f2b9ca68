//! When a replica campaigns: after a random timeout without a leader, members of higher priority
//! first. Whom it votes for is up to raft-rs, unless a promise to the leader forbids it
//! (`lease.rs`).
//!
//! raft-rs draws its timeouts from a thread-local source, which no seed can reproduce. So it is
//! given a range with a single value, twice the election timeout, which it never reaches by itself.
//! This timer draws from [timeout, 2 × timeout), and when that has passed it moves
//! `election_elapsed` of raft-rs to its end. Until then `election_elapsed` stops at the election
//! timeout, because from there on raft-rs considers a silent leader dead and votes for others.

use super::Replica;
use super::storage::ReplicaStorage;
use crate::clock::Time;
use crate::effects::Event;
use crate::members::{ReplicaDesc, Wait};
use raft::{INVALID_ID, RawNode, StateRole};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

pub(super) struct ElectionTimer {
    election_ticks: usize,
    rng: SmallRng,
    timeout: u32,
    /// Ticks since the leader was heard, or since the last timeout.
    elapsed: u32,
    /// Timeouts since the leader was heard.
    timeouts: u32,
    /// Ticks since the leader was heard.
    ticks_waited: u32,
    /// The value of `ticks_waited` when a candidate with an up-to-date log last asked for this
    /// replica's vote.
    vote_requested_at: u32,
    /// Since the leader was heard, a candidate was rejected because this replica's log is more up
    /// to date.
    rejected_candidate: bool,
    /// Since the leader was heard, this replica has campaigned as a last resort.
    last_resort: bool,
    last_election_elapsed: usize,
    /// At the last timeout this replica did not campaign, and the leader has not been heard since.
    leader_missing: bool,
}

impl ElectionTimer {
    pub(super) fn new(election_ticks: usize, seed: u64) -> Self {
        let mut timer = ElectionTimer {
            election_ticks,
            rng: SmallRng::seed_from_u64(seed),
            timeout: 0,
            elapsed: 0,
            timeouts: 0,
            ticks_waited: 0,
            vote_requested_at: 0,
            rejected_candidate: false,
            last_resort: false,
            last_election_elapsed: 0,
            leader_missing: false,
        };
        timer.draw_timeout();
        timer
    }

    /// The timeout that raft-rs is configured with.
    pub(super) fn raft_timeout(election_ticks: usize) -> usize {
        2 * election_ticks
    }

    /// Ticks since the leader was heard or the last timeout, and the number of ticks at which the
    /// next timeout happens.
    pub(super) fn elapsed_and_timeout(&self) -> (usize, usize) {
        (self.elapsed as usize, self.timeout as usize)
    }

    /// A candidate asks for this replica's vote. `up_to_date`: its log is at least as up to date as
    /// this one.
    pub(super) fn on_vote_request(&mut self, up_to_date: bool) {
        if up_to_date {
            self.vote_requested_at = self.ticks_waited;
        } else {
            self.rejected_candidate = true;
        }
    }

    /// The replica campaigns as a last resort.
    pub(super) fn note_last_resort(&mut self) {
        self.last_resort = true;
    }

    pub(super) fn campaigned_as_last_resort(&self) -> bool {
        self.last_resort
    }

    /// Whether the leader has been silent for at least an election timeout and this replica did not
    /// campaign.
    pub(super) fn is_leader_missing(&self, raw: &RawNode<ReplicaStorage>) -> bool {
        self.leader_missing && raw.raft.election_elapsed >= self.last_election_elapsed
    }

    fn wait(&self) -> Wait {
        let since = if self.rejected_candidate { 0 } else { self.vote_requested_at };
        let in_vain = (self.ticks_waited - since) / self.election_ticks as u32;
        Wait { timeouts: self.timeouts, in_vain }
    }

    /// A leader was heard, or the wait for one begins again.
    fn reset_wait(&mut self) {
        (self.timeouts, self.ticks_waited, self.vote_requested_at) = (0, 0, 0);
        (self.rejected_candidate, self.last_resort, self.leader_missing) = (false, false, false);
    }

    fn draw_timeout(&mut self) {
        self.elapsed = 0;
        let more = self.rng.random_range(0..self.election_ticks);
        self.timeout = (self.election_ticks + more) as u32;
    }

    /// Ticks start again after hibernation. The leader has not been heard for `silence` ticks.
    pub(super) fn wake(&mut self, raw: &mut RawNode<ReplicaStorage>, silence: usize) {
        self.draw_timeout();
        self.reset_wait();
        let silence = silence.min(self.election_ticks);
        (self.elapsed, self.ticks_waited) = (silence as u32, silence as u32);
        raw.raft.election_elapsed = silence;
        self.last_election_elapsed = silence;
    }

    /// One tick of a replica that does not lead. Returns whether it campaigned. At a timeout it
    /// campaigns if `may_campaign` agrees after so long a wait. While its vote is withheld by a
    /// promise to the leader, the timeout is postponed.
    pub(super) fn tick(
        &mut self,
        raw: &mut RawNode<ReplicaStorage>,
        vote_withheld: bool,
        may_campaign: impl FnOnce(Wait) -> bool,
    ) -> bool {
        if raw.raft.election_elapsed < self.last_election_elapsed {
            self.draw_timeout(); // raft-rs has restarted its own timeout.
            if raw.raft.leader_id != INVALID_ID {
                self.reset_wait();
            }
        }
        raw.tick();
        self.elapsed += 1;
        self.ticks_waited = self.ticks_waited.saturating_add(1);
        raw.raft.election_elapsed = raw.raft.election_elapsed.min(self.election_ticks);
        let mut campaigns = false;
        if self.elapsed >= self.timeout && !vote_withheld {
            self.timeouts = self.timeouts.saturating_add(1);
            campaigns = may_campaign(self.wait());
            if campaigns {
                raw.raft.election_elapsed = Self::raft_timeout(self.election_ticks);
                raw.tick();
            }
            let follows = raw.raft.state == StateRole::Follower;
            self.leader_missing = follows && raw.raft.leader_id != INVALID_ID;
            self.draw_timeout();
        }
        self.last_election_elapsed = raw.raft.election_elapsed;
        campaigns
    }
}

impl Replica {
    /// One tick of a replica that does not lead. The timer also runs on one that must not campaign:
    /// it has to notice that its leader is silent, in order to vote for others.
    pub(super) fn tick_election(&mut self, time: Time) {
        let (able, withheld) = (self.may_campaign(), self.vote_withheld(time));
        let (desc, me, disks) = (&self.record.desc, self.me.replica, &self.disks);
        let singleton = self.raw.raft.prs().is_singleton();
        let mut last_resort = false;
        let may = |wait: Wait| {
            // A replica with a slow disk lets the others campaign first. One that leads only as a
            // last resort lets all others campaign first, and some of them may have a slow disk.
            let slow = |r: &ReplicaDesc| disks.is_slow(r.store);
            let waits =
                disks.own_is_slow() || (desc.never_leads(me) && desc.replicas.iter().any(slow));
            let wait = if waits && !singleton { wait.behind_slow() } else { wait };
            last_resort = desc.is_last_resort(me, wait);
            able && wait.timeouts > 0 && desc.may_campaign(me, wait)
        };
        let was_pre_candidate = self.raw.raft.state == StateRole::PreCandidate;
        if self.timer.tick(&mut self.raw, withheld, may) {
            if last_resort {
                self.timer.note_last_resort();
            }
            self.events.push(Event::ElectionBegun);
            if was_pre_candidate {
                self.events.push(Event::PreVoteLost);
            }
        }
    }

    /// Whether the replica is able to campaign. When raft-rs campaigns it reads all entries from
    /// applied + 1 up to the commit index at once, and it panics when the only voter campaigns
    /// while entries are not persisted.
    pub(super) fn may_campaign(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        let lag = log.committed - log.applied;
        let sole = self.raw.raft.prs().is_singleton();
        let votes = self.me.role.votes() || self.me.role.votes_in_old_config();
        let able = votes
            && self.may_read_inline(lag)
            && !self.snapshots.installing()
            && self.members.forced_recovery.is_none()
            && (!sole || self.log_writes.all_persisted());
        able && !self.transfers.store_stopping()
    }

    /// Whether it must not lead, because it has priority 0 and other voters do not.
    pub(super) fn never_leads(&self) -> bool {
        crate::planted!("priority_zero_campaigns", return false);
        self.record.desc.never_leads(self.me.replica)
    }
}
