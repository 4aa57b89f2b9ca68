//! One simulated store: disks that survive crashes, and a process that does not.
//!
//! The process holds the product's own parts (shards, log writer, mailboxes, KV state machine)
//! and the queues between them, which the product's threads would serve.

use super::applies::Applies;
use super::codec;
use super::disk::{CrashedLog, SimLog};
use super::engine::SimEngine;
use super::older::StoreFolder;
use super::planted;
use super::snapshots::{Fetch, SimSnapshots};
use super::starts::StartRecord;
use super::swarm::Plan;
use super::sync::Syncs;
use super::table::SimBase;
use super::watched::RecordingStateMachine;
use flotilla_kvserver::placement_agent::stale_replicas::Inquiries;
use flotilla_raftstore::health::{Health, Reason};
use flotilla_raftstore::message::{Applied, LogTask, Request, ShardMessage};
use flotilla_raftstore::snapshot::SnapshotRegistry;
use flotilla_raftstore::{
    Completion, Config, DiskBudget, GroupId, GroupRecord, LogDone, LogStore, LogWriter, Outcome,
    RecoveredGroup, ReplicaId, Reply, Shard, ShardConfig, Shortage, SnapshotStore, SnapshotWorker,
    StateMachine, StoreId, recover_groups,
};
use flotilla_store::engine::{Engine, MemtableEngine};
use flotilla_store::kv::session::Pacer;
use flotilla_store::kv::{KvStateMachine, RegionMeta};
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// A store with its disks.
pub struct Node {
    /// Its id.
    pub store: StoreId,
    /// The log's disk.
    pub log: Arc<SimLog>,
    /// The state machine's disk.
    pub engine: Arc<SimEngine>,
    /// The disk of snapshots.
    pub snapshots: Arc<SimSnapshots>,
    /// Bytes of the table above the engine; 0 = no table.
    table_bytes_max: usize,
    /// See [`Plan::apply_workers`].
    apply_workers: Option<usize>,
    /// Its turns of apply miss the caches, and end early.
    has_rough_turns: bool,
    /// The process, while it runs.
    pub process: Option<Process>,
    /// Grows with every start. Events of an earlier incarnation are ignored.
    pub incarnation: u64,
    /// The process does not run before then.
    pub paused_until: u64,
    /// Its log disk is slow until then.
    pub slow_until: u64,
    /// Each sync of its log takes so much longer.
    pub sync_delay: u64,
    /// No log write that begins ends before then.
    pub log_hangs_until: u64,
    /// The same for applies.
    pub apply_hangs_until: u64,
    /// The same for long turns of apply alone.
    pub long_turns_hang_until: u64,
    /// The process was asked to stop and will end soon.
    pub stopping: bool,
    /// Applies and syncs of the state machine are slow until then.
    pub slow_engine_until: u64,
    /// Its disk is full until then.
    pub full_until: u64,
    /// The remaining space, if its disk is nearly full.
    pub shortage: Option<Shortage>,
    /// The end of `shortage`.
    pub shortage_until: u64,
    /// Replicas whose state here is corrupted.
    pub damaged: BTreeMap<GroupId, ReplicaId>,
    /// Replicas with a wrong record that no checksum reveals.
    pub altered: BTreeMap<GroupId, ReplicaId>,
    /// It does not start before then.
    pub down_until: u64,
    /// Groups whose replica here was lost: placement has created it once, and does not create it
    /// again.
    created: BTreeSet<GroupId>,
    /// Replicas that were lost and are not rebuilt yet.
    pub lost: Vec<(GroupId, ReplicaId)>,
    /// The number of starts, as the store's folder has it.
    pub starts: u64,
    /// The number of starts, as placement has it.
    pub starts_confirmed: u64,
    /// What the product knows of them.
    pub(super) start_record: StartRecord,
    /// An earlier copy of its folder.
    pub copy: Option<StoreFolder>,
    /// It was never wiped, nor an older copy.
    pub complete: bool,
    /// At its last start, replicas of an older copy were left.
    pub older_copy: bool,
}

