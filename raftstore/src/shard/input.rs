//! Everything that a shard receives: requests, messages from other stores, and results of the other
//! threads. Handling it only changes the input of replicas and marks them dirty; they decide later
//! in the round.

use super::Shard;
use super::prefetch::Use;
use super::slot::Slot;
use crate::effects::{Event, Round};
use crate::error::Error;
use crate::message::{
    Asker, DurableApplied, Notice, Request, ShardMessage, SnapshotEvent, SnapshotNote,
};
use crate::replica::StepError;
use crate::reshape::SplitProof;
use crate::transport::{Envelope, Payload};
use crate::types::StoreId;
use std::sync::Arc;

impl Shard {
    pub(super) fn handle_message(&mut self, message: ShardMessage, round: &mut Round) {
        match message {
            ShardMessage::Requests(requests) => {
                let handle = |shard: &mut Shard, r| shard.handle_request(r, round);
                self.for_each_prefetched(requests, Use::Queue, Request::group, handle);
            }
            ShardMessage::Deliver { from, envelopes } => {
                self.refusals.note_heard(from);
                let handle = |shard: &mut Shard, e| shard.deliver(from, e, round);
                self.for_each_prefetched(envelopes, Use::Step, |e| e.group, handle);
            }
            ShardMessage::Unreachable(store) => {
                self.live().for_each(|live| live.replica().core.unreachable(store));
            }
            ShardMessage::Persisted(list) => {
                let handle = |shard: &mut Shard, p| shard.persisted(p, round);
                self.for_each_prefetched(list, Use::Queue, |p| p.group, handle);
            }
            ShardMessage::Applied(list) => {
                list.into_iter().for_each(|a| self.applied(a, round));
            }
            ShardMessage::DurableApplied(list) => {
                list.into_iter().for_each(|durable| self.durably_applied(durable, round));
            }
            ShardMessage::Fetched(list) => list.into_iter().for_each(|f| {
                self.touch_with_id(f.group, f.replica, |r| r.outbox.on_fetched(&mut r.core, f));
            }),
            ShardMessage::Snapshots(list) => {
                list.into_iter().for_each(|note| self.snapshot_done(note, round));
            }
            ShardMessage::SnapshotDamaged(id) => self.live().for_each(|live| {
                live.replica().withdraw_offer(id);
            }),
            ShardMessage::StateDamaged { group, replica, reason } => {
                if self.replica_with_id(group, replica).is_some() {
                    self.quarantine(group, reason, round);
                }
            }
            ShardMessage::Disk(shortage, spare) => self.on_disk_measured(shortage, spare),
            ShardMessage::Describe(to) => {
                // If the caller has given up, nobody reads the answer.
                let _ = to.send(self.describe());
            }
            ShardMessage::Measure(to) => {
                let _ = to.send(self.levels());
            }
            ShardMessage::DiskSlow(slow) => self.disk_changed(slow),
            ShardMessage::Leave => self.leave(round),
            ShardMessage::Stop => {
                self.live().for_each(|live| live.replica().close(&Error::Closed));
                self.stopped = true;
                self.notify_closing(round);
            }
            ShardMessage::Tick => unreachable!("ticks are counted by the round"),
        }
    }

    /// A wrong index would make every member cut entries that this replica lacks, so it is checked.
    fn durably_applied(&mut self, durable: DurableApplied, round: &mut Round) {
        let DurableApplied { group, replica, index, log_needed } = durable;
        let Some(live) = self.replica_with_id(group, replica) else { return };
        let commit = live.replica.core.commit_index();
        if index > commit {
            let reason = format!("I4: its state has index {index}, but only {commit} is committed");
            return self.quarantine(group, reason, round);
        }
        self.touch(group, |replica| {
            replica.truncation.retain_log_from(log_needed);
            replica.truncation.on_durable_applied(index);
        });
    }

