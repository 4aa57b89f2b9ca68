//! One member of one group: raft-rs, and everything that is decided around it. No threads, no
//! channels, no I/O.
//!
//! A [`Replica`] is a core (`core.rs`: raft-rs and the members) and parts. Each part owns its
//! state, and takes the core as an argument:
//!
//! | part | what it decides |
//! |---|---|
//! | `propose.rs` | which commands become an entry, and what their callers hear |
//! | `read.rs`, `follower_read.rs`, `lease.rs` | when a read may be served |
//! | `read_quorum.rs` | which followers are asked to confirm a read |
//! | `election.rs`, `vote.rs` | when to campaign; who gets this replica's vote |
//! | `failover.rs` | the early election after a leader has failed |
//! | `transfer.rs`, `successor.rs` | when leadership is handed over; to whom |
//! | `give_way.rs` | what a leader does that makes no progress |
//! | `outbox.rs`, `role.rs` | which messages leave; who hears of a new role |
//! | `truncation.rs` | where the log is cut |
//! | `snapshot_offer.rs`, `snapshot_install.rs` | when a snapshot is made; when one is fetched |
//! | `hibernate.rs` | when an idle group needs no more ticks |
//!
//! `Replica` has methods where parts work together, and `shard/round.rs` calls them in order:
//! 1. `step.rs` checks messages from other replicas and gives them to raft-rs. Ticks are here.
//! 2. `ready.rs` takes messages, log writes and committed entries out of raft-rs.
//! 3. `apply.rs` schedules those entries for apply.
//! 4. `membership.rs` and `recover.rs` replace the members, `snapshot.rs` and `split.rs` the state.
//! 5. `status.rs` reports on all parts.
//!
//! A put goes through `propose.rs`, `ready.rs` and `apply.rs`.
//!
//! # What raft-rs leaves to its users
//!
//! | what | handled in |
//! |---|---|
//! | nothing may step between `ready` and its advance; messages wait for the disk | `ready.rs` |
//! | it aborts on messages that an honest peer never sends | `step.rs` |
//! | a delayed rejection sets a follower's next index behind what it has | `step.rs` |
//! | it repeats a probe, with all its entries, after each heartbeat response | `probe.rs` |
//! | reads without a leader, or before its first commit, are dropped silently | `read.rs`, `follower_read.rs` |
//! | its own lease rules do not survive a restart | `lease.rs`, `vote.rs` |
//! | a refused membership change leaves an empty entry in its place | `propose.rs` |
//! | a joint configuration is not left when the leader changes | `membership.rs` |
//! | a failed snapshot leaves its follower paused | `snapshot_offer.rs` |
//! | a candidate reads everything committed and not applied at once | `vote.rs` |

mod apply;
mod by_member;
pub(crate) mod codec;
mod core;
mod election;
mod failover;
mod follower_read;
mod give_way;
mod hibernate;
mod lease;
mod membership;
mod outbox;
mod prefetch;
mod probe;
mod propose;
mod read;
mod read_quorum;
mod ready;
mod recover;
mod role;
mod snapshot;
mod snapshot_install;
mod snapshot_offer;
mod split;
mod status;
mod step;
mod storage;
mod successor;
mod transfer;
mod truncation;
mod vote;

use self::core::Core;
use crate::clock::Time;
use crate::config::Config;
use crate::disk::Shortages;
use crate::effects::Round;
use crate::error::Error;
use crate::health::peers::SlowStores;
use crate::log::terms::Terms;
use crate::log::{GroupLog, LogStore};
use crate::types::{HardState, Nanos, ReplicaId, StoreId};
use apply::ApplyScheduler;
use election::ElectionTimer;
use failover::Suspicion;
use hibernate::HibernateState;
use lease::Lease;
use membership::MembershipState;
use outbox::Outbox;
use propose::ProposalQueue;
use raft::RawNode;
use read::Reads;
use ready::LogWrites;
use recover::ForcedRecovery;
use role::KnownRole;
use snapshot_install::Installs;
use snapshot_offer::Offers;
use std::sync::Arc;
use storage::ReplicaStorage;
use transfer::LeaderTransfers;
use truncation::Truncation;

