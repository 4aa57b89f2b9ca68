//! A state machine with `ByGroup` parks one group, and another group of its store continues.

use super::harness::{Journal, ask, until};
use bytes::Bytes;
use flotilla_raftstore::apply::{ByGroup, Lane, Resume, Unfinished, Wake};
use flotilla_raftstore::log::MemoryLog;
use flotilla_raftstore::snapshot::MemorySnapshots;
use flotilla_raftstore::{
    Config, Fatal, GroupApply, GroupDesc, GroupId, GroupRecord, LogPosition, MemoryNetwork,
    ReplicaDesc, ReplicaId, ReplicaRole, Reply, StateMachine, Store, StoreBuilder, StoreId,
    SystemClock,
};
use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

const PARKED: GroupId = GroupId(1);
const OTHER: GroupId = GroupId(2);
const LIMIT: Duration = Duration::from_secs(60);

/// Parks the next turn of [`PARKED`] if it has a receiver for the [`Wake`].
#[derive(Default)]
struct Parker {
    journal: Journal,
    wakes: parking_lot::Mutex<Option<Sender<Wake>>>,
}

impl ByGroup for Parker {
    fn apply_turn(&self, batch: &mut [GroupApply], _: Lane) -> Result<Vec<Unfinished>, Fatal> {
        let mut left = Vec::new();
        for apply in batch {
            let group = apply.group;
            let wakes = self.wakes.lock().take_if(|_| group == PARKED);
            match wakes {
                Some(wakes) => {
                    let resume = Resume::Parked(Box::new(move |wake| wakes.send(wake).unwrap()));
                    left.push(Unfinished { group, applied: 0, resume });
                }
                None => self.apply(std::slice::from_mut(apply))?,
            }
        }
        Ok(left)
    }
}

impl StateMachine for Parker {
    fn apply(&self, batch: &mut [GroupApply]) -> Result<(), Fatal> {
        self.journal.apply(batch)
    }

    fn by_group(&self) -> Option<&dyn ByGroup> {
        Some(self)
    }

    fn snapshot_save(&self, group: GroupId, out: &mut dyn Write) -> Result<Option<u64>, Fatal> {
        self.journal.snapshot_save(group, out)
    }

    fn snapshot_load(
        &self,
        group: GroupId,
        position: LogPosition,
        from: &mut dyn Read,
    ) -> Result<(), Fatal> {
        self.journal.snapshot_load(group, position, from)
    }
}

/// Calls `look` with a new store, and again while one of its groups is parked.
pub fn park_a_group(mut look: impl FnMut(&Store)) {
    let (machine, id) = (Arc::new(Parker::default()), StoreId(1));
    let builder = StoreBuilder {
        config: Config { tick_interval_ms: 20, ..Config::default() },
        store: id,
        clock: Arc::new(SystemClock),
        transport: MemoryNetwork::new().link(id),
        log: MemoryLog::new(),
        snapshots: MemorySnapshots::new(),
        state_machine: machine.clone(),
        on_fatal: Arc::new(|fatal| panic!("{fatal}")),
        seed: 1,
    };
    let (store, command) = (builder.start().unwrap(), Bytes::from_static(b"one"));
    look(&store);
    let write = |group| ask(|reply| store.propose(group, command.clone(), reply));
    for group in [PARKED, OTHER] {
        let replica = ReplicaId(group.0);
        let member = ReplicaDesc { replica, store: id, role: ReplicaRole::Voter };
        let record = GroupRecord::new(GroupDesc::new(group, vec![member]), replica);
        ask(|reply| store.create_group(record, reply)).unwrap();
        until("written", || write(group).ok());
    }

    let ((wakes, woken), (reply, outcome)) = (channel(), Reply::pending());
    *machine.wakes.lock() = Some(wakes);
    store.propose(PARKED, command.clone(), reply);
    let wake = woken.recv_timeout(LIMIT).unwrap();
    assert!((0..100).all(|_| write(OTHER).is_ok()));
    assert_eq!([PARKED, OTHER].map(|group| machine.journal.count(group)), [1, 101]);
    look(&store);

    wake();
    outcome.wait(LIMIT).unwrap().unwrap();
    assert_eq!(machine.journal.count(PARKED), 2);
    store.shutdown();
}

#[test]
fn a_parked_group_is_held_and_delays_no_other() {
    let mut held = Vec::new();
    park_a_group(|store| held.push(store.held_groups().list()));
    assert_eq!(held, [vec![], vec![PARKED]]);
}
