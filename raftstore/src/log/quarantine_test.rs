//! The end position of a log, and quarantined replicas that stay quarantined.

use super::contract_test::{create, entries, once_free, record};
use super::*;
use crate::members::{OperationId, Quarantine, RecoverRequest};
use crate::types::{ReplicaId, StoreId};
use crate::{force_leader, groups_without_quorum, quarantine_all};
use std::path::Path;
use std::sync::Arc;

fn open(dir: &Path, engine: LogEngine) -> Arc<dyn LogStore> {
    once_free(|| super::open(dir, Some(engine), LogOptions::default())).unwrap().0
}

fn append(group: u64, first: u64) -> GroupWrite {
    let append = entries(first, &[1, 1], 100);
    GroupWrite { group: GroupId(group), append, ..GroupWrite::default() }
}

/// Why each group's replica is quarantined.
fn marks(log: &dyn LogStore) -> Vec<Option<String>> {
    let reason = |log: GroupLog| Quarantine::marked_by(log.hard_state).map(|(mark, _)| mark.reason);
    log.load().unwrap().into_iter().map(reason).collect()
}

#[test]
fn the_end_of_a_log_only_grows() {
    for engine in LogEngine::ALL {
        let dir = tempfile::tempdir().unwrap();
        let mut log = open(dir.path(), engine);
        log.write(&[create(1)]).unwrap();
        let mut last = 0;
        for first in 0..30 {
            log.write(&[append(1, 2 * first + 1)]).unwrap();
            let end = log.end();
            assert!(end > last, "{engine}: {end} after {last}");
            last = end;
            if first % 10 == 9 {
                drop(log);
                log = open(dir.path(), engine);
                assert!(log.end() >= last, "{engine}: {} after {last} and a start", log.end());
            }
        }
    }
}

#[test]
fn replicas_stay_quarantined_until_they_are_replaced() {
    for engine in LogEngine::ALL {
        let dir = tempfile::tempdir().unwrap();
        let log = open(dir.path(), engine);
        log.write(&[create(1), create(2), create(3)]).unwrap();
        log.write(&[append(1, 1), append(3, 1)]).unwrap();
        let gone = GroupRecord { removed: true, ..record(2) };
        let end = |record: GroupRecord| GroupWrite {
            group: record.desc.group,
            record: Some(record),
            ..GroupWrite::default()
        };
        log.write(&[end(gone)]).unwrap();
        assert_eq!(quarantine_all(&*log).unwrap(), 2, "a tombstone promises nothing");
        assert_eq!(quarantine_all(&*log).unwrap(), 0);
        let old = || Some(Quarantine::older_copy().reason);
        assert_eq!(marks(&*log), [old(), None, old()]);
        drop(log);

        let log = open(dir.path(), engine);
        let found = log.load().unwrap();
        assert_eq!(found[0].last_index, 2, "{engine}: what it has stays");
        let gone = GroupRecord { removed: true, ..record(1) };
        log.write(&[end(gone)]).unwrap();
        let next = GroupRecord { replica: ReplicaId(99), ..record(1) };
        log.write(&[end(next)]).unwrap();
        assert_eq!(marks(&*log), [None, None, old()], "{engine}");
    }
}

/// The operator has decided which side is kept.
#[test]
fn a_forced_leader_is_not_quarantined_any_more() {
    for engine in LogEngine::ALL {
        let dir = tempfile::tempdir().unwrap();
        let log = open(dir.path(), engine);
        log.write(&[create(1)]).unwrap();
        let marked = Quarantine::conflict("two entries").mark(HardState::default());
        log.write(&[GroupWrite { hard_state: Some(marked), ..append(1, 1) }]).unwrap();
        drop(log);
        let log = open(dir.path(), engine);
        let first = log.load().unwrap();
        assert_eq!(log.load().unwrap(), first, "{engine}: a mark is no damage, and terms stay");
        let request = RecoverRequest {
            operation: OperationId(7),
            lost: vec![StoreId(2), StoreId(3)],
            gone: Vec::new(),
            replica_max: ReplicaId(0),
        };
        let found = groups_without_quorum(&*log, &request).unwrap();
        force_leader(&*log, &found[0], &request).unwrap();
        assert_eq!(marks(&*log), [None], "{engine}");
    }
}