#[cfg(test)]
pub(crate) use lease::Stamp;
pub(crate) use membership::members_message;
pub(crate) use read_quorum::{FastestStores, READ_QUORUM_WAIT};
pub(crate) use snapshot_install::UnfinishedInstall;
pub(crate) use status::NotifyInterest;
pub(crate) use step::StepError;
pub(crate) use vote::VoteRejection;

/// One member of one group. For what concerns a single part, its shard calls that part.
pub(crate) struct Replica {
    pub(crate) core: Core,
    pub(crate) proposals: ProposalQueue,
    pub(crate) reads: Reads,
    pub(crate) log_writes: LogWrites,
    pub(crate) outbox: Outbox,
    pub(crate) truncation: Truncation,
    /// Boxed, as `timer` is: no entry needs them.
    pub(crate) transfers: Box<LeaderTransfers>,
    pub(crate) offers: Offers,
    pub(crate) installs: Installs,
    pub(crate) hibernation: HibernateState,
    pub(crate) role: KnownRole,
    apply: ApplyScheduler,
    timer: Box<ElectionTimer>,
    suspicion: Option<Box<Suspicion>>,
    lease: Lease,
    members: MembershipState,
    recovery: ForcedRecovery,
    /// A tick has passed since [`Self::drive_group`] last ran.
    ticked: bool,
    /// The last index of the log at the last tick.
    last_index_at_tick: u64,
}

/// What every replica of a shard shares.
pub(crate) struct ReplicaParts<'a> {
    pub(crate) config: &'a Arc<Config>,
    pub(crate) store: StoreId,
    pub(crate) log: &'a Arc<dyn LogStore>,
    pub(crate) disks: &'a Arc<SlowStores>,
    pub(crate) fastest: &'a Arc<FastestStores>,
    pub(crate) seed: u64,
}

impl Replica {
    /// A replica that continues from its log and its state machine. The caller has checked that the
    /// two fit together (`crate::recovery`): raft-rs panics if they do not.
    pub(crate) fn new(
        parts: &ReplicaParts<'_>,
        log: &GroupLog,
        applied: u64,
        commit: u64,
    ) -> Result<Self, Error> {
        let desc = &log.record.desc;
        let group = desc.group;
        let invalid = |reason: String| Error::Invalid { group, reason };
        let me = desc.replica(log.record.replica).filter(|r| r.store == parts.store).ok_or_else(
            || invalid(format!("its record names no replica of store {}", parts.store)),
        )?;
        let hard_state = HardState { commit, ..log.hard_state };
        // The state of a new child is at the start of its log, and not durable yet.
        let (durable, applied) = (applied, applied.max(log.truncated.index));
        let terms = Terms::new(log.truncated, &log.terms, log.last_index);
        let storage = ReplicaStorage::new(desc, hard_state, terms, Arc::clone(parts.log));
        let raft_config = new_raft_config(parts.config, me.replica, applied);
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let mut raw = RawNode::new(&raft_config, storage, &logger)
            .map_err(|e| invalid(format!("the consensus library refuses its state: {e}")))?;
        raw.set_batch_append(false);
        // Only a leader needs these buffers, of 2 KiB for each member.
        raw.raft.maybe_free_inflight_buffers();
        let seed = parts.seed ^ group.0.rotate_left(17) ^ me.replica.0.rotate_left(41);
        let own_vote = (hard_state.vote == me.replica.0).then_some(hard_state.term);
        let mut core = Core::new(parts, raw, log.record.clone(), me);
        core.request_initial_snapshot();
        Ok(Replica {
            core,
            proposals: ProposalQueue::default(),
            reads: Reads::new(seed),
            log_writes: LogWrites::new(hard_state),
            outbox: Outbox::default(),
            truncation: Truncation::new(durable),
            transfers: Box::default(),
            offers: Offers::new(seed),
            installs: Installs::default(),
            hibernation: HibernateState::default(),
            role: KnownRole::new(hard_state.term),
            apply: ApplyScheduler::new(applied),
            timer: Box::new(ElectionTimer::new(parts.config.election_ticks, seed, own_vote)),
            suspicion: None,
            lease: Lease::new(parts.config, hard_state.term),
            members: MembershipState::default(),
            recovery: ForcedRecovery::default(),
            ticked: false,
            last_index_at_tick: 0,
        })
    }

