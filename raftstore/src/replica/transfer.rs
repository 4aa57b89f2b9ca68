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
//! A leader whose store is unhealthy ([`crate::health`]) or is short of disk space
//! ([`crate::disk`]) *evicts* itself, whatever the priorities are. `successor.rs` chooses the
//! target of every automatic transfer.

use super::core::Core;
use super::successor::{self, Disk, Motive, Score};
use crate::apply::StateMachine;
use crate::commands::pack;
use crate::completion::{Answer, Outcome, Reply};
use crate::effects::Event;
use crate::error::{Error, TransferRefusal};
use crate::health::leader::LeaderHealth;
use crate::members::ReplicaDesc;
use crate::types::ReplicaId;
use std::sync::Arc;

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
pub(crate) struct LeaderTransfers {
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
    /// While this leader waits for something: whether it should give way.
    pub(super) health: Option<Box<LeaderHealth>>,
    /// For [`StateMachine::before_handover`].
    pub(crate) state_machine: Option<Arc<dyn StateMachine>>,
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

    /// Handles an operator's order to transfer leadership to `to`.
    pub(crate) fn request(&mut self, core: &mut Core, to: ReplicaId, reply: Reply) {
        if let Err(error) = self.check(core, to) {
            return reply.send(Err(error));
        }
        self.start(core, to, vec![reply]);
        crate::planted!("transfer_accepted_at_once", self.answer(&Ok(Answer::Accepted)));
    }

    fn check(&self, core: &Core, to: ReplicaId) -> Result<(), Error> {
        let group = core.group();
        if !core.is_leader() {
            return Err(core.not_leader());
        }
        let refusal = match (core.record.desc.replica(to), &self.pending) {
            (None, _) => TransferRefusal::NotMember { replica: to },
            (Some(_), _) if to == core.me.replica => TransferRefusal::Leads { replica: to },
            (Some(member), _) if !member.role.votes() => {
                TransferRefusal::NotVoter { replica: to, role: member.role }
            }
            _ if core.record.desc.is_being_replaced(to) => {
                TransferRefusal::GivesWay { replica: to }
            }
            _ if rank(core, to).is_none() => TransferRefusal::NeverLeads { replica: to },
            (Some(member), _) if core.disks.is_slow(member.store) && !core.disks.own_is_slow() => {
                TransferRefusal::SlowDisk { replica: to, store: member.store }
            }
            (_, Some(transfer)) if transfer.to != to => {
                TransferRefusal::UnderWay { to: transfer.to }
            }
            (_, Some(transfer)) if transfer.callers.len() >= CALLERS_MAX => {
                return Err(Error::Busy { group, what: "too many wait for this leader transfer" });
            }
            (Some(ReplicaDesc { store, .. }), _) => match core.shortage_at(store) {
                Some(shortage) if core.shortage_at(core.me.store).is_none() => {
                    TransferRefusal::DiskFull { replica: to, store, shortage }
                }
                _ => return Ok(()),
            },
        };
        Err(Error::NotTransferred { group, refusal })
    }

    /// Starts to transfer leadership to `to`, or adds the callers to the transfer in progress.
    fn start(&mut self, core: &mut Core, to: ReplicaId, callers: Vec<Reply>) {
        let until = core.ticks + core.election_ticks();
        let term = core.raw.raft.term;
        let fresh = Box::new(PendingTransfer { to, term, callers: Vec::new(), until });
        if self.pending.is_none() {
            core.events.push(Event::TransferBegun);
        }
        self.pending.get_or_insert(fresh).callers.extend(callers);
        self.try_transfer(core);
    }

    /// Makes raft-rs transfer leadership as soon as the target is ready for it.
    fn try_transfer(&mut self, core: &mut Core) {
        let Some(to) = self.target() else { return };
        if core.raw.raft.lead_transferee.is_some() || !can_take_over(core, to) {
            return;
        }
        let machine = self.state_machine.as_ref();
        if let Some(command) = machine.and_then(|machine| machine.before_handover(core.group())) {
            // Nobody waits for the command. If raft-rs refuses it, the transfer continues without it.
            let _ = core.raw.propose(Vec::new(), pack([&command].into_iter()).into());
        }
        core.transfer_term = core.raw.raft.term; // This ends the lease.
        core.raw.transfer_leader(to.0);
        if let Some(transfer) = &mut self.pending {
            // The target needs time for an election, however late it was told to campaign.
            let enough = core.ticks + core.election_ticks() / 2;
            transfer.until = transfer.until.max(enough);
        }
    }