/// A shard with its inbox.
pub struct ShardSlot {
    /// The product's shard.
    pub shard: Shard,
    /// Messages for its next round.
    pub inbox: Vec<ShardMessage>,
    /// A round is scheduled.
    pub scheduled: bool,
    /// Its thread is stalled until then.
    pub stalled_until: u64,
    /// A look at its alarm is scheduled.
    pub is_watched: bool,
}

/// A worker with its queue; at most one batch is being processed.
pub struct Worker<W, T, D> {
    /// The product's worker.
    pub worker: W,
    /// Tasks for its next batch.
    pub queue: Vec<T>,
    /// A start is scheduled, or a batch is being processed.
    pub busy: bool,
    /// The follow-up work of the batch that is being processed.
    pub done: Option<D>,
}

impl<W, T, D> Worker<W, T, D> {
    pub(super) fn new(worker: W) -> Self {
        Worker { worker, queue: Vec::new(), busy: false, done: None }
    }
}

/// A running store.
pub struct Process {
    /// Its shards.
    pub shards: Vec<ShardSlot>,
    /// Its log writer.
    pub log: Worker<LogWriter, LogTask, LogDone>,
    /// Owns the verdict on the store.
    pub health: Health,
    /// Why its leaders have given way.
    pub moves: Vec<Reason>,
    /// The size of the unanswered commands of its real services.
    pub bytes_in_flight: u64,
    /// The replicas that ask whether they were removed.
    pub inquiries: Inquiries,
    /// Decides which ticks count for sessions.
    pub pacer: Pacer,
    /// Its mailboxes and apply workers.
    pub applies: Applies,
    /// The product's snapshot threads.
    pub snapshots: SnapshotWorker,
    /// The limits that snapshot threads share.
    pub traffic: SnapshotRegistry,
    /// The free disk space that shards share.
    pub room: Arc<DiskBudget>,
    /// Snapshots that are being fetched.
    pub fetches: BTreeMap<u64, Fetch>,
    /// Number of fetches so far.
    pub fetches_begun: u64,
    /// States that wait to be destroyed, each with the shard to notify. The first one is being
    /// destroyed.
    pub destroys: VecDeque<(usize, Applied)>,
    /// The state machine, with a record of the calls to it.
    pub recording: Arc<RecordingStateMachine>,
    /// The thread that syncs it.
    pub syncs: Syncs,
    /// [`KvStateMachine::changes`] when its regions were last checked.
    pub regions_seen: u64,
    /// Applied indexes as the apply worker publishes them.
    pub applied: BTreeMap<GroupId, (ReplicaId, u64)>,
    /// Outcomes that were not handled yet.
    pub sink: Arc<Sink>,
}

/// Collects outcomes by ticket.
#[derive(Default)]
pub struct Sink(Mutex<Vec<(u64, Outcome)>>);

impl Sink {
    /// The outcomes since the last call.
    pub fn take(&self) -> Vec<(u64, Outcome)> {
        std::mem::take(&mut self.0.lock())
    }
}

impl Completion for Sink {
    fn complete(&self, ticket: u64, outcome: Outcome) {
        self.0.lock().push((ticket, outcome));
    }
}

impl Process {
    /// The state machine.
    #[must_use]
    pub fn state_machine(&self) -> &Arc<KvStateMachine> {
        self.recording.inner()
    }

    /// The reply handle of a request.
    #[must_use]
    pub fn reply(&self, ticket: u64) -> Reply {
        Reply::new(Arc::clone(&self.sink) as Arc<dyn Completion>, ticket)
    }

    /// The number of the shard that owns `group`.
    #[must_use]
    pub fn shard_of(&self, group: GroupId) -> usize {
        (group.0 % self.shards.len() as u64) as usize
    }
}