    /// Takes over the list of stores that are short of disk space.
    pub(crate) fn set_disk_shortages(&mut self, shortages: Shortages) {
        let before = std::mem::replace(&mut self.core.disk_shortages, shortages);
        let own = &self.core.me.store;
        if before.contains_key(own) && !self.core.disk_shortages.contains_key(own) {
            self.installs.end_backoff(&self.core);
        }
    }

    /// Handles one tick, at most one in a round however long the thread was blocked. Missed ticks
    /// are never made up: otherwise a follower would campaign against a living leader after a
    /// pause.
    pub(crate) fn tick(&mut self, time: Time) {
        if self.core.is_leader() {
            self.tick_leader();
        } else {
            let withheld = self.lease.vote_withheld(&self.core, time);
            let able = self.may_campaign();
            self.tick_failover(withheld);
            self.timer.tick(&mut self.core, able, withheld);
            if self.hibernation.has_lost_quorum() || self.core.disks.own_is_stalled() {
                self.release_callers();
            }
        }
        self.core.ticks += 1;
        let is_writing = !self.log_writes.all_persisted();
        self.core.write_ticks = self.core.write_ticks.saturating_add(u8::from(is_writing));
        self.ticked = true;
        self.proposals.expire(time.now, self.core.group());
        self.reads.tick(time.now, self.core.group());
        self.truncation.tick();
        self.members.tick();
        self.offers.tick();
        self.shrink_buffers();
    }

    fn tick_leader(&mut self) {
        if self.core.raw.raft.election_elapsed + 1 >= self.core.config.election_ticks {
            self.excuse_slow_followers();
        }
        let queued = self.core.raw.raft.msgs.len();
        self.core.raw.tick();
        outbox::copy_heartbeats_without_reads(&mut self.core.raw.raft.msgs, queued);
        self.resign_without_quorum();
    }

    /// A follower that is stalled or cut off applies nothing, so its callers should ask the leader.
    /// What it has proposed may be committed there: that outcome is unknown.
    #[cold]
    fn release_callers(&mut self) {
        crate::planted!("stalled_store_keeps_callers", return);
        self.proposals.expire(Nanos(u64::MAX), self.core.group());
        self.reads.fail_all(&self.core.not_leader(), self.core.group());
    }

    /// Once a tick. Every replica ends a leader transfer whose outcome is known; a leader also
    /// drives membership changes, transfers and hibernation.
    pub(crate) fn drive_group(&mut self, round: &mut Round) {
        if !std::mem::take(&mut self.ticked) {
            return;
        }
        let core = &mut self.core;
        self.transfers.finish(core);
        if !core.is_leader() {
            core.commit_at_last_tick = None;
            return;
        }
        if let Some(next) = self.members.drive(core, &mut self.transfers, round) {
            self.proposals.propose_members(core, &next, Vec::new());
        }
        self.transfers.drive(core);
        let may_sleep = core.config.hibernate_ticks > 0
            && self.truncation.has_sent(core.log().last_index())
            && self.is_quiescent()
            && self.transfers.is_settled(&self.core);
        if self.hibernation.drive(&self.core, may_sleep, round) {
            self.installs.discard_found(&mut self.core);
        }
        self.core.commit_at_last_tick = Some(self.core.log().committed);
    }

    /// Confirms this round's reads. Those that need a quorum stay queued while commands wait to
    /// be proposed, because the commands' entry will confirm them.
    pub(crate) fn confirm_queued_reads(&mut self, time: Time, round: &mut Round) {
        self.reads.confirm_by_leader(&mut self.core, time, round);
        self.reads.confirm_by_lease(&self.core, &mut self.lease, time);
        self.serve_reads();
        if !self.proposals.has_queued() {
            self.reads.confirm_by_quorum(&mut self.core, time);
        }
    }

    /// Moves everything that was collected for this round into it.
    pub(crate) fn flush_to_round(&mut self, round: &mut Round) {
        round.seen.events.append(&mut self.core.events);
        self.reads.flush(&self.core, round);
    }

