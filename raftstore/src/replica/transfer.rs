//! Leader transfer: by an operator's order, to a member of higher priority, away from a store with
//! a slow or full disk, or because this store stops.
//!
//! 1. An order that cannot be carried out is refused at once, with the reason.
//! 2. While the target is silent, or lags behind the commit index of one tick ago, the leader
//!    continues as usual.
//! 3. Then the leader accepts no more commands (callers get `Busy` and repeat them), and raft-rs
//!    tells the target to campaign as soon as it has the whole log (Raft thesis, 3.10).
//! 4. The caller is answered when the target leads. If it does not within one election timeout, or
//!    half of one after step 3, the leader accepts commands again, and the caller learns why the
//!    transfer failed.
//!
//! Automatic transfers: a leader looks once a tick for a live voter of higher priority
//! ([`crate::Priority`]) that has caught up. It transfers leadership when that member has been
//! ready for two election timeouts, and never during a configuration change. If such transfers do
//! not last they become rarer, so that two members do not pass leadership back and forth.
//!
//! A leader whose store has a slow disk ([`crate::disk::slow`]) or is short of disk space
//! ([`crate::disk`]) *evicts* itself, whatever the priorities are. `successor.rs` chooses the
//! target of every automatic transfer.

use super::Replica;
use super::successor::{self, Disk, Motive, Score};
use crate::completion::{Answer, Outcome, Reply};
use crate::effects::Event;
use crate::error::{Error, TransferRefusal};
use crate::members::ReplicaDesc;
use crate::types::ReplicaId;
use raft::ProgressState;

/// How many callers may wait for one transfer.
const CALLERS_MAX: usize = 64;
/// How many election timeouts a preferred member must have been ready to lead before it gets
/// leadership.
const PATIENCE_TIMEOUTS: u64 = 2;
/// Election timeouts between two automatic transfers. They double each time.
const BACKOFF_TIMEOUTS: u64 = 4;
const BACKOFF_TIMEOUTS_MAX: u64 = 256;

/// A transfer in progress.
struct PendingTransfer {
    to: ReplicaId,
    term: u64,
    callers: Vec<Reply>,
    /// The tick at which it is given up.
    until: u64,
}

/// The transfer in progress, and when the next automatic one may start.
#[derive(Default)]
pub(super) struct LeaderTransfers {
    pending: Option<Box<PendingTransfer>>,
    /// The preferred member that could lead now, and the tick since which it could.
    preferred_since: Option<(ReplicaId, u64)>,
    /// Before this tick the leader starts no automatic transfer.
    backoff_until: u64,
    /// The next backoff, in ticks.
    backoff: u64,
    /// Failed transfers: the next one may choose another target.
    failures: u64,
    /// The store is about to stop, so this replica must not lead.
    store_stopping: bool,
}

impl LeaderTransfers {
    pub(super) fn store_stopping(&self) -> bool {
        self.store_stopping
    }

    /// Leadership is being transferred, or is about to be.
    pub(super) fn busy(&self) -> bool {
        self.store_stopping || self.pending.is_some()
    }

    pub(super) fn close(&mut self, error: Error) {
        self.answer(&Err(error));
        self.pending = None;
    }

    /// Starts the backoff until the next automatic transfer. It grows if transfers follow each
    /// other closely. All values are in ticks.
    fn start_backoff(&mut self, now: u64, election: u64) {
        let long_ago = self.backoff_until + 8 * self.backoff;
        if now >= long_ago {
            self.backoff = BACKOFF_TIMEOUTS * election;
        }
        self.backoff_until = now + self.backoff;
        self.backoff = (2 * self.backoff).min(BACKOFF_TIMEOUTS_MAX * election);
    }

    fn answer(&mut self, outcome: &Outcome) {
        let callers = self.pending.iter_mut().flat_map(|transfer| transfer.callers.drain(..));
        callers.for_each(|reply| reply.send(outcome.clone()));
    }
}

impl Replica {
    /// Handles an operator's order to transfer leadership to `to`.
    pub(crate) fn transfer_leader(&mut self, to: ReplicaId, reply: Reply) {
        if let Err(error) = self.check_transfer(to) {
            return reply.send(Err(error));
        }
        self.start_transfer(to, vec![reply]);
        crate::planted!("transfer_accepted_at_once", self.transfers.answer(&Ok(Answer::Accepted)));
    }

