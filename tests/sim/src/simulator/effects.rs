//! Runs one unit of work of one process and carries out its effects, as the product's threads do.

use super::clock::{MICROS, MILLIS, SECONDS};
use super::codec::NO_TICKET;
use super::disk::{DurableLog, NO_SPACE};
use super::net::Delivery;
use super::planted;
use super::world::{Event, Work, World};
use crate::simulator::invariants::wire;
use flotilla_raftstore::health::{Reason, Report};
use flotilla_raftstore::message::{FetchTask, ShardMessage};
use flotilla_raftstore::{Envelope, Fatal, GroupId, Nanos, Payload, ReadCounts, StoreId, reader};
use rand::RngExt;
use std::collections::BTreeMap;

const ALARM_INTERVAL: u64 = 4 * MILLIS;

impl World {
    /// Runs one unit of work of a node's process.
    pub(super) fn work(&mut self, node: usize, work: Work) {
        let outcome = match work {
            Work::Round(shard) => self.round(node, shard),
            Work::Alarm(shard) => {
                self.check_alarm(node, shard);
                Ok(())
            }
            Work::Tick => self.tick(node),
            Work::LeaseTick(number) => {
                self.tick_leases(node, number);
                Ok(())
            }
            Work::LogStart => self.log_start(node),
            Work::LogDone => self.log_done(node),
            Work::ApplyTake(worker) => {
                self.apply_take(node, worker);
                Ok(())
            }
            Work::ApplyRun(worker, number) => self.apply_run(node, worker, number),
            Work::ApplyDone(worker) => {
                self.apply_done(node, worker);
                Ok(())
            }
            Work::ApplyWake(group) => {
                self.apply_wake(node, group);
                Ok(())
            }
            Work::SyncStart(begun) => self.sync_start(node, begun),
            Work::SyncDone => self.sync_done(node),
            Work::SnapshotMake(asker, id, sync) => self.snapshot_make(node, asker, id, sync),
            Work::SnapshotBlock(number) => self.snapshot_block(node, number),
            Work::SnapshotLoad(asker, manifest) => self.snapshot_load(node, asker, &manifest),
            Work::SnapshotRemove(id) => {
                self.snapshot_remove(node, id);
                Ok(())
            }
            Work::Destroy => self.destroy(node),
            Work::ReadDamaged => {
                self.read_damaged_states(node);
                Ok(())
            }
            Work::Fetch(tasks) => self.fetch(node, tasks),
            Work::Read(ticket) => self.read(node, ticket),
        };
        if let Err(fatal) = outcome {
            self.handle_fatal(node, &fatal);
        }
    }

    /// A fatal error ends the process (I9). At worst its disks are left as after a power cut.
    fn handle_fatal(&mut self, node: usize, fatal: &Fatal) {
        self.note("fatal", node, [0; 3]);
        match fatal.what.as_str() {
            "log sync" => self.counts.add("log syncs failed"),
            "engine sync" => self.counts.add("engine syncs failed"),
            "log write" => self.counts.add("log writes refused by a full disk"),
            _ if fatal.reason.contains(NO_SPACE) => {
                self.counts.add("engine writes refused by a full disk");
            }
            _ => {}
        }
        if !fatal.reason.contains("simulated") {
            self.violations.push(format!("store {}: {fatal}", node + 1));
        }
        let down_for = self.rng.random_range(200 * MILLIS..3_000 * MILLIS);
        let power_cut = self.rng.random_bool(0.5);
        self.crash(node, power_cut, down_for);
    }

    /// Handles the outcomes and violations of the last unit of work.
    pub(super) fn after_work(&mut self, node: usize) {
        let Some(process) = &self.nodes[node].process else { return };
        let outcomes = process.sink.take();
        if process.log.done.is_none() && self.nodes[node].log.has_failed() {
            self.violations.push("I9: a failed sync went unnoticed".into());
        }
        for (ticket, outcome) in outcomes {
            if ticket != NO_TICKET {
                self.completed(node, ticket, outcome);
            }
        }
        self.violations.extend(self.nodes[node].log.take_violations());
        self.violations.extend(self.nodes[node].engine.take_violations());
    }

