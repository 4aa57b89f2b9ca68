//! The simulated cluster: one event heap, one clock, one seed.
//!
//! Every step takes the earliest event, advances the clock to it, runs one part of the product
//! once, carries out its effects, and checks the invariants. Nothing else advances time, and all
//! random choices come from one generator, so a seed always gives the same run.

use super::api::{Api, ApiEvent};
use super::changes::Changes;
use super::clients::Clients;
use super::clock::{Clocks, MICROS, MILLIS};
use super::codec::{self, Page};
use super::counts::Counts;
use super::disk::NO_SPACE;
use super::lost::QuorumLoss;
use super::net::Net;
use super::node::Node;
use super::placement::{Placement, PlacementEvent};
use super::reshape::Reshapes;
use super::swarm::Plan;
use super::trace::Trace;
use crate::simulator::invariants::Invariants;
use bytes::Bytes;
use flotilla_raftstore::message::{Asker, FetchTask};
use flotilla_raftstore::snapshot::Manifest;
use flotilla_raftstore::{
    Config, Envelope, GroupId, Moment, Outcome, ReplicaId, SnapshotId, StoreId,
};
use flotilla_store::kv::RegionMeta;
use flotilla_store::kv::reader::ReadError;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;

/// Work of one process; ignored once that process has ended.
#[derive(Debug)]
pub enum Work {
    /// A shard handles its inbox.
    Round(usize),
    /// The alarm thread looks at a shard.
    Alarm(usize),
    /// The ticker ticks.
    Tick,
    /// The leases of sessions get their tick of this number.
    LeaseTick(u64),
    /// The log writer writes its queue to the disk.
    LogStart,
    /// The log write is durable.
    LogDone,
    /// This apply worker takes a turn.
    ApplyTake(usize),
    /// It runs the turn of this number.
    ApplyRun(usize, u64),
    /// It publishes the results.
    ApplyDone(usize),
    /// A group that was parked in apply is ready again.
    ApplyWake(GroupId),
    /// The maintenance thread begins an engine sync, if it has begun just so many.
    SyncStart(u64),
    /// The sync is done.
    SyncDone,
    /// A snapshot thread makes a snapshot.
    SnapshotMake(Asker, SnapshotId, bool),
    /// The next block of a fetched snapshot arrives, or fails.
    SnapshotBlock(u64),
    /// A snapshot thread loads one into the state machine.
    SnapshotLoad(Asker, Box<Manifest>),
    /// A snapshot thread deletes one.
    SnapshotRemove(SnapshotId),
    /// The thread that destroys states has destroyed the first one in its queue.
    Destroy,
    /// All corrupted states are read.
    ReadDamaged,
    /// The reader thread carries out these reads.
    Fetch(Vec<FetchTask>),
    /// A service thread reads the engine after the read barrier of this ticket.
    Read(u64),
}

/// An event.
#[derive(Debug)]
pub enum Event {
    /// Work of the process of a node (by index) in one incarnation.
    Process(usize, u64, Work),
    /// A frame arrives: from a store, at a node.
    Deliver(StoreId, usize, Vec<Envelope>),
    /// A node's transport reports a store as unreachable.
    Unreachable(usize, StoreId),
    /// A node's transport reports that a store has refused a connection.
    Refused(usize, StoreId),
    /// The next refusals for a store that is alive.
    FalseRefusal,
    /// A request of a client arrives at a node.
    Request(usize, u64),
    /// An answer arrives at its client.
    Answer(u64, Outcome),
    /// A read's answer arrives at its client.
    ReadAnswer(u64, Result<Page, ReadError>),
    /// An operation has timed out.
    Timeout(u64),
    /// A client retries its operation.
    RetryOperation(u64),
    /// A client begins its next operation.
    NextOperation(usize),
    /// Something happens to a client of the whole API.
    Api(Box<ApiEvent>),
    /// The next fault.
    Fault,
    /// The next state machine fails at an entry.
    ApplyFailure,
    /// The next clock fault.
    Clock,
    /// The next restart of a follower while another one does not hear the leader.
    LeaseChallenge,
    /// That follower restarts: its node, and the leader that does not reach it afterwards.
    RestartFollower(usize, usize),
    /// The next full or slow disk.
    Disk,
    /// A node's full disk has space again.
    DiskFreed(usize),
    /// The next disk runs low on space.
    Shortage,
    /// A node's disk is not low on space any more.
    ShortageEnds(usize),
    /// The next state is corrupted.
    Damage,
    /// Most of the stores are lost for good.
    LoseMajority,
    /// The operator checks the groups that lost their quorum.
    RecoverGroups,
    /// The next store loses its disks.
    Wipe,
    /// The next step of copying a folder and restoring it.
    Copy,
    /// The operator checks a node that was wiped.
    Rebuild(usize),
    /// The next membership change of a group.
    Change,
    /// The operator brings every group to its final membership.
    SettleMembership,
    /// A learner is removed, soon after it was added.
    RemoveLearner(GroupId, ReplicaId),
    /// The next random split or merge.
    Reshape,
    /// A node proposes the command of an order.
    Propose(usize, GroupId, Bytes),
    /// A fault hits a node in the middle of a split or a merge.
    FaultAt(usize),
    /// Something happens to placement.
    Placement(Box<PlacementEvent>),
    /// A node that was asked to stop ends, if it is still in this incarnation, and stays down for
    /// so long.
    StopProcess(usize, u64, u64),
    /// A node starts again.
    Start(usize),
    /// A direction between two stores works again.
    RestoreLink(u64, u64),
}

