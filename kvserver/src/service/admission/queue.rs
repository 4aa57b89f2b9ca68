//! Decides which write is admitted next, and which is refused. It reads no clock and sends nothing.
//!
//! This is fair queuing: a write's place is the number of bytes that its sender has queued, with that
//! write. So a sender waits behind its own writes, and hardly behind larger ones of others.
//!
//! A group whose apply is held up leaves the shared window at once, and gets a window of its own.

use super::window::Window;
use flotilla_raftstore::GroupId;
use rustc_hash::FxHashMap;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A write that has waited so long is refused.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// Beyond this, the last writes of the heaviest sender are refused.
const WAITING_BYTES_MAX: usize = 128 << 20;
/// A group with an older write in flight makes no progress. It gets no further writes, and leaves the
/// window to the other groups.
const OVERDUE_AFTER: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
pub(super) struct Write {
    pub(super) sender: u64,
    pub(super) group: GroupId,
    pub(super) bytes: usize,
    /// When it has arrived, and later when it was admitted.
    pub(super) since: Instant,
}

/// The window in which an admitted write counts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Counted {
    Shared,
    /// That of its held group.
    Own,
    /// None.
    Overdue,
}

/// `T` is what the caller keeps for each write.
pub(super) struct Queue<T> {
    window: Window,
    /// By place, and then by arrival.
    waiting: BTreeMap<(u64, u64), (Write, T)>,
    waiting_bytes: usize,
    /// For each sender with waiting writes: their number, and the place of its last one.
    senders: FxHashMap<u64, (usize, u64)>,
    /// The place of the last admitted write, without its own bytes.
    place: u64,
    /// Numbers arrivals and tickets.
    counter: u64,
    /// By ticket, which is the order of admission.
    in_flight: BTreeMap<u64, (Write, Counted, T)>,
    /// The bytes in the shared window.
    in_flight_bytes: usize,
    /// The groups that are held, ascending, and the bytes in the windows of single groups.
    held: Vec<GroupId>,
    own_bytes: FxHashMap<GroupId, usize>,
    /// Lower tickets are overdue.
    first_due: u64,
    /// The number of overdue writes of each group.
    overdue: FxHashMap<GroupId, usize>,
    /// The last ticket that had no other write before it.
    alone: u64,
}

impl<T> Queue<T> {
    pub(super) fn new() -> Self {
        Queue {
            window: Window::default(),
            waiting: BTreeMap::new(),
            waiting_bytes: 0,
            senders: FxHashMap::default(),
            place: 0,
            counter: 0,
            in_flight: BTreeMap::new(),
            in_flight_bytes: 0,
            held: Vec::new(),
            own_bytes: FxHashMap::default(),
            first_due: 0,
            overdue: FxHashMap::default(),
            alone: 0,
        }
    }

    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(super) fn is_waiting(&self, sender: u64) -> bool {
        self.senders.contains_key(&sender)
    }

    pub(super) fn push(&mut self, write: Write, item: T) {
        let (count, last) = self.senders.entry(write.sender).or_default();
        let place = self.place.max(*last) + write.bytes as u64;
        (*count, *last) = (*count + 1, place);
        self.counter += 1;
        self.waiting_bytes += write.bytes;
        self.waiting.insert((place, self.counter), (write, item));
    }

    /// Sets the groups whose apply is held up, ascending.
    pub(super) fn set_held(&mut self, held: Vec<GroupId>) {
        if held.iter().any(|group| !self.is_held(*group)) {
            for (write, counted, _) in self.in_flight.values_mut() {
                if *counted == Counted::Shared && held.binary_search(&write.group).is_ok() {
                    *counted = Counted::Own;
                    self.in_flight_bytes -= write.bytes;
                    *self.own_bytes.entry(write.group).or_default() += write.bytes;
                }
            }
        }
        self.held = held;
    }

    fn is_held(&self, group: GroupId) -> bool {
        self.held.binary_search(&group).is_ok()
    }