    /// Frees the entries that nobody needs any more, in the log and in the cache.
    pub(crate) fn report_and_truncate(&mut self, cache_bytes_max: usize, round: &mut Round) {
        if self.truncation.report(&mut self.core, round) {
            self.truncation.truncate(&mut self.core, &self.offers, &self.installs, round);
        }
        truncation::trim_cache(&mut self.core, self.apply.applied(), cache_bytes_max);
    }

    /// Whether the replica is able to campaign. When raft-rs campaigns it reads all entries from
    /// applied + 1 up to the commit index at once, and it panics when the only voter campaigns
    /// while entries are not persisted.
    fn may_campaign(&self) -> bool {
        let log = self.core.log();
        let lag = log.committed - log.applied;
        let sole = self.core.raw.raft.prs().is_singleton();
        let votes = self.core.me.role.votes() || self.core.me.role.votes_in_old_config();
        let able = votes
            && !self.core.needs_initial_snapshot()
            && self.core.may_read_inline(lag)
            && !self.installs.installing()
            && !self.recovery.in_progress()
            && (!sole || self.log_writes.all_persisted());
        able && !self.transfers.store_stopping()
    }

    /// Nothing of this replica is in progress.
    fn is_quiescent(&self) -> bool {
        self.log_writes.all_persisted()
            && !self.core.frozen
            && self.apply.is_caught_up()
            && self.proposals.waiting() == 0
            && self.reads.waiting() == 0
            && self.core.raw.store().offer().is_none()
            && self.offers.idle()
            && self.installs.idle()
            && !self.transfers.busy()
    }

    /// Once a tick. Without a new entry since the last tick, buffers for entries in flight are not
    /// needed; those of raft-rs alone take 2 KiB for each member.
    fn shrink_buffers(&mut self) {
        let last = self.core.log().last_index();
        if std::mem::replace(&mut self.last_index_at_tick, last) != last {
            return;
        }
        self.core.raw.raft.maybe_free_inflight_buffers();
        self.core.raw.raft.raft_log.unstable.entries.shrink_to_fit();
        self.core.raw.mut_store().shrink();
        self.log_writes.shrink();
        self.proposals.shrink();
    }

    /// Ticks start again. `silence`: ticks since a follower's leader was heard. `others`: the same
    /// for the store of each other member.
    pub(crate) fn wake(&mut self, silence: usize, others: &[(ReplicaId, u64)]) {
        self.hibernation.reset();
        self.core.correct_last_heard(others);
        if self.core.is_leader() {
            // Restarts the interval of the quorum check: the other members were not asked while the
            // group hibernated.
            self.core.raw.raft.election_elapsed = 0;
            self.core.raw.ping();
        } else {
            self.timer.wake(&mut self.core, silence);
        }
    }

    /// Ends the replica. Every waiting caller gets an answer.
    pub(crate) fn close(&mut self, error: &Error) {
        self.proposals.close(self.core.group(), error);
        self.members.close(&Error::Unknown { group: self.core.group() });
        self.offers.close(error);
        self.reads.fail_all(error, self.core.group());
        self.transfers.close(Error::Unknown { group: self.core.group() });
    }
}

fn new_raft_config(config: &Config, replica: ReplicaId, applied: u64) -> raft::Config {
    raft::Config {
        id: replica.0,
        election_tick: config.election_ticks,
        heartbeat_tick: config.heartbeat_ticks,
        applied,
        max_size_per_msg: config.entry_bytes_max as u64,
        max_inflight_msgs: if config.pipeline { 256 } else { 1 },
        check_quorum: true,
        pre_vote: true,
        // A range of one value: `election.rs` draws the random timeouts.
        min_election_tick: ElectionTimer::raft_timeout(config.election_ticks),
        max_election_tick: ElectionTimer::raft_timeout(config.election_ticks) + 1,
        // The commit index is sent with the next append or heartbeat, which halves the number of
        // messages.
        skip_bcast_commit: true,
        batch_append: false,
        max_uncommitted_size: config.group_uncommitted_bytes_max.max(config.entry_bytes_max as u64),
        max_committed_size_per_ready: 4 << 20,
        ..raft::Config::default()
    }
}
