//! The records of a cache, and what waits for its listeners. Only the cache's task changes the records.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use slab::Slab;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::watch::{Event, WatchError};
use crate::{Error, KeyValue, pb};

/// Of the changes that wait for one listener, behind the next batch.
const BACKLOG_BYTES_MAX: usize = 4 << 20;

pub(super) type Records = BTreeMap<Bytes, KeyValue>;

pub(super) struct Shared {
    state: RwLock<State>,
    pub(super) changed: Notify,
}

pub(super) struct State {
    records: Records,
    pub(super) current_at: Instant,
    /// Why the cache has stopped for good.
    failure: Option<Error>,
    listeners: Slab<Backlog>,
}

#[derive(Default)]
struct Backlog {
    batches: VecDeque<Vec<Event>>,
    /// Without the first batch, which may have all records.
    bytes: usize,
    has_overflowed: bool,
    outage: Option<Error>,
}

impl Shared {
    pub(super) fn new() -> Shared {
        let (records, listeners) = Default::default();
        let state = State { records, current_at: Instant::now(), failure: None, listeners };
        Shared { state: RwLock::new(state), changed: Notify::new() }
    }

    pub(super) fn read(&self) -> RwLockReadGuard<'_, State> {
        self.state.read()
    }

    pub(super) fn write(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write()
    }

    /// Changes the state, and wakes the listeners.
    pub(super) fn change(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.write());
        self.changed.notify_waiters();
    }
}

impl State {
    pub(super) fn records(&self) -> Result<&Records, Error> {
        self.failure.clone().map_or(Ok(&self.records), Err)
    }

    pub(super) fn apply(&mut self, events: Vec<Event>) {
        self.listeners.iter_mut().for_each(|(_, backlog)| backlog.push(events.clone()));
        for event in events {
            let key = event.key.clone();
            match record_of(event) {
                Some(record) => self.records.insert(key, record),
                None => self.records.remove(&key),
            };
        }
    }

    /// The records were current at the time `at`. That ends an outage.
    pub(super) fn confirm(&mut self, at: Instant) {
        if at > self.current_at {
            self.current_at = at;
            self.listeners.iter_mut().for_each(|(_, backlog)| backlog.outage = None);
        }
    }

    pub(super) fn report(&mut self, outage: &Error) {
        self.listeners.iter_mut().for_each(|(_, backlog)| backlog.outage = Some(outage.clone()));
    }

    pub(super) fn stop(&mut self, why: Error) {
        self.failure.get_or_insert(why);
        self.records.clear();
    }

    pub(super) fn add_listener(&mut self) -> usize {
        let mut backlog = Backlog::default();
        backlog.push(self.records.values().map(event_of).collect());
        self.listeners.insert(backlog)
    }

    pub(super) fn remove_listener(&mut self, id: usize) {
        self.listeners.remove(id);
    }

    /// What the listener gets next, if anything waits.
    pub(super) fn take(&mut self, id: usize) -> Option<Result<Vec<Event>, WatchError>> {
        let backlog = &mut self.listeners[id];
        if std::mem::take(&mut backlog.has_overflowed) {
            let message = "the listener has fallen behind its cache".to_owned();
            return Some(Err(WatchError::Compacted { message }));
        }
        let Some(events) = backlog.batches.pop_front() else {
            return self.failure.clone().or(backlog.outage.take()).map(|error| Err(error.into()));
        };
        backlog.bytes -= backlog.batches.front().map_or(0, |next| bytes(next));
        Some(Ok(events))
    }
}

impl Backlog {
    fn push(&mut self, events: Vec<Event>) {
        if self.has_overflowed || self.bytes > BACKLOG_BYTES_MAX {
            *self = Backlog { has_overflowed: true, ..Backlog::default() };
        } else if !events.is_empty() {
            self.bytes += if self.batches.is_empty() { 0 } else { bytes(&events) };
            self.batches.push_back(events);
        }
    }
}

fn bytes(events: &[Event]) -> usize {
    let data = |event: &Event| event.key.len() + event.value.as_ref().map_or(0, Bytes::len);
    size_of_val(events) + events.iter().map(data).sum::<usize>()
}

/// `None` for a deletion.
pub(super) fn record_of(event: Event) -> Option<KeyValue> {
    let Event { key, value, mod_revision, create_revision, version, session } = event;
    Some(KeyValue { key, value: value?, create_revision, mod_revision, version, session })
}

fn event_of(record: &KeyValue) -> Event {
    pb::Record::from(record.clone()).into()
}

/// The events that turn `old` into `new`. `revisions` has the first key and the revision of each region
/// of `new`, in key order. A deletion gets the revision of its region.
pub(super) fn differences(old: &Records, new: &Records, revisions: &[(Bytes, u64)]) -> Vec<Event> {
    let written = new.values().filter(|record| old.get(&record.key) != Some(record));
    let deleted = old.keys().filter(|key| !new.contains_key(*key)).map(|key| {
        let regions = &revisions[..revisions.partition_point(|(start, _)| start <= key)];
        let mod_revision = regions.last().map_or(0, |(_, revision)| *revision);
        Event::from(pb::Record { key: key.clone(), mod_revision, ..Default::default() })
    });
    written.map(event_of).chain(deleted).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &'static str, mod_revision: u64) -> Event {
        let (key, value) = (key.into(), vec![0; 1 << 20].into());
        pb::Record { key, found: true, value, mod_revision, ..Default::default() }.into()
    }

    #[test]
    fn a_reload_gives_only_the_differences() {
        let (old, new) = (Shared::new(), Shared::new());
        old.write().apply(vec![put("a", 1), put("b", 2), put("m", 3)]);
        new.write().apply(vec![put("a", 1), put("b", 4), put("c", 5)]);
        let revisions = [("".into(), 6), ("m".into(), 9)];
        let events = differences(&old.read().records, &new.read().records, &revisions);
        let found = Vec::from_iter(events.iter().map(|it| (it.mod_revision, it.value.is_some())));
        assert_eq!(found, [(4, true), (5, true), (9, false)]);
    }

    #[test]
    fn a_listener_that_falls_behind_is_told_and_delays_no_other() {
        let shared = Shared::new();
        let mut state = shared.write();
        let (slow, quick) = (state.add_listener(), state.add_listener());
        for revision in 1..10 {
            state.apply(vec![put("a", revision)]);
            assert_eq!(state.take(quick).unwrap().unwrap()[0].mod_revision, revision);
        }
        assert!(matches!(state.take(slow), Some(Err(WatchError::Compacted { .. }))));
        state.apply(vec![put("a", 10)]);
        assert_eq!(state.take(slow).unwrap().unwrap()[0].mod_revision, 10);
    }
}