struct Scheduled {
    at: u64,
    order: u64,
    event: Event,
}

impl PartialEq for Scheduled {
    fn eq(&self, other: &Self) -> bool {
        (self.at, self.order) == (other.at, other.order)
    }
}
impl Eq for Scheduled {}
impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Scheduled {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.order).cmp(&(other.at, other.order))
    }
}

/// The simulated cluster with its clients, faults and invariants.
pub struct World {
    pub(super) plan: Plan,
    pub(super) config: Arc<Config>,
    pub(super) rng: SmallRng,
    /// The regions as the most advanced replica of each has them, in key order.
    pub(super) regions: Vec<RegionMeta>,
    pub(super) reshapes: Reshapes,
    /// Without it the simulator gives all orders itself.
    pub(super) placement: Option<Placement>,
    pub(super) nodes: Vec<Node>,
    pub(super) net: Net,
    pub(super) clients: Clients,
    pub(super) api: Api,
    pub(super) invariants: Invariants,
    /// Membership changes and leader transfers that were requested.
    pub(super) changes: Changes,
    /// No membership change is to come, so replicas may be lost.
    pub(super) membership_settled: bool,
    /// The lost majority of the stores.
    pub(super) loss: Option<QuorumLoss>,
    /// Faults are still injected.
    pub(super) faults_active: bool,
    /// A store lost acknowledged entries without anybody knowing, so a group may have two
    /// histories. The invariants that assume one are not checked.
    pub(super) diverged: bool,
    /// Bytes of messages with entries that each node has received.
    pub(super) log_bytes_received: Vec<u64>,
    /// What each node's clocks show.
    pub(super) clocks: Vec<Clocks>,
    heap: BinaryHeap<Reverse<Scheduled>>,
    order: u64,
    /// How often each kind of event happened.
    pub counts: Counts,
    /// The recorded events.
    pub trace: Trace,
    /// Violated invariants.
    pub violations: Vec<String>,
    /// Simulated time.
    pub now: u64,
}

impl World {
    /// A cluster for this plan, with all stores stopped.
    #[must_use]
    pub fn new(plan: Plan) -> Self {
        let regions: Vec<RegionMeta> =
            (0..plan.groups).map(|n| codec::region(n, plan.groups, plan.members)).collect();
        World {
            config: Arc::new(plan.config.clone()),
            rng: SmallRng::seed_from_u64(plan.seed),
            nodes: (1..=plan.stores).map(|store| Node::new(StoreId(store), &plan)).collect(),
            net: Net::new(plan.network_conditions),
            clients: Clients::new(&plan, &regions),
            api: Api::default(),
            invariants: Invariants::new(&plan, &regions),
            changes: Changes::default(),
            membership_settled: plan.membership_frozen_at.is_none(),
            reshapes: Reshapes::default(),
            placement: None,
            loss: None,
            faults_active: true,
            diverged: false,
            log_bytes_received: vec![0; plan.stores as usize],
            clocks: plan.clocks(),
            heap: BinaryHeap::new(),
            order: 0,
            counts: Counts::default(),
            trace: Trace::default(),
            violations: Vec::new(),
            now: 0,
            regions,
            plan,
        }
    }