    /// Puts a message into a shard's inbox.
    pub(super) fn send_to_shard(&mut self, node: usize, shard: usize, message: ShardMessage) {
        let Some(process) = &mut self.nodes[node].process else { return };
        let Some(message) = planted::in_message(message, process) else { return };
        process.shards[shard].inbox.push(message);
        self.wake(node, shard);
    }

    /// Schedules a shard's next round, unless one is scheduled.
    pub(super) fn wake(&mut self, node: usize, shard: usize) {
        let delay = self.jitter();
        let now = self.now;
        let Some(process) = &mut self.nodes[node].process else { return };
        let slot = &mut process.shards[shard];
        if !slot.scheduled {
            slot.scheduled = true;
            let delay = delay.max(slot.stalled_until.saturating_sub(now));
            self.work_after(delay, node, Work::Round(shard));
        }
    }

    /// Schedules the next look at a shard's alarm, if it has one, as the alarm thread does.
    fn watch_alarm(&mut self, node: usize, shard: usize) {
        let Some(process) = &mut self.nodes[node].process else { return };
        let slot = &mut process.shards[shard];
        if slot.shard.alarm().is_some() && !std::mem::replace(&mut slot.is_watched, true) {
            self.work_after(ALARM_INTERVAL, node, Work::Alarm(shard));
        }
    }

    fn check_alarm(&mut self, node: usize, shard: usize) {
        let now = self.moment(node).now;
        let Some(process) = &mut self.nodes[node].process else { return };
        let slot = &mut process.shards[shard];
        slot.is_watched = false;
        match slot.shard.alarm() {
            Some(due) if due <= now => self.wake(node, shard),
            _ => self.watch_alarm(node, shard),
        }
    }

    fn round(&mut self, node: usize, shard: usize) -> Result<(), Fatal> {
        let (now, moment) = (self.now, self.moment(node));
        let Some(process) = &mut self.nodes[node].process else { return Ok(()) };
        let slot = &mut process.shards[shard];
        if slot.stalled_until > now {
            let wait = slot.stalled_until - now;
            self.work_after(wait, node, Work::Round(shard));
            return Ok(());
        }
        slot.scheduled = false;
        let inbox = std::mem::take(&mut slot.inbox);
        let messages = inbox.len() as u64;
        let round = planted::in_round(slot.shard.round(inbox, moment)?, slot);
        let (log, apply) = (round.log.len() as u64, round.apply.len() as u64);
        process.log.queue.extend(round.log);
        for &(group, reason) in &round.moves {
            process.health.record_move(Nanos(now), group, reason);
            process.moves.push(reason);
        }
        let views = round.views.len() as u64;
        let statuses = process.shards[shard].shard.statuses();
        let sleeps = statuses.iter().any(|status| status.asleep);
        self.counts.add_many("rounds of shards with sleepers", u64::from(sleeps));
        let waiting = &process.log.queue[process.log.queue.len() - log as usize..];
        let cuts = waiting.iter().filter(|t| t.write.truncate.is_some()).count() as u64;
        self.counts.add_many("log truncations", cuts);
        self.count_reads(&round.reads);
        for (group, reason) in &round.moves {
            self.trace.print_details(|| format!("group {group} gives way: {reason}"));
            self.counts.add(match reason {
                Reason::NoQuorum(_) | Reason::LossyLinks(_) => "leaders moved off bad links",
                _ => "leaders moved off slow disks",
            });
        }
        self.note("round", node, [shard as u64, messages, log << 32 | apply << 16 | views]);
        for view in &round.views {
            if view.leading {
                self.counts.add("leader changes");
                let group = view.record.desc.group;
                self.note("  leads: group, term", node, [group.0, view.term, 0]);
                self.expect_no_lease(node, group, view.term);
                self.note_leader(view);
            }
            let problem = self.invariants.published(node, &view.record);
            self.violations.extend(problem);
        }
        let problems = self.invariants.statuses(node, &self.nodes[node], &statuses);
        self.violations.extend(problems);
        for (store, envelopes) in round.sends {
            self.send(node, store, envelopes);
        }
        if !round.fetch.is_empty() {
            self.counts.add_many("old entries fetched for followers", round.fetch.len() as u64);
            self.expect_durable(node, &round.fetch);
            let delay = self.rng.random_range(50 * MICROS..5 * MILLIS);
            self.work_after(delay, node, Work::Fetch(round.fetch));
        }
        self.snapshot_tasks(node, round.snapshots);
        self.submit_applies(node, round.apply);
        self.wake_log_writer(node);
        self.watch_alarm(node, shard);
        Ok(())
    }

