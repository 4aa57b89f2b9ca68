//! A round of a shard, and what one replica does in it.

use super::Shard;
use super::apply_queue::apply_bytes;
use super::prefetch::{BATCH, Use};
use super::slot::Slot;
use crate::clock::Moment;
use crate::effects::{Event, Round};
use crate::error::Fatal;
use crate::message::ShardMessage;
use crate::types::GroupId;
use std::sync::Arc;

impl Shard {
    /// Runs one round. `moment` must be read after `inbox` was taken: a lease that is valid then
    /// was valid when the reads in it arrived. Never blocks on I/O, except for the inline reads of
    /// old entries that raft-rs requires.
    pub fn round(
        &mut self,
        inbox: Vec<ShardMessage>,
        moment: impl Into<Moment>,
    ) -> Result<Round, Fatal> {
        self.time = self.elapsed.advance(moment.into());
        self.decide(inbox)
    }

    /// Sets whether the thread of this shard has idle time. While it has,
    /// [`Config::small_entries_max`](crate::Config::small_entries_max) does not apply. A new shard
    /// has none.
    pub fn set_has_idle_time(&mut self, has_idle_time: bool) {
        self.proposal_scheduler.set_has_idle_time(has_idle_time);
    }

    /// The round itself: not generic, so that it is compiled once, together with what it calls.
    fn decide(&mut self, inbox: Vec<ShardMessage>) -> Result<Round, Fatal> {
        let mut round = Round::like(&self.round_size, self.time.now);
        if !self.removed_at_start.is_empty() || !self.damaged_at_start.is_empty() {
            self.finish_start(&mut round);
        }
        self.poll_reshape(&mut round);
        // 1. All messages, in their order. They mark the replicas dirty that have to decide.
        let mut ticked = false;
        for message in inbox {
            match message {
                ShardMessage::Tick => ticked = true,
                other => self.handle_message(other, &mut round),
            }
        }
        self.handle_refusals();
        // 2. Time, after the messages: a follower that was held up first hears from its leader, and
        //    then counts one tick, however many have passed.
        if ticked {
            self.ticks += 1;
            self.proposal_scheduler.tick();
            if self.ticks.is_multiple_of(self.parts.config.election_ticks as u64) {
                self.fastest.forget();
            }
            self.read_verdict();
            self.tick_heartbeats(&mut round);
            self.leader_eviction.is_overdue = false;
            let tick = |shard: &mut Shard, group| shard.tick(group, &mut round);
            self.for_each_prefetched(self.hibernation.awake(), Use::Step, |group| *group, tick);
            self.evict_leaders(&mut round);
            self.truncate_largest_logs();
            self.tick_reshape(&mut round);
            self.tick_invitations(&mut round);
        }
        self.drive_merges();
        // 3. Entries that wait for room in the apply queue, before later ones take it. Their
        //    replicas become dirty, too.
        self.unpark(&mut round)?;
        // 4. Every dirty replica decides.
        let dirty = std::mem::take(&mut self.dirty);
        let process = |shard: &mut Shard, group| shard.process(group, false, &mut round);
        self.for_each_prefetched(dirty, Use::Step, |group| *group, process);
        // 5. Then those whose turn to propose has come: the commits of step 4 let them advance.
        for turn in 0.. {
            if turn % BATCH == 0 {
                self.prefetch(self.proposal_scheduler.upcoming(), Use::Step);
            }
            let Some(group) = self.proposal_scheduler.next() else { break };
            self.process(group, true, &mut round);
        }
        // 6. Reads that these steps have not confirmed in time.
        while let Some(group) = self.next_overdue_read() {
            self.process(group, false, &mut round);
        }
        if ticked {
            self.invite_for_elections(&mut round);
        }
        self.answer_ready_reads();
        round.close();
        self.round_size.note(&round);
        Ok(round)
    }

    /// Handles the replicas that the start has found removed or damaged.
    #[cold]
    fn finish_start(&mut self, round: &mut Round) {
        for record in std::mem::take(&mut self.removed_at_start) {
            self.remove(record.desc.group, record, round);
        }
        for group in std::mem::take(&mut self.damaged_at_start) {
            self.notify_quarantine(group, round);
        }
    }