    /// Schedules `event` in `delay` nanoseconds.
    pub(super) fn after(&mut self, delay: u64, event: Event) {
        self.order += 1;
        self.heap.push(Reverse(Scheduled { at: self.now + delay, order: self.order, event }));
    }

    /// Schedules work of the process that now runs on a node.
    pub(super) fn work_after(&mut self, delay: u64, node: usize, work: Work) {
        let incarnation = self.nodes[node].incarnation;
        self.after(delay, Event::Process(node, incarnation, work));
    }

    /// A short random delay, as that of threads and of the loopback network.
    pub(super) fn jitter(&mut self) -> u64 {
        self.rng.random_range(5 * MICROS..200 * MICROS)
    }

    /// Records an event of a node.
    pub(super) fn note(&mut self, what: &'static str, node: usize, numbers: [u64; 3]) {
        self.trace.record(self.now, what, node as u64 + 1, numbers);
    }

    /// Runs until `done` returns true or the time is `until`; returns whether it is done. Stops at
    /// a violation.
    pub fn run_until(&mut self, until: u64, done: impl Fn(&World) -> bool) -> bool {
        while self.violations.is_empty() {
            if done(self) {
                return true;
            }
            match self.heap.peek() {
                Some(Reverse(next)) if next.at <= until => {}
                _ => {
                    self.now = self.now.max(until);
                    return false;
                }
            }
            let Reverse(next) = self.heap.pop().expect("peeked just now");
            self.now = next.at;
            self.clients.now = self.now;
            self.step(next.event);
            if self.diverged {
                self.violations.clear();
            }
        }
        false
    }

    fn step(&mut self, event: Event) {
        match event {
            Event::Process(node, incarnation, work) => self.process_step(node, incarnation, work),
            Event::Deliver(from, node, envelopes) => self.deliver(from, node, envelopes),
            Event::Unreachable(node, store) => self.unreachable(node, store),
            Event::Refused(node, store) => self.report_refusal(node, store),
            Event::FalseRefusal => self.next_false_refusal(),
            Event::Request(node, ticket) => self.request(node, ticket),
            Event::Answer(ticket, outcome) => self.client_answer(ticket, outcome),
            Event::ReadAnswer(ticket, seen) => self.client_read_answer(ticket, seen),
            Event::Timeout(operation) => self.client_timeout(operation),
            Event::RetryOperation(operation) => self.client_retry(operation),
            Event::NextOperation(client) => self.start_operation(client),
            Event::Api(event) => self.api_step(*event),
            Event::Fault => self.next_fault(),
            Event::ApplyFailure => self.next_apply_failure(),
            Event::Clock => self.next_clock(),
            Event::Disk => self.next_disk_fault(),
            Event::DiskFreed(node) => self.free_disk(node),
            Event::Shortage => self.next_shortage(),
            Event::ShortageEnds(node) => self.end_shortage(node),
            Event::Damage => self.next_damage(),
            Event::LoseMajority => self.lose_majority(),
            Event::RecoverGroups => self.recover_groups(),
            Event::LeaseChallenge => self.next_lease_challenge(),
            Event::RestartFollower(node, leader) => self.restart_follower(node, leader),
            Event::Wipe => self.next_wipe(),
            Event::Copy => self.next_copy(),
            Event::Rebuild(node) => self.rebuild(node),
            Event::Change => self.next_change(),
            Event::SettleMembership => self.settle_membership(),
            Event::RemoveLearner(group, replica) => self.remove_learner(group, replica),
            Event::Placement(event) => self.placement_step(*event),
            Event::Reshape => self.next_reshape(),
            Event::Propose(node, group, command) => self.propose(node, group, command),
            Event::FaultAt(node) => self.fault_at(node),
            Event::StopProcess(node, incarnation, time) => {
                self.stop_process(node, incarnation, time)
            }
            Event::Start(node) => self.start(node),
            Event::RestoreLink(from, to) => self.net.restore_link(from, to),
        }
    }

