//! The bytes of a region's sessions by holder (`actor.rs`), and the rule that divides the last free
//! space. Needs feature level 4.
//!
//! One client may fill a region up to [`RESERVE_START`]. The rest is a reserve for clients that hold
//! little, so that they can still open sessions, take locks and write records with a TTL. Remembered
//! results belong to no share, because a full region forgets them.
//!
//! The sessions of a user always count for that user. Without a user, a session counts for a
//! connection only if it grows in a region that has [`CONNECTIONS_COUNT_FROM`] bytes. So a region in
//! ordinary use stores nothing about connections.

use super::table::{decode, key};
use super::{REGION_LOCK_BYTES_MAX, SessionState};
use crate::engine::{Column, Pair};
use crate::kv::overlay::Current;
use bytes::Bytes;
use flotilla_raftstore::{Fatal, GroupId};
use prost::Message;
use std::collections::BTreeMap;

/// The shares are stored under this session id, which no session can have.
pub(super) const SHARES_ID: u64 = 0;
/// Twice the size at which a region asks for a split.
pub(super) const CONNECTIONS_COUNT_FROM: u64 = 16 << 20;
/// Above this size, only small shares grow.
pub const RESERVE_START: u64 = 25 << 20;
/// Small shares add TTL and ephemeral records up to this size. The rest of the reserve is for locks.
pub const RESERVE_RECORDS_END: u64 = 27 << 20;
/// A share is small if the free part of the reserve is at least this many times as large.
const FREE_PER_SHARE: u64 = 8;
/// A share of this size is always small.
const SMALL_BYTES: u64 = 4 << 10;

/// Whether a share of `bytes` may use the reserve of a region whose sessions have `region_bytes`.
pub(crate) fn is_small(bytes: u64, region_bytes: u64) -> bool {
    bytes <= (REGION_LOCK_BYTES_MAX.saturating_sub(region_bytes) / FREE_PER_SHARE).max(SMALL_BYTES)
}

/// Changes of shares that are not stored yet.
#[derive(Default)]
pub(super) struct Shares(BTreeMap<Bytes, i64>);

impl Shares {
    pub(super) fn add(&mut self, state: &SessionState) {
        self.count(state, 1);
    }

    pub(super) fn remove(&mut self, state: Option<&SessionState>) {
        state.inspect(|state| self.count(state, -1));
    }

    fn count(&mut self, state: &SessionState, sign: i64) {
        if !state.holder.is_empty() {
            let bytes = state.bytes() - state.result_bytes;
            *self.0.entry(state.holder.clone()).or_default() += sign * bytes.cast_signed();
        }
    }

    pub(super) fn has_changes(&self) -> bool {
        self.0.values().any(|change| *change != 0)
    }

    /// The bytes of `holder`, with the changes.
    pub(super) fn held(
        &self,
        current: &mut Current<'_>,
        group: GroupId,
        holder: &[u8],
    ) -> Result<u64, Fatal> {
        let stored = current.get(Column::System, &key(group, SHARES_ID, holder))?;
        let stored: u64 = decode(stored.unwrap_or_default())?;
        Ok(stored.saturating_add_signed(self.0.get(holder).copied().unwrap_or(0)))
    }

    /// Adds the changes to the stored shares.
    pub(super) fn store(self, current: &mut Current<'_>, group: GroupId) -> Result<(), Fatal> {
        for (holder, _) in self.0.iter().filter(|(_, change)| **change != 0) {
            let held = self.held(current, group, holder)?;
            let value = (held > 0).then(|| held.encode_to_vec().into());
            current.overlay.set_system(key(group, SHARES_ID, holder), value);
        }
        Ok(())
    }

    /// The records of a region that has stored no shares.
    pub(super) fn into_records(self, group: GroupId) -> impl Iterator<Item = Pair> {
        self.0.into_iter().map(move |(holder, bytes)| {
            (key(group, SHARES_ID, &holder), bytes.cast_unsigned().encode_to_vec().into())
        })
    }
}
