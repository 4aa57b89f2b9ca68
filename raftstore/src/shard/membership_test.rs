use super::*;
use crate::completion::Outcome;
use crate::config::Config;
use crate::log::{LogStore, MemoryLog};
use crate::members::{
    ChangeRefusal, OperationId, PendingChange, RecoverRequest, ReplicaDesc, ReplicaRole,
};
use crate::message::{Applied, DurableApplied, Persisted, ReadMode, Request, ShardMessage};
use crate::recovery::RecoveredGroup;
use crate::shard::ShardConfig;
use crate::types::{EntryKind, LogEntry, Nanos};
use bytes::Bytes;
use std::sync::{Arc, mpsc};

/// A shard of store 1 that allows one small entry in flight. The tests write its log and apply its
/// entries step by step.
struct Stepped {
    shard: Shard,
    now: u64,
    answers: mpsc::Receiver<(&'static str, Outcome)>,
    callers: mpsc::Sender<(&'static str, Outcome)>,
}

fn desc(group: u64, version: u64, members: &[(u64, u64, ReplicaRole)]) -> GroupDesc {
    let member = |(replica, store, role): &(u64, u64, ReplicaRole)| ReplicaDesc {
        replica: ReplicaId(*replica),
        store: StoreId(*store),
        role: *role,
    };
    let mut desc = GroupDesc::new(GroupId(group), members.iter().map(member).collect());
    desc.membership.version = version;
    desc
}

fn persisted(round: &Round) -> ShardMessage {
    let note = |t: &LogTask| Persisted { group: t.write.group, replica: t.replica, ready: t.ready };
    ShardMessage::Persisted(round.log.iter().map(note).collect())
}

fn applied(round: &Round) -> ShardMessage {
    let note = |task: &ApplyTask| Applied {
        group: task.group,
        replica: task.replica,
        index: task.entries.last().map_or(0, |c| c.entry.position.index),
        bytes: task.bytes,
        destroyed: matches!(task.notice, Some(Notice::Destroy)),
        failure: None,
    };
    ShardMessage::Applied(round.apply.iter().map(note).collect())
}

/// Store 2 sends these members to `to`.
fn members_arrive(desc: &GroupDesc, to: u64) -> ShardMessage {
    let record = GroupRecord::new(desc.clone(), ReplicaId(2));
    let envelopes = vec![members_message(&record, ReplicaId(to))];
    ShardMessage::Deliver { from: StoreId(2), envelopes }
}

impl Stepped {
    fn new() -> Stepped {
        Stepped::over(MemoryLog::new(), Vec::new())
    }

    fn over(log: Arc<MemoryLog>, groups: Vec<RecoveredGroup>) -> Stepped {
        let config = Arc::new(Config { small_entries_max: 1, ..Config::default() });
        let parts = ShardConfig { config, shard: 0, store: StoreId(1), seed: 1, log };
        let shard = Shard::new(parts, groups).unwrap();
        let (callers, answers) = mpsc::channel();
        Stepped { shard, now: 0, answers, callers }
    }

    fn reply(&self, name: &'static str) -> Reply {
        let callers = self.callers.clone();
        OnceCompletion::reply(move |outcome| callers.send((name, outcome)).unwrap())
    }

    fn round(&mut self, inbox: Vec<ShardMessage>) -> Round {
        self.shard.round(inbox, Nanos(self.now)).unwrap()
    }

    /// Runs rounds until nothing is left to write or to apply.
    fn work(&mut self, mut inbox: Vec<ShardMessage>) {
        loop {
            let round = self.round(inbox);
            if round.log.is_empty() && round.apply.is_empty() {
                return;
            }
            inbox = vec![persisted(&round), applied(&round)];
        }
    }

    /// Makes replica 1 the leader and only voter of the group.
    fn lead(&mut self, group: u64) {
        let record = GroupRecord::new(desc(group, 0, &[(1, 1, ReplicaRole::Voter)]), ReplicaId(1));
        let reply = self.reply("created");
        self.work(vec![ShardMessage::Requests(vec![Request::CreateGroup { record, reply }])]);
        for _ in 0..100 {
            self.now += 100_000_000;
            self.work(vec![ShardMessage::Tick]);
        }
        assert!(self.shard.views().iter().all(|view| view.leading));
    }

    fn propose(&self, group: u64, name: &'static str) -> ShardMessage {
        let (group, command, reply) = (GroupId(group), Bytes::from(name), self.reply(name));
        ShardMessage::Requests(vec![Request::Propose { group, command, takes_away: false, reply }])
    }

    fn answered(&self) -> Vec<(&'static str, Outcome)> {
        self.answers.try_iter().collect()
    }
}

#[test]
fn a_shard_with_idle_time_has_entries_of_all_groups_in_flight() {
    const GROUPS: u64 = 20;
    let appended = |round: Round| round.log.iter().map(|t| t.write.append.len()).sum::<usize>();
    for (has_idle_time, at_once, later) in [(true, 20, 0), (false, 1, 19)] {
        let mut stepped = Stepped::new();
        (1..=GROUPS).for_each(|group| stepped.lead(group));
        stepped.shard.set_has_idle_time(has_idle_time);
        let inbox = (1..=GROUPS).map(|group| stepped.propose(group, "small")).collect();
        assert_eq!(appended(stepped.round(inbox)), at_once);
        // No entry is committed meanwhile.
        stepped.shard.set_has_idle_time(true);
        assert_eq!(appended(stepped.round(Vec::new())), later);
    }
}

#[test]
fn a_removed_replica_answers_everybody_and_gives_its_turn_away() {
    let mut stepped = Stepped::new();
    stepped.lead(1);
    stepped.lead(2);
    stepped.answered();
    let under_way = vec![stepped.propose(1, "in flight")];
    let first = stepped.round(under_way);
    assert!(stepped.shard.proposal_scheduler.must_queue());
    let group = GroupId(2);
    let read = Request::ReadBarrier {
        group,
        mode: ReadMode::Linearizable,
        reply: stepped.reply("piggybacked"),
    };
    let inbox = vec![stepped.propose(2, "queued"), ShardMessage::Requests(vec![read])];
    stepped.round(inbox);
    assert_eq!(stepped.answered(), [], "both wait for the group's turn");

    let gone = Err(Error::NoGroup { group });
    stepped.round(vec![members_arrive(&desc(2, 5, &[(2, 2, ReplicaRole::Voter)]), 1)]);
    assert_eq!(stepped.answered(), [("queued", gone.clone()), ("piggybacked", gone)]);
    stepped.round(vec![members_arrive(&desc(1, 5, &[(2, 2, ReplicaRole::Voter)]), 1)]);
    assert_eq!(stepped.answered(), [("in flight", Err(Error::Unknown { group: GroupId(1) }))]);
    assert!(
        !stepped.shard.proposal_scheduler.must_queue(),
        "no group is queued or has an entry in flight"
    );
    stepped.round(vec![persisted(&first)]);
    assert!(stepped.shard.describe().is_empty());
}

/// Results of the workers for a removed replica must not reach its successor.
#[test]
fn late_notes_of_a_removed_replica_are_ignored() {
    let mut stepped = Stepped::new();
    stepped.lead(1);
    stepped.work(vec![members_arrive(&desc(1, 5, &[(2, 2, ReplicaRole::Voter)]), 1)]);
    let members = [(2, 2, ReplicaRole::Voter), (3, 1, ReplicaRole::Learner)];
    stepped.work(vec![members_arrive(&desc(1, 6, &members), 3)]);
    let (group, replica) = (GroupId(1), ReplicaId(1));
    let late = Applied { group, replica, index: 70, bytes: 0, destroyed: false, failure: None };
    let durable = DurableApplied { group, replica, index: 70, log_needed: u64::MAX };
    for _ in 0..2 {
        stepped.round(vec![
            ShardMessage::Persisted(vec![Persisted { group, replica, ready: 50 }]),
            ShardMessage::Applied(vec![late.clone()]),
            ShardMessage::DurableApplied(vec![durable]),
            ShardMessage::Tick,
        ]);
        let status = &stepped.shard.describe()[0];
        assert_eq!((status.replica, status.applied), (ReplicaId(3), 0));
        assert_eq!((status.persisted, status.durable_applied), (0, 0));
    }
}

#[test]
fn a_state_beyond_the_commit_index_stops_only_its_replica() {
    let mut stepped = Stepped::new();
    stepped.lead(1);
    stepped.lead(2);
    let (group, replica) = (GroupId(1), ReplicaId(1));
    let durable = DurableApplied { group, replica, index: 70, log_needed: u64::MAX };
    stepped.work(vec![ShardMessage::DurableApplied(vec![durable])]);
    stepped.answered();
    stepped.round(vec![stepped.propose(1, "stopped"), stepped.propose(2, "in flight")]);
    assert!(matches!(stepped.answered()[..], [("stopped", Err(Error::Quarantined { .. }))]));
}

/// Another group may belong to another shard.
#[test]
fn members_under_the_name_of_another_group_begin_nothing() {
    let mut stepped = Stepped::new();
    let members = [(2, 2, ReplicaRole::Voter), (3, 1, ReplicaRole::Learner)];
    let record = GroupRecord::new(desc(1, 6, &members), ReplicaId(2));
    let mut envelope = members_message(&record, ReplicaId(3));
    envelope.group = GroupId(9);
    let from = StoreId(2);
    stepped.round(vec![ShardMessage::Deliver { from, envelopes: vec![envelope.clone()] }]);
    assert!(stepped.shard.describe().is_empty());
    assert_eq!(stepped.shard.dropped_messages, 1);
    envelope.group = GroupId(1);
    stepped.round(vec![ShardMessage::Deliver { from, envelopes: vec![envelope] }]);
    assert_eq!(stepped.shard.describe().len(), 1);
}

/// Bug 16: a store that has lost its data must not vote under its old identity, and messages from
/// others must not restore that identity.
#[test]
fn messages_to_a_replica_that_is_not_here_begin_nothing() {
    use ReplicaRole::{Incoming, Joining, Outgoing, Voter};
    use raft::eraftpb::{Message, MessageType};
    let mut stepped = Stepped::new();
    let nothing = |stepped: &mut Stepped, message: ShardMessage| {
        let round = stepped.round(vec![message]);
        let quiet = round.sends.is_empty() && round.log.is_empty() && round.views.is_empty();
        assert!(quiet && stepped.shard.describe().is_empty());
    };
    for kind in [
        MessageType::MsgRequestVote,
        MessageType::MsgRequestPreVote,
        MessageType::MsgAppend,
        MessageType::MsgHeartbeat,
        MessageType::MsgTimeoutNow,
    ] {
        let mut message = Message { from: 2, to: 1, term: 7, ..Message::default() };
        message.set_msg_type(kind);
        let bytes = crate::replica::codec::encode(&message, None);
        let (from, to) = (ReplicaId(2), ReplicaId(1));
        let payload = Payload::Raft { bytes, bulk: false };
        let envelopes = vec![Envelope { group: GroupId(1), from, to, payload }];
        nothing(&mut stepped, ShardMessage::Deliver { from: StoreId(2), envelopes });
    }
    for role in [Voter, Incoming, Outgoing] {
        let members = [(1, 1, role), (2, 2, Voter), (3, 3, Voter)];
        nothing(&mut stepped, members_arrive(&desc(1, 5, &members), 1));
    }
    // Only a learner is created, under an id that has never voted.
    let members = [(1, 1, Voter), (2, 2, Voter), (3, 3, Voter), (4, 1, Joining)];
    stepped.round(vec![members_arrive(&desc(1, 6, &members), 4)]);
    assert_eq!(stepped.shard.describe()[0].replica, ReplicaId(4));
}

/// The replicas to which a round reports that replica 1 is damaged.
fn complains(round: &Round) -> Vec<u64> {
    let sent = round.sends.iter().flat_map(|(_, envelopes)| envelopes);
    sent.filter(|e| e.payload == Payload::Damaged).map(|e| e.to.0).collect()
}

#[test]
fn a_damaged_replica_complains_until_it_is_removed_or_gives_way() {
    use ReplicaRole::{Joining, Learner, Voter};
    let voters = [(1, 1, Voter), (2, 2, Voter), (3, 3, Voter)];
    let mut gives_way = desc(1, 4, &[&voters[..], &[(4, 1, Joining)]].concat());
    gives_way.membership.pending =
        Some(Box::new(PendingChange { remove: vec![ReplicaId(1)], ..PendingChange::default() }));
    let removed = desc(1, 4, &[(2, 2, Voter), (3, 3, Voter), (4, 1, Learner)]);
    for news in [removed, gives_way] {
        let mut stepped = Stepped::new();
        let record = GroupRecord::new(desc(1, 2, &voters), ReplicaId(1));
        let reply = stepped.reply("created");
        stepped.work(vec![ShardMessage::Requests(vec![Request::CreateGroup { record, reply }])]);
        let reason = "planted".to_owned();
        stepped.shard.quarantine(GroupId(1), reason, &mut Round::default());
        let told_in = |stepped: &mut Stepped, ticks| -> Vec<u64> {
            (0..ticks).flat_map(|_| complains(&stepped.round(vec![ShardMessage::Tick]))).collect()
        };
        let ticks = Config::default().election_ticks;
        assert_eq!(told_in(&mut stepped, 2 * ticks), [2, 3, 2, 3]);

        // Neither older members nor newer ones that still include it change anything.
        stepped.work(vec![members_arrive(&desc(1, 1, &[(2, 2, Voter)]), 1)]);
        stepped.work(vec![members_arrive(&desc(1, 3, &voters), 1)]);
        assert_eq!(told_in(&mut stepped, ticks), [2, 3]);

        stepped.work(vec![members_arrive(&news, 4)]);
        assert!(stepped.shard.describe().is_empty(), "it is gone, durably");
        assert_eq!(stepped.shard.tombstones(), [(GroupId(1), ReplicaId(1))]);
        assert_eq!(told_in(&mut stepped, ticks), [0; 0]);
        stepped.work(vec![members_arrive(&news, 4)]);
        let status = &stepped.shard.describe()[0];
        assert_eq!((status.replica, status.damage.as_ref()), (ReplicaId(4), None));
        assert_eq!(stepped.shard.tombstones(), []);
    }
}

/// An operator may order a rebuild although the store considers its replica healthy.
#[test]
fn a_sound_replica_gives_way_too() {
    use ReplicaRole::{Joining, Voter};
    let members = [(1, 1, Voter), (2, 2, Voter), (3, 3, Voter)];
    let mut stepped = Stepped::new();
    let record = GroupRecord::new(desc(1, 0, &members), ReplicaId(1));
    let reply = stepped.reply("created");
    stepped.work(vec![ShardMessage::Requests(vec![Request::CreateGroup { record, reply }])]);
    let mut news = desc(1, 1, &[&members[..], &[(4, 1, Joining)]].concat());
    stepped.work(vec![members_arrive(&news, 4)]);
    assert_eq!(stepped.shard.describe()[0].replica, ReplicaId(1), "nobody said that it goes");
    news.membership.pending =
        Some(Box::new(PendingChange { remove: vec![ReplicaId(1)], ..PendingChange::default() }));
    stepped.work(vec![members_arrive(&news, 4)]);
    assert!(stepped.shard.describe().is_empty());
    stepped.work(vec![members_arrive(&news, 4)]);
    assert_eq!(stepped.shard.describe()[0].replica, ReplicaId(4));
}

fn recover(stepped: &Stepped, operation: u128, lost: &[u64], name: &'static str) -> ShardMessage {
    let lost = lost.iter().map(|store| StoreId(*store)).collect();
    let operation = OperationId(operation);
    let request = RecoverRequest { operation, lost, gone: Vec::new(), replica_max: ReplicaId(0) };
    let reply = stepped.reply(name);
    ShardMessage::Requests(vec![Request::Recover { group: GroupId(1), request, reply }])
}

/// Only the recovery makes the entries on disk committed. Until it is durable a crash could undo
/// it, and another leader could overwrite them.
#[test]
fn a_recovery_applies_nothing_before_it_is_durable() {
    use ReplicaRole::Voter;
    let log = MemoryLog::new();
    let entry = |index| {
        let (kind, data) = (EntryKind::Normal, Bytes::new());
        LogEntry { index, term: 1, kind, data }
    };
    let record =
        GroupRecord::new(desc(1, 0, &[(1, 1, Voter), (2, 2, Voter), (3, 3, Voter)]), ReplicaId(1));
    let hard_state = HardState { term: 1, vote: 0, commit: 0 };
    log.write(&[GroupWrite {
        group: GroupId(1),
        record: Some(record),
        hard_state: Some(hard_state),
        append: vec![entry(1), entry(2), entry(3)],
        ..GroupWrite::default()
    }])
    .unwrap();
    let held = RecoveredGroup {
        log: log.load().unwrap().remove(0),
        applied: 0,
        commit: 0,
        log_needed: u64::MAX,
        damage: None,
        snapshots: Vec::new(),
    };
    let mut stepped = Stepped::over(log, vec![held]);
    for _ in 0..30 {
        stepped.now += 100_000_000;
        stepped.work(vec![ShardMessage::Tick]);
    }
    let asked = recover(&stepped, 1, &[2, 3], "recovered");
    let first = stepped.round(vec![asked]);
    assert_eq!(first.log[0].write.append[0].index, 4);
    for _ in 0..3 {
        stepped.now += 100_000_000;
        let early = stepped.round(vec![ShardMessage::Tick]);
        assert!(early.apply.is_empty(), "{early:?}");
    }
    assert!(first.apply.is_empty());
    let mut rounds = vec![stepped.round(vec![persisted(&first)])];
    stepped.now += 100_000_000;
    rounds.push(stepped.round(vec![ShardMessage::Tick]));
    let handed = rounds.iter().flat_map(|round| &round.apply).flat_map(|task| &task.entries);
    let handed: Vec<u64> = handed.map(|committed| committed.entry.position.index).collect();
    assert_eq!(handed, [1, 2, 3, 4]);
    for round in &rounds {
        stepped.work(vec![applied(round)]);
    }
    assert_eq!(stepped.answered(), [("recovered", Ok(Answer::Accepted))]);
}

/// Bug 30: a recovered minority informs nobody before the recovery is durable. After that it tells
/// returning members that they were removed.
#[test]
fn a_recovered_minority_never_talks_with_the_old_majority() {
    use ReplicaRole::Voter;
    let mut stepped = Stepped::new();
    let members = [(1, 1, Voter), (2, 2, Voter), (3, 3, Voter)];
    let record = GroupRecord::new(desc(1, 0, &members), ReplicaId(1));
    let reply = stepped.reply("created");
    stepped.work(vec![ShardMessage::Requests(vec![Request::CreateGroup { record, reply }])]);
    for _ in 0..30 {
        stepped.now += 100_000_000;
        stepped.work(vec![ShardMessage::Tick]);
    }
    stepped.answered();

    let one_lost = recover(&stepped, 1, &[2], "one lost");
    stepped.work(vec![one_lost]);
    let refusal = ChangeRefusal::NothingLost;
    assert_eq!(
        stepped.answered(),
        [("one lost", Err(Error::Refused { group: GroupId(1), refusal }))]
    );

    let asked = recover(&stepped, 2, &[2, 3], "recovered");
    let first = stepped.round(vec![asked]);
    let write = &first.log[0].write;
    assert_eq!((first.log.len(), write.append.len()), (1, 1), "one write");
    assert!(write.record.is_some() && write.hard_state.is_some());
    assert!(first.sends.is_empty() && first.apply.is_empty());
    // The old majority sends messages before the write is durable, and time passes.
    let voted = || {
        let payload = Payload::DurableApplied(0);
        let (group, from, to) = (GroupId(1), ReplicaId(2), ReplicaId(1));
        let envelopes = vec![Envelope { group, from, to, payload }];
        ShardMessage::Deliver { from: StoreId(2), envelopes }
    };
    for _ in 0..50 {
        stepped.now += 100_000_000;
        let early = stepped.round(vec![voted(), ShardMessage::Tick]);
        assert!(early.sends.is_empty() && early.log.is_empty(), "{early:?}");
    }
    assert_eq!(stepped.answered(), []);

    let second = stepped.round(vec![persisted(&first)]);
    let informed: Vec<StoreId> = second.sends.iter().map(|(store, _)| *store).collect();
    assert_eq!(informed, [StoreId(2), StoreId(3)]);
    stepped.work(vec![applied(&second)]);
    assert_eq!(stepped.answered(), [("recovered", Ok(Answer::Accepted))]);
    let again = stepped.round(vec![voted(), ShardMessage::Tick]);
    let (store, envelopes) = &again.sends[0];
    assert_eq!(*store, StoreId(2));
    let Payload::Members(bytes) = &envelopes[0].payload else { panic!("{envelopes:?}") };
    assert!(codec::decode(bytes).unwrap().has_left(ReplicaId(2)));

    for _ in 0..50 {
        stepped.now += 100_000_000;
        stepped.work(vec![ShardMessage::Tick]);
    }
    assert!(stepped.shard.views().iter().all(|view| view.leading), "it leads alone");
    let (repeated, other) =
        (recover(&stepped, 2, &[2, 3], "repeated"), recover(&stepped, 3, &[2], "other"));
    stepped.work(vec![repeated, other]);
    let leader = ReplicaId(1);
    let led = Error::Refused { group: GroupId(1), refusal: ChangeRefusal::Led { leader } };
    assert_eq!(stepped.answered(), [("repeated", Ok(Answer::Accepted)), ("other", Err(led))]);
}