impl Node {
    /// A store with empty disks, switched off.
    #[must_use]
    pub fn new(store: StoreId, plan: &Plan) -> Self {
        Node {
            store,
            log: Arc::default(),
            engine: Arc::default(),
            snapshots: Arc::default(),
            table_bytes_max: plan.table_bytes_max,
            apply_workers: plan.apply_workers,
            has_rough_turns: !plan.faults.is_empty(),
            process: None,
            incarnation: 0,
            paused_until: 0,
            slow_until: 0,
            sync_delay: 0,
            log_hangs_until: 0,
            apply_hangs_until: 0,
            long_turns_hang_until: 0,
            stopping: false,
            slow_engine_until: 0,
            full_until: 0,
            shortage: None,
            shortage_until: 0,
            damaged: BTreeMap::new(),
            altered: BTreeMap::new(),
            down_until: 0,
            created: BTreeSet::new(),
            lost: Vec::new(),
            starts: 0,
            starts_confirmed: 0,
            start_record: StartRecord::default(),
            copy: None,
            complete: true,
            older_copy: false,
        }
    }

    /// Starts the process from its disks; returns what was recovered. Regions without a group in
    /// the log are created on their first members, as placement would do it. A replica that joins
    /// later gets its region from a snapshot.
    pub fn start(
        &mut self,
        config: &Arc<Config>,
        regions: &[RegionMeta],
        seed: u64,
    ) -> Result<Vec<RecoveredGroup>, String> {
        self.incarnation += 1;
        self.paused_until = 0;
        self.stopping = false;
        let engine = self.open_engine();
        let syncs = Syncs::new(Arc::clone(&engine));
        let state_machine = KvStateMachine::new(engine).map_err(|e| e.to_string())?;
        state_machine.set_complete(self.complete);
        self.older_copy &= !self.damaged.is_empty();
        state_machine.set_older_copy(self.older_copy);
        for region in regions.iter().filter(|region| self.must_be_created(region)) {
            state_machine.create_region(region).map_err(|e| e.to_string())?;
        }
        // Checkpoints of region creations do not count.
        self.engine.take_checkpoints();
        let engine = Arc::clone(&self.engine);
        let seed = seed ^ self.store.0 ^ self.incarnation.rotate_left(32);
        let mut recording = RecordingStateMachine::new(state_machine, engine);
        if self.apply_workers.is_some() {
            recording.apply_by_group(self.has_rough_turns.then_some(seed));
        }
        let recording = Arc::new(recording);
        let log = Arc::clone(&self.log) as Arc<dyn LogStore>;
        let machine = Arc::clone(&recording) as Arc<dyn StateMachine>;
        let store = Arc::clone(&self.snapshots) as Arc<dyn SnapshotStore>;
        let block_bytes = config.snapshot_block_bytes;
        let snapshots = SnapshotWorker::new(store, Arc::clone(&machine), block_bytes);
        self.confirm_start()?;
        let recovered = recover_groups(log.as_ref(), machine.as_ref(), &snapshots);
        let recovered = recovered.map_err(|e| e.to_string())?;
        // The invariants decide whether it may be corrupted.
        let damaged = recovered.iter().filter(|group| group.damage.is_some());
        damaged.for_each(|group| recording.damage(group.log.group));
        // What a start writes is durable before anything else happens.
        self.log.complete();
        let (mut shards, health) = (Vec::new(), Health::new(config));
        let applies = Applies::new(Arc::clone(&machine), self.apply_workers.unwrap_or(2));
        for shard in 0..config.shards {
            let parts = ShardConfig {
                config: Arc::clone(config),
                shard,
                store: self.store,
                seed,
                log: Arc::clone(&log),
            };
            let own = |g: &&RecoveredGroup| g.log.group.0 % config.shards as u64 == shard as u64;
            let groups = recovered.iter().filter(own).cloned().map(planted::in_recovered).collect();
            let mut shard = Shard::new(parts, groups).map_err(|e| e.to_string())?;
            shard.watch(Arc::clone(&machine));
            shard.follow_health(&health);
            shard.follow_held_groups(Arc::clone(&applies.held));
            shards.push(ShardSlot {
                shard,
                inbox: Vec::new(),
                scheduled: false,
                stalled_until: 0,
                is_watched: false,
            });
        }
        self.process = Some(Process {
            shards,
            log: Worker::new(LogWriter::new(log)),
            health,
            moves: Vec::new(),
            bytes_in_flight: 0,
            inquiries: Inquiries::default(),
            pacer: Pacer::default(),
            applies,
            snapshots,
            traffic: SnapshotRegistry::new(config.snapshot_disk_bytes_max),
            room: Arc::default(),
            fetches: BTreeMap::new(),
            fetches_begun: 0,
            destroys: VecDeque::new(),
            recording,
            syncs,
            regions_seen: 0,
            applied: recovered
                .iter()
                .map(|g| (g.log.group, (g.log.record.replica, g.applied)))
                .collect(),
            sink: Arc::default(),
        });
        self.create_missing(regions, &recovered);
        Ok(recovered)
    }