    /// Ends the transfer in progress when its outcome is known, or at its deadline.
    pub(super) fn finish(&mut self, core: &mut Core) {
        let Some(transfer) = &self.pending else { return };
        let (group, to) = (core.group(), transfer.to);
        let over = core.ticks >= transfer.until;
        let leader = core.leader().filter(|l| l.replica != core.me.replica);
        let outcome = if core.is_leader() {
            if !over && transfer.term == core.raw.raft.term {
                return;
            }
            core.raw.raft.abort_leader_transfer();
            Err(Error::NotTransferred { group, refusal: transfer_failure(core, to) })
        } else if let Some(leader) = leader {
            let refusal = TransferRefusal::Elsewhere { replica: to, leader: leader.replica };
            let elsewhere = Error::NotTransferred { group, refusal };
            if leader.replica == to { Ok(Answer::Accepted) } else { Err(elsewhere) }
        } else if over {
            Err(Error::Unknown { group })
        } else {
            return;
        };
        self.failures += u64::from(outcome.is_err());
        let event = if outcome.is_ok() { Event::TransferDone } else { Event::TransferFailed };
        core.events.push(event);
        self.answer(&outcome);
        self.pending = None;
    }

    /// Once a tick, on a leader: continues a transfer in progress, or starts an automatic one.
    pub(super) fn drive(&mut self, core: &mut Core) {
        if self.pending.is_some() {
            return self.try_transfer(core);
        }
        if core.raw.raft.lead_transferee.is_some() {
            return;
        }
        if self.store_stopping || leads_while_being_replaced(core) {
            return self.hand_over(core);
        }
        let preferred = self.preferred_leader(core).filter(|_| !core.is_switching_members());
        let (now, before) = (core.ticks, self.preferred_since.take());
        let Some(preferred) = preferred else { return };
        let since = before.filter(|(id, _)| *id == preferred).map_or(now, |(_, since)| since);
        self.preferred_since = Some((preferred, since));
        let timeout = core.election_ticks();
        // A leader that must not lead does not wait.
        let patience = rank(core, core.me.replica).map_or(0, |_| PATIENCE_TIMEOUTS * timeout);
        if now - since >= patience && now >= self.backoff_until {
            self.start_backoff(now, timeout);
            self.start(core, preferred, Vec::new());
        }
    }

    /// The target of the transfer in progress.
    pub(super) fn target(&self) -> Option<ReplicaId> {
        self.pending.as_ref().map(|transfer| transfer.to)
    }

    /// The best of the other members that could lead now.
    fn successor(&self, core: &Core, motive: Motive) -> Option<ReplicaId> {
        let desc = &core.record.desc;
        let others = desc.replicas.iter().filter(|r| r.replica != core.me.replica);
        let voters = others.filter(|r| r.role.votes() && !desc.is_being_replaced(r.replica));
        let candidates = voters.filter(|r| can_take_over(core, r.replica)).filter_map(|r| {
            let disk = match core.shortage_at(r.store) {
                Some(_) => Disk::Short,
                None if core.disks.is_slow(r.store) => Disk::Slow,
                None if matches!(motive, Motive::SlowDisk) && !core.disks.is_healthy(r.store) => {
                    Disk::Slow
                }
                None => Disk::Good,
            };
            Some((r.replica, Score { disk, rank: rank(core, r.replica)? }))
        });
        successor::choose(motive, candidates, core.group().0.wrapping_add(self.failures))
    }

    /// This leader is leaving: transfers leadership to any member that can take it.
    pub(super) fn hand_over(&mut self, core: &mut Core) {
        if let Some(to) = self.successor(core, Motive::Leaving) {
            self.start(core, to, Vec::new());
        }
    }

