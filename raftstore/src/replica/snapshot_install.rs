//! Snapshots from other replicas: fetching them, and their install. [`crate::snapshot`] describes
//! the whole flow.

use super::Replica;
use crate::disk::snapshot_disk_space;
use crate::effects::Round;
use crate::log::{GroupWrite, Install};
use crate::message::{SnapshotEvent, SnapshotNote, SnapshotTask};
use crate::snapshot::{Manifest, SnapshotId};
use crate::transport::Payload;
use crate::types::{LogPosition, ReplicaId, StoreId};
use raft::eraftpb::Message;

/// When blocks were damaged on this store, they are fetched again every `snapshot_retry_ticks`.
/// After this many failures the snapshot counts as lost.
const REPAIRS_MAX: u32 = 10;
/// The longest backoff after a failed fetch, as a multiple of the first one, which is an election
/// timeout.
const BACKOFF_MAX: u64 = 8;

/// The snapshot that is being received or installed, and blocks that are left of others.
#[derive(Default)]
pub(super) struct Snapshots {
    ticks: u64,
    incoming: Option<Box<Incoming>>,
    /// Snapshots of which a start found blocks: they may still be of use if the leader offers the
    /// same again.
    found: Vec<SnapshotId>,
    /// Snapshots whose blocks are to be deleted.
    garbage: Vec<SnapshotId>,
    /// Failed fetches since the last successful one.
    failures: u32,
}

/// An install that has begun and is not finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct UnfinishedInstall {
    pub(crate) id: SnapshotId,
    /// A snapshot thread is replacing the state, or soon will be.
    pub(crate) loading: bool,
}

/// A snapshot that this replica receives.
struct Incoming {
    manifest: Manifest,
    from: StoreId,
    leader: ReplicaId,
    message: Option<Message>,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// Not requested from the other store yet.
    New,
    Fetching,
    /// The fetch has failed. What was received is kept for the next attempt. The leader is informed
    /// at this tick.
    FetchBackoff(u64),
    /// The leader has been informed, and will offer a snapshot again.
    FailureReported,
    /// All blocks are here.
    Received,
    /// raft-rs has accepted it. The write that begins the install belongs to this ready and is not
    /// durable yet.
    Writing(u64),
    /// The log has recorded the install.
    Written,
    /// The state machine is loading it.
    Loading,
    /// Its blocks were damaged here and are being fetched again. The number of failed attempts.
    Repairing(u32),
    /// That failed, too: the next attempt is made at this tick.
    RepairBackoff(u32, u64),
}

impl Snapshots {
    pub(super) fn tick(&mut self) {
        self.ticks += 1;
    }

    pub(super) fn discard(&mut self, id: SnapshotId) {
        self.garbage.push(id);
    }

    /// No snapshot is being received or installed.
    pub(super) fn idle(&self) -> bool {
        self.incoming.is_none()
    }

    /// The log already begins behind the snapshot, but the state machine does not have its state
    /// yet.
    pub(super) fn installing(&self) -> bool {
        self.stage().is_some_and(|stage| {
            !matches!(
                stage,
                Stage::New
                    | Stage::Fetching
                    | Stage::FetchBackoff(_)
                    | Stage::FailureReported
                    | Stage::Received
            )
        })
    }

    /// The log write that begins an install is not durable yet.
    pub(super) fn writing(&self) -> bool {
        matches!(self.stage(), Some(Stage::Writing(_)))
    }

    /// A snapshot thread is replacing the state, or soon will be.
    pub(super) fn loading(&self) -> bool {
        matches!(self.stage(), Some(Stage::Loading))
    }

    /// It is complete, and waits until earlier entries are written and applied.
    pub(super) fn awaits_install(&self) -> bool {
        matches!(self.stage(), Some(Stage::Received))
    }

    fn stage(&self) -> Option<Stage> {
        self.incoming.as_ref().map(|incoming| incoming.stage)
    }

    fn set(&mut self, stage: Stage) {
        if let Some(incoming) = &mut self.incoming {
            incoming.stage = stage;
        }
    }

    /// The write of the ready `number` is durable.
    pub(super) fn persisted(&mut self, number: u64) {
        if matches!(self.stage(), Some(Stage::Writing(ready)) if ready <= number) {
            self.set(Stage::Written);
        }
    }

    /// The cause of the failures is gone: the next attempt need not wait.
    pub(super) fn end_backoff(&mut self) {
        self.failures = 0;
        if let Some(Stage::FetchBackoff(until)) = self.stage() {
            self.set(Stage::FetchBackoff(until.min(self.ticks)));
        }
    }