    /// I3: the entries that the reader is to fetch are on the disk at this moment. They may be
    /// overwritten later.
    fn expect_durable(&mut self, node: usize, tasks: &[FetchTask]) {
        for task in tasks {
            let (group, end) = (task.group, task.high - 1);
            let last = self.nodes[node].log.with_group(group, DurableLog::last_index);
            let last = last.unwrap_or(0);
            if end > last {
                self.violations.push(format!(
                    "I3: group {group}: entries up to {end} are to be fetched, the last on the disk \
                     is {last}"
                ));
            }
        }
    }

    fn count_reads(&mut self, reads: &ReadCounts) {
        let all = [
            ("reads confirmed by a quorum", reads.confirmed),
            ("reads by a lease", reads.leased),
            ("lease reads without a lease", reads.degraded),
            ("reads by asking the leader", reads.asked),
            ("reads by the state's age", reads.stale),
        ];
        for (what, count) in all {
            self.counts.add_many(what, count);
        }
    }

    /// I15: `node` becomes the leader, so no lease of an earlier term may be valid.
    fn expect_no_lease(&mut self, node: usize, group: GroupId, term: u64) {
        for other in (0..self.nodes.len()).filter(|other| *other != node) {
            let moment = self.moment(other);
            let Some(process) = &self.nodes[other].process else { continue };
            let shard = &process.shards[process.shard_of(group)].shard;
            if let Some(leased) = shard.leased_term(group, moment).filter(|leased| *leased < term) {
                self.violations.push(format!(
                    "I15: group {group}: store {} leads in term {term} while the lease of store {} \
                     in term {leased} holds",
                    node + 1,
                    other + 1
                ));
            }
        }
    }

    /// Wakes the log writer if it is idle, and its queue is not empty.
    fn wake_log_writer(&mut self, node: usize) {
        let delay = self.jitter();
        let Some(process) = &mut self.nodes[node].process else { return };
        if !process.log.busy && !process.log.queue.is_empty() {
            process.log.busy = true;
            self.work_after(delay, node, Work::LogStart);
        }
    }

    fn tick(&mut self, node: usize) -> Result<(), Fatal> {
        let links = self.net.links(self.nodes[node].store.0, self.nodes.len());
        let verdict = self.nodes[node].process.as_mut().and_then(|process| {
            let report = Report {
                write: process.health.log.writing_since().map(|began| began.0),
                apply: process.applies.mailboxes.short_turn(),
                read: None,
                links,
                bytes_in_flight: process.bytes_in_flight,
            };
            let (before, after) = process.health.tick(Nanos(self.now), report);
            let [was_slow, slow] =
                [before, after].map(|it| matches!(it.impairment, Some(Reason::SlowDisk(_))));
            (was_slow != slow).then_some(slow)
        });
        for shard in 0..self.config.shards {
            self.send_to_shard(node, shard, ShardMessage::Tick);
        }
        if let Some(slow) = verdict {
            self.counts.add(if slow { "disks found slow" } else { "disks fast again" });
            self.note("disk slow", node, [u64::from(slow), 0, 0]);
        }
        self.violations.extend(self.nodes[node].report_start());
        self.tick_agent(node);
        self.inquire(node);
        self.hasten_sync(node);
        let interval = self.clocks[node].true_span(self.config.tick_interval_ms * MILLIS);
        self.work_after(interval, node, Work::Tick);
        Ok(())
    }