    /// Whether `write` waits for its own group, and so lets the writes of other groups pass. The held
    /// groups divide one `window` equally.
    fn waits_for_group(&self, write: &Write, window: usize) -> bool {
        let exceeds = |own: &usize| own * self.held.len().max(1) >= window;
        self.overdue.contains_key(&write.group)
            || self.own_bytes.get(&write.group).is_some_and(exceeds)
    }

    /// Calls `start` with a ticket for each write that fits into its window.
    pub(super) fn admit(&mut self, now: Instant, mut start: impl FnMut(u64, &mut T)) {
        self.mark_overdue(now);
        let (window, mut from) = (self.window.bytes(now), (0, 0));
        while let Some((&key, (write, _))) =
            self.waiting.range(from..).find(|(_, (it, _))| !self.waits_for_group(it, window))
        {
            let counted = if self.is_held(write.group) { Counted::Own } else { Counted::Shared };
            let fits = self.in_flight_bytes == 0 || self.in_flight_bytes + write.bytes <= window;
            if counted == Counted::Shared && !fits {
                break;
            }
            let (write, mut item) = self.remove(key);
            (from, self.place) = (key, self.place.max(key.0 - write.bytes as u64));
            self.counter += 1;
            if counted == Counted::Own {
                *self.own_bytes.entry(write.group).or_default() += write.bytes;
            } else {
                if self.in_flight_bytes == 0 {
                    self.alone = self.counter;
                }
                self.in_flight_bytes += write.bytes;
            }
            start(self.counter, &mut item);
            self.in_flight.insert(self.counter, (Write { since: now, ..write }, counted, item));
        }
    }

    /// Takes `write` out of its window, or out of the overdue writes.
    fn uncount(&mut self, write: &Write, counted: Counted) {
        let (totals, amount) = match counted {
            Counted::Shared => return self.in_flight_bytes -= write.bytes,
            Counted::Own => (&mut self.own_bytes, write.bytes),
            Counted::Overdue => (&mut self.overdue, 1),
        };
        if let Some(total) = totals.remove(&write.group).filter(|total| *total > amount) {
            totals.insert(write.group, total - amount);
        }
    }

    /// Ends an admitted write. One that was not `applied` says nothing about the store's speed.
    pub(super) fn finish(&mut self, ticket: u64, applied: bool, now: Instant) -> T {
        let (write, counted, item) =
            self.in_flight.remove(&ticket).expect("a ticket is completed once");
        self.uncount(&write, counted);
        if applied {
            self.window.note_answer(write.bytes, now);
            if ticket == self.alone && counted != Counted::Own {
                self.window.note_round_trip(now - write.since);
            }
        }
        item
    }

    /// Removes the writes that are refused.
    pub(super) fn shed(&mut self, now: Instant) -> Vec<T> {
        let late = self.waiting.iter().filter(|(_, (write, _))| write.since + WAIT_MAX <= now);
        let late: Vec<_> = late.map(|(key, _)| *key).collect();
        let mut refused: Vec<_> = late.into_iter().map(|key| self.remove(key).1).collect();
        while self.waiting_bytes > WAITING_BYTES_MAX
            && let Some((&last, _)) = self.waiting.last_key_value()
        {
            refused.push(self.remove(last).1);
        }
        refused
    }

    fn remove(&mut self, key: (u64, u64)) -> (Write, T) {
        let (write, item) = self.waiting.remove(&key).expect("the key was just seen");
        self.waiting_bytes -= write.bytes;
        match self.senders.get_mut(&write.sender) {
            Some((count @ 2.., _)) => *count -= 1,
            _ => _ = self.senders.remove(&write.sender),
        }
        (write, item)
    }

    fn mark_overdue(&mut self, now: Instant) {
        while let Some((ticket, (write, counted, _))) =
            self.in_flight.range_mut(self.first_due..).next()
            && write.since + OVERDUE_AFTER <= now
        {
            self.first_due = ticket + 1;
            let (write, before) = (*write, std::mem::replace(counted, Counted::Overdue));
            self.uncount(&write, before);
            *self.overdue.entry(write.group).or_default() += 1;
        }
    }
}

#[cfg(test)]
#[path = "queue_test.rs"]
mod tests;
