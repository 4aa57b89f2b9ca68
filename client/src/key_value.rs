//! A record with all that a store knows of it.

use bytes::Bytes;

use crate::pb;

/// A record. A plain [`put`](crate::Client::put) reads nothing, so it begins a new one, of version 1
/// and no session; all other writes count on.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyValue {
    /// Its key.
    pub key: Bytes,
    /// Its value; may be empty.
    pub value: Bytes,
    /// The revision that created it.
    pub create_revision: u64,
    /// The revision that wrote it last.
    pub mod_revision: u64,
    /// How many revisions have written it, from 1.
    pub version: u64,
    /// The session that it ends with; 0 = none.
    pub session: u64,
}

/// Who holds a lock, or has won an election.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Holder {
    /// The id of its session.
    pub session: u64,
    /// Its fencing token, which is greater than that of every earlier holder.
    pub token: u64,
    /// What it tells about itself.
    pub context: Bytes,
}

impl From<pb::Record> for KeyValue {
    fn from(record: pb::Record) -> Self {
        let pb::Record { key, value, mod_revision, create_revision, version, session, .. } = record;
        let create_revision = if create_revision == 0 { mod_revision } else { create_revision };
        KeyValue { key, value, create_revision, mod_revision, version: version.max(1), session }
    }
}

impl From<KeyValue> for pb::Record {
    fn from(record: KeyValue) -> Self {
        let KeyValue { key, value, create_revision, mod_revision, version, session } = record;
        pb::Record { key, found: true, value, mod_revision, create_revision, version, session }
    }
}

impl From<KeyValue> for Holder {
    fn from(lock: KeyValue) -> Self {
        Holder { session: lock.session, token: lock.create_revision, context: lock.value }
    }
}