    /// The region is to be created on this store, and its group does not exist here yet.
    fn must_be_created(&self, region: &RegionMeta) -> bool {
        let held = self.log.with_group(region.group, |log| log.record.is_some());
        let own = region.desc().on_store(self.store).is_some();
        own && held != Some(true) && self.may_be_created(region.group)
    }

    /// A replica that was here before may have voted, so it must not be created again.
    fn may_be_created(&self, group: GroupId) -> bool {
        let recreate = flotilla_raftstore::mutant::active("wiped_store_created_again");
        !self.created.contains(&group) || recreate
    }

    fn open_engine(&self) -> Arc<dyn Engine> {
        let engine = Arc::clone(&self.engine);
        match self.table_bytes_max {
            0 => engine,
            most => Arc::new(
                MemtableEngine::new(Box::new(SimBase::new(engine)), most)
                    .with_run_steps_min(1)
                    .with_record_cache(most),
            ),
        }
    }

    fn create_missing(&mut self, regions: &[RegionMeta], recovered: &[RecoveredGroup]) {
        let missing = |region: &&RegionMeta| {
            let found = recovered.iter().any(|r| r.log.group == region.group);
            !found && self.may_be_created(region.group)
        };
        let missing: Vec<&RegionMeta> = regions.iter().filter(missing).collect();
        let process = self.process.as_mut().expect("started just now");
        for region in missing {
            let desc = region.desc();
            let Some(own) = desc.on_store(self.store) else { continue };
            let record = GroupRecord::new(desc, own.replica);
            let reply = process.reply(codec::NO_TICKET);
            let shard = process.shard_of(region.group);
            let request = Request::CreateGroup { record, reply };
            process.shards[shard].inbox.push(ShardMessage::Requests(vec![request]));
        }
    }

    /// Makes its disks full, or frees space again.
    pub fn set_full(&self, full: bool) {
        self.log.set_full(full);
        self.engine.set_full(full);
    }

    /// The folder is about to be lost. Remembers the replicas that placement must not create again.
    pub(super) fn note_created(&mut self) {
        self.complete = false;
        self.created.extend(self.log.groups());
    }

    /// Replaces the disks by empty ones, while the process does not run. Returns the lost replicas.
    pub fn wipe(&mut self) -> Vec<(GroupId, ReplicaId)> {
        let lost = self.log.replicas();
        self.note_created();
        self.forget_starts();
        (self.log, self.engine) = (Arc::default(), Arc::default());
        (self.snapshots, self.copy) = (Arc::default(), None);
        (self.full_until, self.shortage) = (0, None);
        self.damaged.clear();
        self.lost.clone_from(&lost);
        lost
    }

    /// Ends the process. With `power_cut` the disks lose what was not synced.
    pub fn crash(&mut self, power_cut: bool, rng: &mut SmallRng) -> (CrashedLog, usize) {
        self.process = None;
        let log = self.log.crash(power_cut, rng);
        let engine_lost = if power_cut {
            self.snapshots.crash(rng);
            self.engine.crash(rng)
        } else {
            self.engine.kill();
            0
        };
        (log, engine_lost)
    }
}