    fn log_start(&mut self, node: usize) -> Result<(), Fatal> {
        let slow = self.nodes[node].slow_until > self.now;
        let Some(process) = &mut self.nodes[node].process else { return Ok(()) };
        let tasks = std::mem::take(&mut process.log.queue);
        let shards = process.shards.len() as u64;
        let strayed = tasks.iter().find(|t| t.write.group.0 % shards != t.shard as u64);
        if let Some(task) = strayed {
            self.violations.push(format!("I1: group {} on shard {}", task.write.group, task.shard));
        }
        let count = tasks.len() as u64;
        for task in &tasks {
            self.trace.print_details(|| {
                let write = &task.write;
                let entries = write.append.iter().map(|e| (e.index, e.term)).collect::<Vec<_>>();
                let (group, vote, cut) = (write.group, write.hard_state, write.truncate);
                format!(
                    "write: group {group} ready {} {vote:?} {entries:?} cut {cut:?}",
                    task.ready
                )
            });
        }
        process.health.log.begin(Nanos(self.now));
        let done = process.log.worker.run_once(tasks)?;
        let longest = if !done.synced {
            20 * MICROS
        } else if slow {
            (20 * self.plan.sync_max).max(SECONDS)
        } else {
            self.plan.sync_max
        };
        let syncs = u64::from(done.synced);
        process.log.done = Some(done);
        let delay =
            self.rng.random_range(10 * MICROS..=longest) + syncs * self.nodes[node].sync_delay;
        let delay = delay + self.nodes[node].log_hangs_until.saturating_sub(self.now);
        self.note("log write", node, [count, delay, u64::from(slow)]);
        self.work_after(delay, node, Work::LogDone);
        Ok(())
    }

    fn log_done(&mut self, node: usize) -> Result<(), Fatal> {
        let target = &mut self.nodes[node];
        let Some(process) = &mut target.process else { return Ok(()) };
        let Some(done) = process.log.done.take() else { return Ok(()) };
        process.log.busy = false;
        process.health.log.end(Nanos(self.now), done.synced);
        if done.synced {
            target.log.complete();
        }
        self.note("log durable", node, [done.persisted.len() as u64, done.held.len() as u64, 0]);
        for (shard, persisted) in done.persisted {
            self.send_to_shard(node, shard, ShardMessage::Persisted(persisted));
        }
        for (store, envelopes) in done.held {
            self.send(node, store, envelopes);
        }
        for reply in done.created {
            reply.send(Ok(flotilla_raftstore::Answer::Accepted));
        }
        self.wake_log_writer(node);
        Ok(())
    }

    /// Checks I14 for every group of a node, if another replica was seen at the same index.
    pub(super) fn compare_content(&mut self, node: usize) {
        let Some(process) = &self.nodes[node].process else { return };
        let machine = process.state_machine();
        let readable =
            machine.epochs().into_iter().filter(|(_, id, _)| machine.region(*id).is_some());
        let hashes: Vec<_> =
            readable.map(|(group, ..)| (group, machine.content_hash(group))).collect();
        for (group, content) in hashes {
            if self.nodes[node].is_altered(group) {
                continue;
            }
            let problem = match content {
                Ok((applied, hash)) => self.invariants.content(node, group, applied, hash),
                Err(fatal) => Some(fatal.to_string()),
            };
            self.violations.extend(problem);
        }
    }

    fn fetch(&mut self, node: usize, tasks: Vec<FetchTask>) -> Result<(), Fatal> {
        let fetched = reader::fetch(self.nodes[node].log.as_ref(), tasks);
        for (shard, list) in fetched {
            self.send_to_shard(node, shard, ShardMessage::Fetched(list));
        }
        Ok(())
    }

