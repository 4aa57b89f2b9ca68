//! Decides which write is admitted next, and which is refused. It reads no clock and sends nothing.
//!
//! This is fair queuing: a write's place is the number of bytes that its sender has queued, with that
//! write. So a sender waits behind its own writes, and hardly behind larger ones of others. The place of
//! new senders advances with each write, and a refusal costs a sender no place. So no sender starves.
//!
//! A group whose apply is held up leaves the shared window at once, and gets a window of its own.

use super::window::Window;
use flotilla_raftstore::{GroupId, planted};
use rustc_hash::FxHashMap;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// A sender with at most so many bytes in flight never waits.
const TINY_BYTES: usize = 1 << 10;
/// The same while the whole store has little in flight, and no write waits. Many such senders can
/// overload it together.
const LIGHT_BYTES: usize = 64 << 10;
const LIGHT_STORE_BYTES: usize = 256 << 10;
/// A write that has waited so long is refused.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// Beyond this, the last writes of the heaviest sender are refused.
const WAITING_BYTES_MAX: usize = 128 << 20;
/// A group with an older write in flight makes no progress. It gets no further writes, and leaves the
/// window to the other groups.
const OVERDUE_AFTER: Duration = Duration::from_secs(1);

/// The reasons of a refusal.
pub const WAITED: &str =
    "this connection sends more than the store can replicate: send less at a time";
pub const FULL: &str = "too many bytes of writes wait on this store: send less at a time";

/// Whether a sender with `backlog` bytes in flight needs no turn.
#[inline]
pub fn is_light(backlog: usize, store_bytes: usize, has_waiting: bool) -> bool {
    let is_calm = !has_waiting && store_bytes <= LIGHT_STORE_BYTES;
    planted!("admission_ignores_crowd", let is_calm = true);
    planted!("admission_queues_tiny", let backlog = backlog + TINY_BYTES);
    backlog <= TINY_BYTES || (backlog <= LIGHT_BYTES && is_calm)
}

#[derive(Clone, Copy)]
pub struct Write {
    pub sender: u64,
    pub group: GroupId,
    pub bytes: usize,
    /// When it has arrived, and later when it was admitted.
    pub since: Instant,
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

/// A sender with waiting writes, or one that may soon repeat a refused write.
#[derive(Default)]
struct Sender {
    waiting: usize,
    /// The place of its last write.
    place: u64,
    refused_at: Option<Instant>,
}

/// `T` is what the caller keeps for each write.
pub struct Queue<T> {
    window: Window,
    /// By place, and then by arrival.
    waiting: BTreeMap<(u64, u64), (Write, T)>,
    waiting_bytes: usize,
    senders: FxHashMap<u64, Sender>,
    /// Where a new sender begins.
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

impl<T> Default for Queue<T> {
    fn default() -> Self {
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
}

impl<T> Queue<T> {
    pub fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub fn is_waiting(&self, sender: u64) -> bool {
        planted!("admission_reorders", return false);
        self.senders.get(&sender).is_some_and(|sender| sender.waiting > 0)
    }

    pub fn push(&mut self, write: Write, item: T) {
        let sender = self.senders.entry(write.sender).or_default();
        let resumes = sender.waiting == 0 && sender.refused_at.is_some();
        planted!("admission_forgets_refused", let resumes = false);
        let place =
            write.bytes as u64 + if resumes { sender.place } else { self.place.max(sender.place) };
        planted!("admission_first_come", self.place = place);
        (sender.waiting, sender.place) = (sender.waiting + 1, place);
        self.counter += 1;
        self.waiting_bytes += write.bytes;
        self.waiting.insert((place, self.counter), (write, item));
    }

    /// Sets the groups whose apply is held up, ascending.
    pub fn set_held(&mut self, held: Vec<GroupId>) {
        planted!("admission_ignores_held", return);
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
    pub fn admit(&mut self, now: Instant, mut start: impl FnMut(u64, &mut T)) {
        self.mark_overdue(now);
        let (window, mut from) = (self.window.bytes(now), (0, 0));
        planted!("admission_without_window", let window = usize::MAX);
        while let Some((&key, (write, _))) =
            self.waiting.range(from..).find(|(_, (it, _))| !self.waits_for_group(it, window))
        {
            let counted = if self.is_held(write.group) { Counted::Own } else { Counted::Shared };
            let fits = self.in_flight_bytes == 0 || self.in_flight_bytes + write.bytes <= window;
            if counted == Counted::Shared && !fits {
                break;
            }
            // At half the speed of a sender, so that a small write still passes a crowd of large ones.
            let step = write.bytes.div_ceil(2 * self.senders.len()) as u64;
            planted!("admission_place_stands", let step = 0);
            let (write, mut item) = self.waiting.remove(&key).expect("the key was just seen");
            if self.leave(&write).waiting == 0 {
                self.senders.remove(&write.sender);
            }
            (from, self.place) = (key, self.place + step);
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
    pub fn finish(&mut self, ticket: u64, applied: bool, now: Instant) -> T {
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

    /// Removes the writes that are refused, each with the reason. Their senders' later writes move up.
    pub fn shed(&mut self, now: Instant) -> Vec<(T, &'static str)> {
        // A new sender does not begin before all others, unless they wait for their groups.
        let in_turn = self.waiting.iter().filter(|(_, (it, _))| !self.waits_for_group(it, 0));
        let first = in_turn.map(|((place, _), (write, _))| place - write.bytes as u64).min();
        planted!("admission_prefers_new", let first = None);
        self.place = self.place.max(first.unwrap_or(0));
        let is_old = |since: Instant| since + WAIT_MAX <= now;
        self.senders.retain(|_, it| it.waiting > 0 || !it.refused_at.is_none_or(is_old));
        let is_late = self.waiting.values().any(|(write, _)| is_old(write.since));
        let is_full = self.waiting_bytes > WAITING_BYTES_MAX;
        planted!("admission_without_deadline", let is_late = false);
        planted!("admission_without_byte_limit", let is_full = false);
        let (mut refused, mut refunds, mut bytes) = (Vec::new(), FxHashMap::default(), 0);
        if !is_late && !is_full {
            return refused;
        }
        for ((place, number), (write, item)) in std::mem::take(&mut self.waiting) {
            let (refund, is_late) = (refunds.entry(write.sender).or_insert(0), is_old(write.since));
            bytes += if is_late { 0 } else { write.bytes };
            if !is_late && bytes <= WAITING_BYTES_MAX {
                self.waiting.insert((place - *refund, number), (write, item));
                continue;
            }
            refused.push((item, if is_late { WAITED } else { FULL }));
            let sender = self.leave(&write);
            sender.refused_at = Some(now);
            planted!("admission_charges_refused", continue);
            sender.place -= write.bytes as u64;
            *refund += write.bytes as u64;
        }
        refused
    }

    /// `write` waits no longer.
    fn leave(&mut self, write: &Write) -> &mut Sender {
        self.waiting_bytes -= write.bytes;
        let sender = self.senders.get_mut(&write.sender).expect("it has a waiting write");
        sender.waiting -= 1;
        sender
    }

    fn mark_overdue(&mut self, now: Instant) {
        planted!("admission_ignores_overdue", return);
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