    /// Deletes all blocks that were received.
    fn discard_all(&mut self) {
        self.garbage.extend(self.incoming.as_ref().map(|incoming| incoming.manifest.id));
        self.discard_found();
    }

    /// Deletes what a start has found.
    pub(super) fn discard_found(&mut self) {
        self.garbage.append(&mut self.found);
    }

    fn discard_incoming(&mut self) {
        self.garbage.extend(self.incoming.take().map(|incoming| incoming.manifest.id));
    }
}

impl Replica {
    /// A member that was added later has an empty log. The others' logs do not contain how their
    /// state began, so it needs a snapshot first.
    pub(super) fn needs_initial_snapshot(&self) -> bool {
        let invited = self.record.desc.membership.version > 0;
        invited && self.raw.store().terms().last_index() == 0
    }

    /// Makes raft-rs request a snapshot from the leader, if one is needed. raft-rs forgets the
    /// request when the term changes.
    pub(super) fn request_initial_snapshot(&mut self) {
        if self.needs_initial_snapshot() {
            self.raw.raft.pending_request_snapshot = 1;
        }
    }

    /// A follower's response shows that it has the snapshot that it requested. Without this raft-rs
    /// would send it another one.
    pub(super) fn clear_snapshot_request(&mut self, message: &Message) {
        if let Some(progress) = self.raw.raft.mut_prs().get_mut(message.from)
            && !message.reject
            && message.index >= progress.pending_request_snapshot
        {
            progress.pending_request_snapshot = raft::INVALID_INDEX;
        }
    }

    /// A leader offers a snapshot. raft-rs gets the message only when all blocks are here.
    pub(super) fn on_snapshot_offer(
        &mut self,
        store: StoreId,
        message: Message,
    ) -> Result<(), String> {
        let manifest = Manifest::decode(message.get_snapshot().get_data())?;
        if manifest.desc.group != self.group() {
            return Err(format!("a snapshot of group {}", manifest.desc.group));
        }
        let raft = &self.raw.raft;
        let log = &raft.raft_log;
        let LogPosition { index, term } = manifest.position;
        let known = index <= log.committed || log.match_term(index, term);
        if message.term < raft.term || (known && !self.needs_initial_snapshot()) {
            // The snapshot is not needed. raft-rs answers with the last index that this replica
            // has.
            let _ = self.raw.step(message);
            return Ok(());
        }
        if self.snapshots.installing() {
            return Err("a snapshot comes while another one is installed".to_owned());
        }
        if manifest.desc.membership.version < self.record.desc.membership.version {
            return Err("a snapshot with older members than are known here".to_owned());
        }
        self.snapshots.found.retain(|id| *id != manifest.id);
        let leader = ReplicaId(message.from);
        let known = self.snapshots.incoming.as_ref().filter(|i| i.manifest == manifest);
        let stage = match known.map(|incoming| incoming.stage) {
            None => {
                let backoff =
                    self.snapshots.stage().filter(|s| matches!(s, Stage::FetchBackoff(_)));
                self.snapshots.discard_incoming();
                backoff.unwrap_or(Stage::New)
            }
            Some(Stage::FailureReported) => Stage::New,
            Some(stage) => stage,
        };
        let message = Some(message);
        let incoming = Incoming { manifest, from: store, leader, message, stage };
        self.snapshots.incoming = Some(Box::new(incoming));
        Ok(())
    }

    /// A start has found blocks of these snapshots.
    pub(crate) fn set_found_snapshots(&mut self, found: &[Manifest]) {
        self.snapshots.found = found.iter().map(|manifest| manifest.id).collect();
    }

    /// Handles a result of the snapshot threads. Returns the reason if this replica's state is
    /// lost.
    pub(crate) fn on_snapshot(&mut self, note: SnapshotNote, round: &mut Round) -> Option<String> {
        let mine = self.snapshots.incoming.as_ref().is_some_and(|i| i.manifest.id == note.id);
        let stage = self.snapshots.stage().filter(|_| mine);
        match (note.event, stage) {
            (SnapshotEvent::Made(made), _) => self.on_snapshot_made(note.id, made),
            (SnapshotEvent::Received(Ok(())), Some(Stage::Fetching)) => {
                self.snapshots.failures = 0;
                self.snapshots.set(Stage::Received);
            }
            (SnapshotEvent::Received(Err(reason)), Some(Stage::Fetching)) => {
                self.on_fetch_failed(&reason);
            }
            (SnapshotEvent::Received(Ok(())), Some(Stage::Repairing(_))) => {
                self.snapshots.set(Stage::Written);
            }
            (SnapshotEvent::Received(Err(reason)), Some(Stage::Repairing(failures))) => {
                if failures + 1 >= REPAIRS_MAX {
                    return Some(format!(
                        "its snapshot is damaged, and not to be had again: {reason}"
                    ));
                }
                let until = self.snapshots.ticks + self.config.snapshot_retry_ticks;
                self.snapshots.set(Stage::RepairBackoff(failures + 1, until));
            }
            (SnapshotEvent::Loaded(Ok(())), Some(Stage::Loading)) => self.installed(round),
            (SnapshotEvent::Loaded(Err(reason)), Some(Stage::Loading)) => {
                tracing::error!(group = self.group().0, reason, "snapshot damaged here");
                self.snapshots.set(Stage::Repairing(0));
                self.fetch(round);
            }
            // It belongs to a snapshot that has been replaced by another one.
            (SnapshotEvent::Received(_), None) => self.snapshots.discard(note.id),
            _ => {}
        }
        None
    }