    /// Gives a node's messages to the network.
    pub(super) fn send(&mut self, node: usize, to: StoreId, mut envelopes: Vec<Envelope>) {
        for envelope in &envelopes {
            self.trace.print_details(|| format!("send: {}", wire::describe(envelope)));
            self.counts.add_many("pre-votes asked", u64::from(wire::is_pre_vote_request(envelope)));
        }
        let problems = self.invariants.sent(&self.nodes[node], &envelopes);
        self.violations.extend(problems);
        let from = self.nodes[node].store;
        let target = (to.0 - 1) as usize;
        let count = envelopes.len() as u64;
        if let Some(lane) = self.net.data_lanes.get_mut(&(from.0, to.0)) {
            let data: Vec<_> = envelopes.extract_if(.., |it| !it.is_control()).collect();
            if let Some(at) = lane.carry(self.now, data.iter().map(Envelope::size).sum()) {
                self.after(at - self.now, Event::Deliver(from, target, data));
            }
        }
        self.counts.add("frames sent");
        let delivery = self.net.send(&mut self.rng, self.now, from.0, to.0);
        match delivery {
            Delivery::Cut => {
                self.counts.add("frames cut off");
                self.report_unreachable(node, to);
            }
            Delivery::Lost => self.counts.add("frames lost"),
            Delivery::Late(at) => {
                self.counts.add("frames reordered");
                self.after(at - self.now, Event::Deliver(from, target, envelopes));
            }
            Delivery::Arrives(at, again) => {
                if let Some(again) = again {
                    self.counts.add("frames duplicated");
                    let copy = envelopes.clone();
                    self.after(again - self.now, Event::Deliver(from, target, copy));
                }
                self.after(at - self.now, Event::Deliver(from, target, envelopes));
            }
        }
        self.note("send: to, messages", node, [to.0, count, 0]);
    }

    /// The transport notices an outage now and then.
    fn report_unreachable(&mut self, node: usize, to: StoreId) {
        if self.rng.random_bool(0.1) {
            let delay = self.rng.random_range(MILLIS..50 * MILLIS);
            self.after(delay, Event::Unreachable(node, to));
        }
    }

    /// A frame arrives.
    pub(super) fn deliver(&mut self, from: StoreId, node: usize, envelopes: Vec<Envelope>) {
        if let Some(until) = self.paused(node) {
            // Threads wake in any order, so the first round may see only a part of the messages.
            let wait = until - self.now + self.rng.random_range(0..3 * MILLIS);
            return self.after(wait, Event::Deliver(from, node, envelopes));
        }
        let Some(process) = &self.nodes[node].process else {
            return self.report_unreachable((from.0 - 1) as usize, StoreId(node as u64 + 1));
        };
        let mut by_shard: BTreeMap<usize, Vec<Envelope>> = BTreeMap::new();
        for envelope in envelopes {
            self.trace
                .print_details(|| format!("at store {}: {}", node + 1, wire::describe(&envelope)));
            let sleep = matches!(envelope.payload, Payload::Sleep(_));
            self.counts.add_many("groups told to sleep", u64::from(sleep));
            if let Payload::Raft { bytes, bulk: true } = &envelope.payload {
                self.log_bytes_received[node] += bytes.len() as u64;
            }
            if let Payload::Alive(_) = envelope.payload {
                for shard in 0..self.config.shards {
                    by_shard.entry(shard).or_default().push(envelope.clone());
                }
            } else {
                by_shard.entry(process.shard_of(envelope.group)).or_default().push(envelope);
            }
        }
        for (shard, envelopes) in by_shard {
            self.send_to_shard(node, shard, ShardMessage::Deliver { from, envelopes });
        }
    }

    /// A node's transport reports a store as unreachable.
    pub(super) fn unreachable(&mut self, node: usize, store: StoreId) {
        for shard in 0..self.config.shards {
            self.send_to_shard(node, shard, ShardMessage::Unreachable(store));
        }
    }
}
