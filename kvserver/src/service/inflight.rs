//! The requests that a stream has accepted, and the memory that the stream holds.

use super::core::InflightRequest;
use flotilla_server::budget::{Account, Busy, Charge};

/// A stream's charge changes in steps of this size, so that most requests touch no shared counter.
const STEP_BYTES: usize = 32 << 10;

/// Requests in flight by ticket. A ticket is used again once it was answered.
#[derive(Default)]
pub(super) struct InflightRequests {
    slots: Vec<Option<InflightRequest>>,
    free: Vec<usize>,
    /// Also counts the requests that wait elsewhere: for memory, or for another store.
    pub(super) count: usize,
    pub(super) bytes: usize,
}

impl InflightRequests {
    pub(super) fn next_ticket(&mut self) -> u64 {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        slot as u64
    }

    pub(super) fn insert(&mut self, ticket: u64, inflight: InflightRequest) {
        self.count += 1;
        self.bytes += inflight.bytes;
        self.slots[ticket as usize] = Some(inflight);
    }

    pub(super) fn remove(&mut self, ticket: u64) -> InflightRequest {
        let slot = ticket as usize;
        let inflight = self.slots[slot].take().expect("a ticket is completed exactly once");
        self.free.push(slot);
        self.count -= 1;
        self.bytes -= inflight.bytes;
        inflight
    }
}

/// The memory of a stream's requests and responses.
pub(super) struct StreamMemory {
    needed: usize,
    /// At least `needed`.
    charge: Charge,
}

impl StreamMemory {
    pub(super) fn new(account: &Account) -> StreamMemory {
        StreamMemory { needed: 0, charge: account.empty() }
    }

    /// Adds `bytes` if the budget has space for them.
    #[inline]
    pub(super) fn reserve(&mut self, bytes: usize) -> Result<(), Busy> {
        if self.needed + bytes > self.charge.bytes() {
            self.charge.grow((self.needed + bytes - self.charge.bytes()).max(STEP_BYTES))?;
        }
        self.needed += bytes;
        Ok(())
    }

    /// Adds `bytes` that exist already.
    #[inline]
    pub(super) fn add(&mut self, bytes: usize) {
        self.needed += bytes;
        if self.needed > self.charge.bytes() {
            self.charge.set(self.needed);
        }
    }

    /// The bytes stay charged until the next [`StreamMemory::trim`].
    #[inline]
    pub(super) fn remove(&mut self, bytes: usize) {
        self.needed -= bytes;
    }

    /// Releases what is not needed, but for one step.
    #[inline]
    pub(super) fn trim(&mut self) {
        if self.charge.bytes() > self.needed + STEP_BYTES {
            self.charge.set(self.needed + STEP_BYTES);
        }
    }

    /// The charge, for a stream that ends.
    pub(super) fn take(&mut self) -> Charge {
        let empty = self.charge.account().empty();
        std::mem::replace(&mut self.charge, empty)
    }
}