    fn check_transfer(&self, to: ReplicaId) -> Result<(), Error> {
        let group = self.group();
        if !self.is_leader() {
            return Err(self.not_leader());
        }
        let refusal = match (self.record.desc.replica(to), &self.transfers.pending) {
            (None, _) => TransferRefusal::NotMember { replica: to },
            (Some(_), _) if to == self.me.replica => TransferRefusal::Leads { replica: to },
            (Some(member), _) if !member.role.votes() => {
                TransferRefusal::NotVoter { replica: to, role: member.role }
            }
            _ if self.record.desc.is_being_replaced(to) => {
                TransferRefusal::GivesWay { replica: to }
            }
            _ if self.rank(to).is_none() => TransferRefusal::NeverLeads { replica: to },
            (Some(member), _) if self.disks.is_slow(member.store) && !self.disks.own_is_slow() => {
                TransferRefusal::SlowDisk { replica: to, store: member.store }
            }
            (_, Some(transfer)) if transfer.to != to => {
                TransferRefusal::UnderWay { to: transfer.to }
            }
            (_, Some(transfer)) if transfer.callers.len() >= CALLERS_MAX => {
                return Err(Error::Busy { group, what: "too many wait for this leader transfer" });
            }
            (Some(ReplicaDesc { store, .. }), _) => match self.shortage_at(store) {
                Some(shortage) if self.shortage_at(self.me.store).is_none() => {
                    TransferRefusal::DiskFull { replica: to, store, shortage }
                }
                _ => return Ok(()),
            },
        };
        Err(Error::NotTransferred { group, refusal })
    }

    /// Starts to transfer leadership to `to`, or adds the callers to the transfer in progress.
    pub(super) fn start_transfer(&mut self, to: ReplicaId, callers: Vec<Reply>) {
        let until = self.members.ticks + self.config.election_ticks as u64;
        let term = self.raw.raft.term;
        let fresh = Box::new(PendingTransfer { to, term, callers: Vec::new(), until });
        if self.transfers.pending.is_none() {
            self.events.push(Event::TransferBegun);
        }
        self.transfers.pending.get_or_insert(fresh).callers.extend(callers);
        self.try_transfer();
    }

    /// Makes raft-rs transfer leadership as soon as the target is ready for it.
    fn try_transfer(&mut self) {
        let Some(to) = self.transfer_to() else { return };
        if self.raw.raft.lead_transferee.is_some() || !self.can_take_over(to) {
            return;
        }
        self.lease.on_leader_transfer(self.raw.raft.term);
        self.raw.transfer_leader(to.0);
        if let Some(transfer) = &mut self.transfers.pending {
            // The target needs time for an election, however late it was told to campaign.
            let enough = self.members.ticks + self.config.election_ticks as u64 / 2;
            transfer.until = transfer.until.max(enough);
        }
    }

    /// Whether `replica` is alive and has every entry that was committed one tick ago.
    fn can_take_over(&self, replica: ReplicaId) -> bool {
        let progress = self.raw.raft.prs().get(replica.0);
        let has = progress.is_some_and(|p| {
            // After a snapshot its progress is only known once it has acknowledged the next entry.
            p.state != ProgressState::Snapshot && p.matched >= self.commit_at_last_tick()
        });
        // Even an idle member answers heartbeats. One that has missed two of them is not asked.
        let silence_max = self.config.election_ticks as u64 / 2;
        has && self.ticks_silent(replica).is_some_and(|ticks| ticks <= silence_max)
    }

    /// Ends the transfer in progress when its outcome is known, or at its deadline.
    pub(super) fn finish_transfer(&mut self) {
        let Some(transfer) = &self.transfers.pending else { return };
        let (group, to) = (self.group(), transfer.to);
        let over = self.members.ticks >= transfer.until;
        let leader = self.leader().filter(|l| l.replica != self.me.replica);
        let outcome = if self.is_leader() {
            if !over && transfer.term == self.raw.raft.term {
                return;
            }
            self.raw.raft.abort_leader_transfer();
            Err(Error::NotTransferred { group, refusal: self.transfer_failure(to) })
        } else if let Some(leader) = leader {
            if leader.replica == to {
                Ok(Answer::Accepted)
            } else {
                let refusal = TransferRefusal::Elsewhere { replica: to, leader: leader.replica };
                Err(Error::NotTransferred { group, refusal })
            }
        } else if over {
            Err(Error::Unknown { group })
        } else {
            return;
        };
        self.transfers.failures += u64::from(outcome.is_err());
        let event = if outcome.is_ok() { Event::TransferDone } else { Event::TransferFailed };
        self.events.push(event);
        self.transfers.answer(&outcome);
        self.transfers.pending = None;
    }

    fn transfer_failure(&self, to: ReplicaId) -> TransferRefusal {
        let commit = self.raw.raft.raft_log.committed;
        let matched = self.raw.raft.prs().get(to.0).map_or(0, |p| p.matched);
        if !self.is_live(to) {
            TransferRefusal::Silent { replica: to }
        } else if matched < commit {
            TransferRefusal::Lags { replica: to, matched, commit }
        } else {
            TransferRefusal::NotTaken { replica: to }
        }
    }