    /// A fetch has failed. The first time the leader is asked for another snapshot at once, since
    /// the sender may have stopped. After that there is a backoff, which doubles each time: the
    /// cause may last, as with a full disk.
    fn on_fetch_failed(&mut self, reason: &str) {
        let backoff = backoff_ticks(self.snapshots.failures, self.config.election_ticks as u64);
        self.snapshots.failures = self.snapshots.failures.saturating_add(1);
        tracing::warn!(
            group = self.group().0,
            reason,
            rest_ticks = backoff,
            "snapshot did not come"
        );
        self.snapshots.set(Stage::FetchBackoff(self.snapshots.ticks + backoff));
    }

    /// The disk space that a snapshot needs which has not been requested yet.
    pub(crate) fn snapshot_space_needed(&self) -> Option<u64> {
        let incoming = self.snapshots.incoming.as_ref().filter(|i| i.stage == Stage::New)?;
        Some(snapshot_disk_space(incoming.manifest.content.bytes))
    }

    /// The disk space that the snapshot in progress takes, or will take.
    pub(crate) fn snapshot_space_used(&self) -> u64 {
        let not_fetching = |stage: Stage| {
            matches!(stage, Stage::New | Stage::FetchBackoff(_) | Stage::FailureReported)
        };
        let coming = self.snapshots.incoming.as_ref().filter(|i| !not_fetching(i.stage));
        coming.map_or(0, |incoming| snapshot_disk_space(incoming.manifest.content.bytes))
    }

    fn report_fetch_failed(&self, round: &mut Round) {
        if let Some(incoming) = &self.snapshots.incoming {
            let envelope = self.envelope(incoming.leader, Payload::SnapshotFailed);
            round.send(incoming.from, envelope);
        }
    }

    fn fetch(&self, round: &mut Round) {
        if let Some(incoming) = &self.snapshots.incoming {
            let (asker, from) = (self.asker(round), incoming.from);
            let manifest = incoming.manifest.clone();
            round.snapshots.push(SnapshotTask::Fetch { asker, from, manifest });
        }
    }

    /// Does what is due for snapshots. Called in each round before the ready is handled.
    /// `space_left`: there is not enough disk space for the new snapshot, only this many bytes.
    pub(crate) fn drive_snapshots(&mut self, space_left: Option<u64>, round: &mut Round) {
        self.drive_offers(round);
        self.request_initial_snapshot();
        if self.snapshots.ticks > self.config.snapshot_keep_ticks {
            let found = std::mem::take(&mut self.snapshots.found);
            self.snapshots.garbage.extend(found);
        }
        match self.snapshots.stage() {
            Some(Stage::New) => match space_left {
                Some(room) => {
                    let needed = self.snapshot_space_needed().unwrap_or_default();
                    // What was received of it before takes space, too.
                    self.snapshots.discard_all();
                    // No reason to ask for another one at once: the sender works.
                    self.snapshots.failures = self.snapshots.failures.max(1);
                    self.on_fetch_failed(&format!(
                        "the disk is nearly full: it takes {} KiB of it, {} KiB are to spare; make room, \
                         then it is fetched",
                        needed.div_ceil(1 << 10),
                        room >> 10
                    ));
                }
                None => {
                    self.snapshots.set(Stage::Fetching);
                    self.fetch(round);
                }
            },
            Some(Stage::FetchBackoff(until)) if self.snapshots.ticks >= until => {
                self.snapshots.set(Stage::FailureReported);
                self.report_fetch_failed(round);
            }
            Some(Stage::Received) => self.begin_install(),
            Some(Stage::Written) => self.load(round),
            Some(Stage::RepairBackoff(failures, until)) if self.snapshots.ticks >= until => {
                self.snapshots.set(Stage::Repairing(failures));
                self.fetch(round);
            }
            _ => {}
        }
        let garbage = self.snapshots.garbage.drain(..);
        round.snapshots.extend(garbage.map(SnapshotTask::Remove));
    }