    fn handle_request(&mut self, request: Request, round: &mut Round) {
        let group = request.group();
        if self.stopped {
            return request.refuse(&Error::Closed);
        }
        let max = self.parts.config.group_apply_bytes_max;
        let group_full = match self.slots.get(&group) {
            Some(Slot::Live(live)) => live.apply_bytes >= max,
            Some(Slot::Quarantined(q)) => {
                let error = q.error.clone();
                return request.refuse(&error);
            }
            Some(Slot::Removed(_)) | None => {
                return match request {
                    Request::CreateGroup { record, reply } => self.create(record, reply, round),
                    other => other.refuse(&Error::NoGroup { group }),
                };
            }
        };
        if self.request_wakes(&request) {
            self.wake(group);
        }
        match request {
            Request::Propose { command, takes_away, reply, .. } => {
                let refusal = if self.apply_full() {
                    Some(Error::Busy { group, what: crate::error::limit::APPLY })
                } else if group_full || self.exceeds_held_share(group) {
                    Some(Error::Busy { group, what: crate::error::limit::GROUP_APPLY })
                } else if takes_away {
                    None
                } else {
                    self.disk_space_error(group)
                };
                if let Some(error) = refusal {
                    round.note(Event::WriteRefused);
                    return reply.send(Err(error));
                }
                match self.queued_replica(group) {
                    Some(replica) if replica.proposals.fits_limit(&replica.core, &command) => {
                        replica.proposals.queue(&mut replica.core, command, reply)
                    }
                    // This first tells the replica what has been applied meanwhile, which may make
                    // room.
                    _ => {
                        self.touch(group, |r| r.proposals.queue(&mut r.core, command, reply));
                    }
                }
            }
            Request::ReadBarrier { mode, reply, .. } => self.read(group, mode, reply, round),
            Request::TransferLeader { to, reply, .. } => {
                self.touch(group, |r| r.transfers.request(&mut r.core, to, reply));
            }
            Request::ChangeMembers { request, reply, .. } => {
                self.touch(group, |replica| replica.change_members(&request, reply));
            }
            Request::Recover { request, reply, .. } => {
                self.wake(group);
                if self.is_lost_leader_alive(group, &request) {
                    let what = "the store of its leader was heard a moment ago; if that stays so, a lost \
                                store still runs: stop it";
                    return reply.send(Err(Error::Busy { group, what }));
                }
                let time = self.time;
                let fence = self.reshape.hooks().and_then(|hooks| hooks.fence(group));
                self.touch(group, |replica| replica.recover(&request, fence, reply, time, round));
            }
            Request::Snapshot { reply, .. } => {
                self.touch(group, |r| r.offers.request(&r.core, reply));
            }
            Request::CreateGroup { record, reply } => self.answer_existing(&record, reply),
        }
    }

    /// Handles a result of the snapshot threads.
    fn snapshot_done(&mut self, note: SnapshotNote, round: &mut Round) {
        let Asker { group, replica: id, .. } = note.asker;
        let (snapshot, loaded) = (note.id, matches!(note.event, SnapshotEvent::Loaded(_)));
        let mut outcome = None;
        self.touch_with_id(group, id, |replica| {
            outcome = Some((replica.on_snapshot(note, round), Arc::clone(&replica.record().desc)));
        });
        match outcome {
            Some((Ok(true), members)) => self.notify(group, id, Notice::Members(members), round),
            Some((Err(reason), _)) => self.quarantine(group, reason, round),
            None if loaded => self.on_orphaned_load(group, snapshot, round),
            _ => {}
        }
    }

    pub(super) fn deliver(&mut self, from: StoreId, mut envelope: Envelope, round: &mut Round) {
        if let Payload::Alive(alive) = envelope.payload {
            self.on_disk_shortage(from, alive.shortage);
            return self.on_store_heartbeat(from, alive);
        }
        let group = envelope.group;
        match &mut envelope.payload {
            // A member without state cannot wake its leader by a campaign.
            Payload::DurableApplied(1..) => {}
            Payload::Members(bytes) => match self.read_members(group, bytes) {
                Ok(desc) if desc.is_dissolved() => {
                    return self.on_dissolved_elsewhere(group, round);
                }
                Ok(desc) if desc.group != group && desc.replicas.is_empty() => {
                    let (child, position) = (desc.group, desc.membership.position);
                    return self.on_split_proof(SplitProof { group, child, position });
                }
                _ => self.wake(group),
            },
            // No heartbeat of the leader's store has been heard recently, so nobody would notice
            // its failure: stay awake.
            Payload::Sleep(_) if !self.was_heard_recently(from, group) => return,
            // This wakes a hibernating replica even if the message is an outdated order to
            // hibernate. Otherwise the replica could refuse that order and still get no ticks.
            _ => self.wake(group),
        }
        let no_entries = if self.apply_full() {
            Some("apply is full")
        } else {
            self.disk_space.refuses(&envelope)
        };
        if !matches!(self.slots.get(&group), Some(Slot::Live(_))) {
            return self.deliver_without_replica(from, &envelope, round);
        }
        let time = self.time;
        match self.touch(group, |replica| replica.step(from, envelope, no_entries, time)) {
            None | Some(Ok(())) => {}
            Some(Err(StepError::Dropped(reason))) => {
                self.dropped_messages += 1;
                tracing::debug!(group = group.0, store = from.0, reason, "message dropped");
            }
            Some(Err(StepError::SenderRemoved(sender))) => {
                self.notify_removed(group, sender, from, round);
            }
            Some(Err(StepError::Removed(record))) => self.remove_after_splits(*record, round),
            Some(Err(StepError::Quarantined(mark))) => {
                self.quarantine_permanently(group, mark, round)
            }
        }
    }
}