    /// Once a tick, on a leader: continues a transfer in progress, or starts an automatic one.
    pub(super) fn drive_transfer(&mut self) {
        if self.transfers.pending.is_some() {
            return self.try_transfer();
        }
        if self.raw.raft.lead_transferee.is_some() {
            return;
        }
        if self.transfers.store_stopping || self.leads_while_being_replaced() {
            return self.hand_over();
        }
        let preferred = self.preferred_leader().filter(|_| !self.is_switching_members());
        let (now, before) = (self.members.ticks, self.transfers.preferred_since.take());
        let Some(preferred) = preferred else { return };
        let since = before.filter(|(id, _)| *id == preferred).map_or(now, |(_, since)| since);
        self.transfers.preferred_since = Some((preferred, since));
        let timeout = self.config.election_ticks as u64;
        // A leader that must not lead does not wait.
        let patience = self.rank(self.me.replica).map_or(0, |_| PATIENCE_TIMEOUTS * timeout);
        if now - since >= patience && now >= self.transfers.backoff_until {
            self.transfers.start_backoff(now, timeout);
            self.start_transfer(preferred, Vec::new());
        }
    }

    /// This replica became leader although it is being replaced, and the others are a quorum
    /// without it. The next leader can then tell it to end, which it cannot do itself.
    fn leads_while_being_replaced(&self) -> bool {
        let desc = &self.record.desc;
        let others = |r: &ReplicaDesc| r.replica != self.me.replica && self.is_live(r.replica);
        desc.is_being_replaced(self.me.replica) && desc.has_quorum(others)
    }

    /// The target of the transfer in progress.
    pub(super) fn transfer_to(&self) -> Option<ReplicaId> {
        self.transfers.pending.as_ref().map(|transfer| transfer.to)
    }

    fn rank(&self, replica: ReplicaId) -> Option<i32> {
        self.record.desc.priority(replica).rank()
    }

    /// The best of the other members that could lead now.
    fn successor(&self, motive: Motive) -> Option<ReplicaId> {
        let desc = &self.record.desc;
        let others = desc.replicas.iter().filter(|r| r.replica != self.me.replica);
        let voters = others.filter(|r| r.role.votes() && !desc.is_being_replaced(r.replica));
        let candidates = voters.filter(|r| self.can_take_over(r.replica)).filter_map(|r| {
            let disk = match self.shortage_at(r.store) {
                Some(_) => Disk::Short,
                None if self.disks.is_slow(r.store) => Disk::Slow,
                None => Disk::Good,
            };
            Some((r.replica, Score { disk, rank: self.rank(r.replica)? }))
        });
        successor::choose(motive, candidates, self.group().0.wrapping_add(self.transfers.failures))
    }

    /// This leader is leaving: transfers leadership to any member that can take it.
    pub(super) fn hand_over(&mut self) {
        if let Some(to) = self.successor(Motive::Leaving) {
            self.start_transfer(to, Vec::new());
        }
    }

    /// The member that should lead instead of this one, if there is one.
    pub(super) fn preferred_leader(&self) -> Option<ReplicaId> {
        let own = self.rank(self.me.replica);
        crate::planted!("last_resort_leads_on", own?);
        self.successor(own.map_or(Motive::LastResort, Motive::Outranked))
    }

    /// The member to which this leader should transfer leadership because the disk here is slow or
    /// short of space. None while something else is in progress, or shortly after the last attempt.
    pub(crate) fn eviction_target(&self) -> Option<ReplicaId> {
        let short = self.shortage_at(self.me.store).is_some();
        let free = self.is_leader()
            && (short || self.disks.own_is_slow())
            && !self.transfers.busy()
            && self.raw.raft.lead_transferee.is_none()
            && !self.is_switching_members()
            && self.transfer_backoff_over();
        let motive = if short { Motive::ShortDisk } else { Motive::SlowDisk };
        if free { self.successor(motive) } else { None }
    }

    /// Whether enough time has passed for another automatic transfer.
    pub(super) fn transfer_backoff_over(&self) -> bool {
        self.members.ticks >= self.transfers.backoff_until
    }

    /// Transfers leadership to the eviction target, if there is one.
    pub(crate) fn evict_leader(&mut self) {
        let Some(to) = self.eviction_target() else { return };
        self.transfers.start_backoff(self.members.ticks, self.config.election_ticks as u64);
        if self.disks.own_is_slow() {
            self.events.push(Event::TransferFromSlowDisk);
        }
        self.start_transfer(to, Vec::new());
    }

    /// The store is about to stop: transfers leadership, now and whenever this replica should lead
    /// again.
    pub(crate) fn stop_leading(&mut self) {
        self.transfers.store_stopping = true;
        if self.is_leader() {
            self.drive_transfer();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hand_overs_that_do_not_last_come_ever_more_rarely() {
        let mut transfers = LeaderTransfers::default();
        let (mut now, mut backoffs) = (100, Vec::new());
        for _ in 0..9 {
            transfers.start_backoff(now, 10);
            backoffs.push((transfers.backoff_until - now) / 10);
            now = transfers.backoff_until;
        }
        assert_eq!(backoffs, [4, 8, 16, 32, 64, 128, 256, 256, 256]);
        // Leadership stayed for long: the backoff starts from the beginning.
        now += 8 * transfers.backoff;
        transfers.start_backoff(now, 10);
        assert_eq!(transfers.backoff_until - now, 40);
    }
}