    /// The member that should lead instead of this one, if there is one.
    fn preferred_leader(&self, core: &Core) -> Option<ReplicaId> {
        let own = rank(core, core.me.replica);
        crate::planted!("last_resort_leads_on", own?);
        self.successor(core, own.map_or(Motive::LastResort, Motive::Outranked))
    }

    /// The member to which this leader should transfer leadership because the disk here is slow or
    /// short of space. None while something else is in progress, or shortly after the last attempt.
    /// A stalled leader cannot finish anything, so it waits only for a quorum of other members.
    pub(crate) fn eviction_target(&self, core: &Core) -> Option<ReplicaId> {
        let short = core.shortage_at(core.me.store).is_some();
        let is_due = || match core.disks.own_is_stalled() {
            true => has_healthy_quorum_of_others(core),
            false => !core.is_switching_members() && core.ticks >= self.backoff_until,
        };
        let free = core.is_leader()
            && (short || core.disks.own_is_slow())
            && !self.busy()
            && core.raw.raft.lead_transferee.is_none()
            && is_due();
        let motive = if short { Motive::ShortDisk } else { Motive::SlowDisk };
        if free { self.successor(core, motive) } else { None }
    }

    /// No transfer is in progress or to come. A backoff counts: without ticks it would never end.
    pub(super) fn is_settled(&self, core: &Core) -> bool {
        !self.busy() && core.ticks >= self.backoff_until && self.preferred_leader(core).is_none()
    }

    /// Transfers leadership to the eviction target. Returns whether there is one.
    pub(crate) fn evict(&mut self, core: &mut Core) -> bool {
        let Some(to) = self.eviction_target(core) else { return false };
        if !core.disks.own_is_stalled() {
            self.start_backoff(core.ticks, core.election_ticks());
        }
        self.start(core, to, Vec::new());
        true
    }

    /// Transfers leadership, if the others can serve without this leader. Returns whether it does.
    pub(super) fn give_way(&mut self, core: &mut Core) -> bool {
        if self.busy() || !has_healthy_quorum_of_others(core) {
            return false;
        }
        self.hand_over(core);
        self.busy()
    }

    /// The store is about to stop: transfers leadership, now and whenever this replica should lead
    /// again.
    pub(crate) fn stop_leading(&mut self, core: &mut Core) {
        self.store_stopping = true;
        if core.is_leader() {
            self.drive(core);
        }
    }
}

/// Whether `replica` is alive and has every entry that was committed one tick ago.
fn can_take_over(core: &Core, replica: ReplicaId) -> bool {
    core.has_caught_up(replica) && answers_heartbeats(core, replica)
}

/// Even an idle member answers heartbeats, unless its log writes delay that. It may miss one.
pub(super) fn answers_heartbeats(core: &Core, replica: ReplicaId) -> bool {
    core.ticks_silent(replica).is_some_and(|ticks| ticks <= core.election_ticks() / 2)
}

/// Whether the others can elect a leader and commit without this replica and without a slow disk.
fn has_healthy_quorum_of_others(core: &Core) -> bool {
    core.record.desc.has_quorum(|r: &ReplicaDesc| {
        r.replica != core.me.replica && core.is_live(r.replica) && core.disks.is_healthy(r.store)
    })
}

fn transfer_failure(core: &Core, to: ReplicaId) -> TransferRefusal {
    let commit = core.log().committed;
    let matched = core.progress(to).map_or(0, |p| p.matched);
    if !core.is_live(to) {
        TransferRefusal::Silent { replica: to }
    } else if matched < commit {
        TransferRefusal::Lags { replica: to, matched, commit }
    } else {
        TransferRefusal::NotTaken { replica: to }
    }
}

/// This replica became leader although it is being replaced, and the others are a quorum
/// without it. The next leader can then tell it to end, which it cannot do itself.
fn leads_while_being_replaced(core: &Core) -> bool {
    let desc = &core.record.desc;
    let others = |r: &ReplicaDesc| r.replica != core.me.replica && core.is_live(r.replica);
    desc.is_being_replaced(core.me.replica) && desc.has_quorum(others)
}

fn rank(core: &Core, replica: ReplicaId) -> Option<i32> {
    core.record.desc.priority(replica).rank()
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