    /// Passes the snapshot to raft-rs once all earlier entries are written and applied. Their
    /// writes and applies would otherwise change a state that the snapshot has replaced.
    fn begin_install(&mut self) {
        let settled = self.log_writes.all_persisted() && self.apply.is_caught_up();
        if !settled {
            return;
        }
        let incoming = self.snapshots.incoming.as_mut().expect("it is here");
        if incoming.manifest.desc.membership.version < self.record.desc.membership.version {
            // The log has brought later members meanwhile.
            return self.snapshots.discard_incoming();
        }
        if let Some(message) = incoming.message.take() {
            // An error means that the snapshot is not needed.
            let _ = self.raw.step(message);
        }
        if self.raw.snap().is_none() {
            self.snapshots.discard_incoming();
        }
    }

    /// Takes the snapshot out of a ready. Returns the log write that begins its install.
    pub(super) fn install_write(&mut self, number: u64, round: &mut Round) -> GroupWrite {
        let incoming = self.snapshots.incoming.as_mut().expect("one that this replica stepped");
        incoming.stage = Stage::Writing(number);
        let Manifest { id, desc, position, .. } = incoming.manifest.clone();
        if desc.membership.version > self.record.desc.membership.version {
            self.adopt(desc, round);
        }
        self.raw.mut_store().reset_to_snapshot(position);
        self.apply.skip_to_snapshot(position.index);
        tracing::info!(group = self.group().0, index = position.index, "snapshot is installed");
        GroupWrite {
            group: self.group(),
            record: Some(self.record.clone()),
            hard_state: Some(self.log_writes.commit_snapshot(position.index)),
            install: Some(Install::Begin(position, id)),
            ..GroupWrite::default()
        }
    }

    /// The log has recorded the install: makes the state machine load the snapshot.
    fn load(&mut self, round: &mut Round) {
        self.snapshots.set(Stage::Loading);
        let asker = self.asker(round);
        let incoming = self.snapshots.incoming.as_ref().expect("it is written");
        let manifest = incoming.manifest.clone();
        round.snapshots.push(SnapshotTask::Load { asker, manifest });
    }

    /// The state machine has loaded it, and its state is durable.
    fn installed(&mut self, round: &mut Round) {
        let Some(incoming) = &self.snapshots.incoming else { return };
        let index = incoming.manifest.position.index;
        self.snapshots.discard_incoming();
        self.apply.on_snapshot_loaded(index);
        self.raw.advance_apply_to(index);
        self.proposals.applied(index);
        self.on_durable_applied(index);
        self.members.applied(index);
        let (group, install) = (self.group(), Some(Install::Done));
        round.write(self.me.replica, 0, GroupWrite { group, install, ..GroupWrite::default() });
    }

    /// Removes and returns every snapshot of which this replica has blocks, except the one that is
    /// being installed: that one is deleted together with the replica.
    pub(crate) fn take_snapshots(&mut self) -> Vec<SnapshotId> {
        if !self.snapshots.installing() {
            self.snapshots.discard_incoming();
        }
        let mut all = std::mem::take(&mut self.snapshots.garbage);
        all.append(&mut self.snapshots.found);
        all.extend(self.offers.take_making());
        all.extend(self.raw.mut_store().set_offer(None).map(|offer| offer.manifest().id));
        all
    }

    /// The install that has begun. It survives a replica that is quarantined; the next start
    /// finishes it.
    pub(crate) fn unfinished_install(&self) -> Option<UnfinishedInstall> {
        let incoming = self.snapshots.incoming.as_ref().filter(|_| self.snapshots.installing())?;
        Some(UnfinishedInstall { id: incoming.manifest.id, loading: self.loading() })
    }

    /// Whether the state machine is loading a snapshot right now.
    pub(crate) fn loading(&self) -> bool {
        self.snapshots.loading()
    }
}

/// Ticks to wait after a failed fetch, when `failures` others have failed before it.
fn backoff_ticks(failures: u32, first: u64) -> u64 {
    match failures.checked_sub(1) {
        None => 0,
        Some(doublings) => {
            first * 1u64.checked_shl(doublings).map_or(BACKOFF_MAX, |n| n.min(BACKOFF_MAX))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_fetches_rest_longer_each_time_up_to_a_limit() {
        let backoff = (0..10).map(|failures| backoff_ticks(failures, 10));
        assert_eq!(backoff.collect::<Vec<_>>(), [0, 10, 20, 40, 80, 80, 80, 80, 80, 80]);
        assert_eq!(backoff_ticks(u32::MAX, 10), 80);
    }
}