    fn process_step(&mut self, node: usize, incarnation: u64, work: Work) {
        let target = &self.nodes[node];
        if target.incarnation != incarnation || target.process.is_none() {
            return;
        }
        if target.paused_until > self.now {
            let wait = target.paused_until - self.now;
            return self.after(wait, Event::Process(node, incarnation, work));
        }
        self.work(node, work);
        self.after_work(node);
    }

    /// The end of a node's pause, if its process is paused.
    pub(super) fn paused(&self, node: usize) -> Option<u64> {
        let until = self.nodes[node].paused_until;
        (until > self.now).then_some(until)
    }

    /// Starts a node.
    pub(super) fn start(&mut self, node: usize) {
        if self.nodes[node].process.is_some() {
            return;
        }
        let down_until = self.nodes[node].down_until;
        if down_until > self.now {
            return self.after(down_until - self.now, Event::Start(node));
        }
        // Opening files takes space as well; sometimes there is just enough.
        if self.nodes[node].full_until > self.now && self.rng.random_bool(0.5) {
            return self.retry_start_on_full_disk(node);
        }
        if !self.start_beside_store(node) {
            return;
        }
        let (config, seed) = (Arc::clone(&self.config), self.plan.seed);
        let started = self.nodes[node].start(&config, &self.clients.spaces, seed);
        let incarnation = self.nodes[node].incarnation;
        self.note("start", node, [incarnation, 0, 0]);
        if incarnation > 1 {
            self.counts.add("restarts from disk");
        }
        match started {
            Ok(recovered) => {
                self.observe_start(node);
                let problems = self.invariants.started(node, &recovered);
                self.violations.extend(problems);
            }
            Err(why) if why.contains(NO_SPACE) => {
                self.nodes[node].crash(false, &mut self.rng);
                self.crash_beside_store(node, false);
                return self.retry_start_on_full_disk(node);
            }
            Err(why) => self.violations.push(format!("store {}: no start: {why}", node + 1)),
        }
        for shard in 0..self.config.shards {
            self.wake(node, shard);
        }
        if self.nodes[node].shortage.is_some() {
            self.report_disk_space(node);
        }
        self.schedule_damage_reads(node);
        self.distrust_children(node);
        let tick = self.rng.random_range(0..self.config.tick_interval_ms * MILLIS);
        self.work_after(tick, node, Work::Tick);
        self.schedule_first_sync(node);
        self.start_service(node);
        self.after_work(node);
    }

    /// Stops a node at once; its callers find their connections broken.
    pub(super) fn crash(&mut self, node: usize, power_cut: bool, down_for: u64) {
        let was_starting = self.crash_beside_store(node, power_cut);
        if self.nodes[node].process.is_none() {
            if was_starting {
                self.after(down_for, Event::Start(node));
            }
            return;
        }
        if !power_cut {
            self.save_histories(node);
            self.refuse_connections_to(node);
        }
        let (log, engine_lost) = self.nodes[node].crash(power_cut, &mut self.rng);
        self.note("crash", node, [u64::from(power_cut), log.lost as u64, engine_lost as u64]);
        self.counts.add(if power_cut { "power cuts" } else { "kills" });
        self.counts.add_many("log writes kept in a crash", log.kept as u64);
        self.counts.add_many("log writes lost in a crash", log.lost as u64);
        self.counts.add_many("log writes torn in a crash", log.torn as u64);
        self.counts.add_many("engine writes lost in a crash", engine_lost as u64);
        self.invariants.crashed(node);
        self.break_connections(node);
        self.after(down_for, Event::Start(node));
    }

    /// Reports broken connections to the clients that wait for this node.
    fn break_connections(&mut self, node: usize) {
        for ticket in self.clients.tickets_on(node) {
            let group = self.clients.group_of(ticket);
            let delay = self.jitter();
            let error = flotilla_raftstore::Error::Unknown { group };
            self.after(delay, Event::Answer(ticket, Err(error)));
        }
    }

    /// What a node's clocks show.
    pub(super) fn moment(&self, node: usize) -> Moment {
        super::planted::in_moment(self.clocks[node].read(self.now))
    }

    /// Ends a node's pause.
    pub(super) fn resume(&mut self, node: usize) {
        self.nodes[node].paused_until = 0;
    }
}