    /// Lets one replica decide on all that has arrived for it. `scheduled`: its group has waited
    /// for its turn to propose.
    ///
    /// Steps 1 to 4 give raft-rs its input, and step 5 takes out what follows from it, because
    /// raft-rs takes no input between a `Ready` and its advance. The other steps rest on step 5.
    fn process(&mut self, group: GroupId, scheduled: bool, round: &mut Round) {
        let time = self.time;
        let no_share_left = self.apply_full() || self.exceeds_held_share(group);
        let cache_max = self.parts.config.group_cache_bytes(self.slots.len());
        let batch = self.proposal_scheduler.must_queue() && !scheduled;
        let tasks_before = round.apply.len();
        let Some(Slot::Live(live)) = self.slots.get_mut(&group) else { return };
        if scheduled && !live.queued {
            return; // It left the queue: it lost leadership, or its entry became large.
        }
        live.dirty = false;
        let apply_full =
            no_share_left || live.apply_bytes >= self.parts.config.group_apply_bytes_max;
        let replica = live.replica();

        // 1. Once a tick: leader transfer, membership change, hibernation. A leader that begins to
        //    transfer its leadership here proposes nothing more: step 2 refuses the commands.
        //    A follower that suspects its leader asks for pre-votes.
        replica.drive_group(round);
        replica.drive_failover(time);

        // 2. The commands become one entry. Reads that have waited for the same turn are confirmed
        //    by it, since it is proposed after they arrived (I7).
        let entry = replica.proposals.propose_queued(&mut replica.core, batch, time.now);
        if let Some(index) = entry.filter(|_| scheduled) {
            replica.reads.confirm_with_entry(&replica.core, index, time);
        }

        // 3. One context confirms the other reads. It is made after they arrived, so a quorum that
        //    answers it still followed this leader then (I7).
        replica.confirm_queued_reads(time, round);

        // 4. Snapshots. A received one reaches raft-rs when every earlier entry is written and
        //    applied, and only if its space on the disk is reserved before it is fetched (I10).
        let space_left = self.disk_space.reserve_for_snapshot(self.parts.shard, replica);
        replica.drive_snapshots(space_left, || self.reshape.hooks(), round);

        // 5. Messages, log writes and committed entries leave raft-rs. What promises something
        //    waits for its write (I2), and entries are scheduled in the order of the log (I1).
        replica.handle_readies(time, apply_full, round);

        // 6. Step 5 may have confirmed a context, so that the next one can start. Otherwise its
        //    reads would wait until something else happens.
        if replica.reads.has_queued() && replica.removal().is_none() {
            replica.confirm_queued_reads(time, round);
            replica.handle_readies(time, apply_full, round);
        }

        // 7. Read indexes for other members, counts and events, which all steps before have added.
        replica.flush_to_round(round);
        if replica.reads.partly_asked().next_back() == Some(time.now) {
            self.partly_asked.push_back((time.now, group));
        }

        // 8. A replica that hibernates gets no more ticks, and none that is awake misses one.
        if replica.hibernation.asleep() && self.hibernation.fell_asleep(group) {
            round.note(Event::Slept);
        }

        // 9. The log is cut by a write behind those of step 5, never beyond what is durably applied
        //    (I5), and the cache keeps what is not persisted (I3). A removed replica does neither.
        let (removal, gap) = (replica.removal(), replica.gap());
        if removal.is_none() {
            replica.report_and_truncate(cache_max, round);
            if replica.has_parked() {
                self.parked.insert(group);
            }
        }

        // 10. What the shard has noted of the replica, to decide without accessing it, is true
        //     again.
        let interest = replica.notify_interest();
        let queued = replica.proposals.has_queued() && !replica.core.is_about_to_lead();
        let before = std::mem::replace(&mut live.notify_interest, interest);
        self.proposal_scheduler
            .update_in_flight(before.has_uncommitted_entry, interest.has_uncommitted_entry);
        if queued && !live.queued {
            self.proposal_scheduler.enqueue(group);
        }
        live.queued = queued;
        let bytes = apply_bytes(&round.apply[tasks_before..]);
        live.apply_bytes += bytes;
        self.apply_bytes += bytes;

        // 11. The tombstone is the last write of a replica. Its removal also takes back what step
        //     10 has counted, and so does a quarantine.
        if let Some(record) = removal {
            self.remove(group, record, round);
        } else if let Some(reason) = gap {
            self.quarantine(group, reason, round);
        }
    }

    fn tick(&mut self, group: GroupId, round: &mut Round) {
        let time = self.time;
        let election_ticks = self.parts.config.election_ticks;
        let (lost_quorum, is_held) = match self.slots.get(&group) {
            Some(Slot::Live(live))
                if live.replica.is_leader() || live.replica.proposals.has_pending() =>
            {
                (self.has_lost_quorum(&live.replica), self.held.contains(group))
            }
            _ => (false, false),
        };
        let bytes_in_flight = self.leader_eviction.verdict.bytes_in_flight;
        match self.slots.get_mut(&group) {
            Some(Slot::Removed(_)) => self.tick_removed(group, round),
            Some(Slot::Quarantined(damaged)) => damaged.tick(election_ticks, round),
            _ => {
                let ticked = self.touch(group, |replica| {
                    replica.hibernation.set_lost_quorum(lost_quorum);
                    replica.tick(time);
                    if let Some(reason) = replica.give_way_if_stuck(is_held, bytes_in_flight) {
                        round.moves.push((group, reason));
                    }
                    (replica.has_begun_election(), replica.is_quorum_overdue())
                });
                let (has_begun_election, is_overdue) = ticked.unwrap_or_default();
                self.leader_eviction.is_overdue |= is_overdue;
                if has_begun_election {
                    self.note_election(group, false);
                }
            }
        }
    }

    /// When the store's log is nearly full, the largest logs of this shard are truncated by half,
    /// even if members still need the entries.
    fn truncate_largest_logs(&mut self) {
        let (live, max) = (self.parts.log.live_bytes(), self.parts.config.log_bytes_max);
        if live < max / 4 * 3 {
            return;
        }
        let log = Arc::clone(&self.parts.log);
        let mut sizes: Vec<(u64, GroupId)> =
            self.slots.keys().map(|group| (log.group_bytes(*group), *group)).collect();
        sizes.sort_unstable_by(|a, b| b.cmp(a));
        let mut left = live;
        for (bytes, group) in sizes.into_iter().filter(|(bytes, _)| *bytes > 0) {
            if left < max / 2 {
                break;
            }
            left -= (bytes / 2).min(left);
            self.touch(group, |replica| replica.truncation.free_space());
        }
    }
}
