//! Recognizes a commit that arrives after itself, or after a later one of its client.
//!
//! Each commit writes two records below its group's prefix. All numbers have 8 bytes, big-endian:
//!
//! ```text
//! .client/COMMITTER               the highest sequence of this client, and the time of that commit
//! .client-queues/COMMITTER/SET    the last sequence for this set of queues, and a hash of each queue
//! ```
//!
//! A commit with the highest sequence only compares the first record. Any other one reads the sets, to
//! learn which of its queues are still to be written. Earlier versions pass over these records.

use super::layout::value;
use crate::catalog::records::damaged;
use crate::transact::Transact;
use bytes::Bytes;
use flotilla_client::mq::{MqError, MqResult, pb};
use flotilla_client::{Condition, KeyRange, KeyValue, Op, Txn};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use xxhash_rust::xxh3::xxh3_64;

/// What all these keys have behind the group's prefix.
pub const CLIENTS: &str = ".client";
/// No call is delayed for so long.
const REMEMBERED_MS: u64 = 3_600_000;
const PAGE_RECORDS: u32 = 256;
/// One of so many commits removes what is no longer needed.
const TIDY_EVERY: u64 = 128;

/// The place of a commit among those of its client.
pub struct Stamp {
    sequence: u64,
    group_prefix: String,
    /// The key of the client's highest sequence.
    pub client: Bytes,
    sets_prefix: String,
}

/// What a commit finds that does not have the highest sequence.
pub struct Late {
    /// For each of its queues: whether it, or a later commit, has set that queue.
    pub is_overtaken: Vec<bool>,
    /// Of the record of its own set. `None` if that record has to stay.
    set_revision: Option<u64>,
    /// The revision that has created the client's record.
    client_since: u64,
}

fn numbers(bytes: &[u8]) -> impl Iterator<Item = u64> {
    bytes.as_chunks().0.iter().copied().map(u64::from_be_bytes)
}

fn sequence_in(record: &KeyValue) -> MqResult<u64> {
    numbers(&record.value).next().ok_or_else(|| damaged(&record.key, "no sequence"))
}

fn sets_prefix(group_prefix: &str, committer: &str) -> String {
    format!("{group_prefix}{CLIENTS}-queues/{committer}/")
}

impl Stamp {
    /// `None` if the client does not number its commits.
    pub fn of(group_prefix: &str, request: &pb::CommitOffsetsRequest) -> MqResult<Option<Stamp>> {
        let (committer, sequence) = (format!("{:016x}", request.committer), request.sequence);
        if (request.committer == 0) != (sequence == 0) {
            return Err(MqError::invalid("committer and sequence: give both, from 1, or neither"));
        }
        Ok((sequence > 0).then(|| Stamp {
            sequence,
            group_prefix: group_prefix.to_owned(),
            client: format!("{group_prefix}{CLIENTS}/{committer}").into(),
            sets_prefix: sets_prefix(group_prefix, &committer),
        }))
    }

    /// Whether the client is certain to have no record yet, unless this is a repeat.
    pub fn is_first(&self) -> bool {
        self.sequence == 1
    }

    /// The key and the value of the record for these keys of offsets.
    fn set(&self, keys: &[Bytes]) -> (String, Vec<u8>) {
        let mut queues = Vec::from_iter(keys.iter().map(|key| xxh3_64(key).to_be_bytes()));
        queues.sort_unstable();
        let key = format!("{}{:016x}", self.sets_prefix, xxh3_64(queues.as_flattened()));
        (key, [&self.sequence.to_be_bytes(), queues.as_flattened()].concat())
    }

    /// Makes `txn` depend on this being the client's highest sequence.
    pub fn as_highest(&self, txn: Txn, keys: &[Bytes], is_new: bool, now_ms: u64) -> Txn {
        let is_highest = match is_new {
            true => Condition::absent(self.client.clone()),
            false => Condition::value(self.client.clone(), value(self.sequence)).less(),
        };
        let (set, queues) = self.set(keys);
        let highest = [self.sequence, now_ms].map(u64::to_be_bytes).concat();
        txn.when(is_highest).then(Op::put(self.client.clone(), highest)).then(Op::put(set, queues))
    }

    /// Records a late commit, so that its own repeat is recognized.
    pub fn as_late(&self, txn: Txn, keys: &[Bytes], late: &Late) -> Txn {
        // An expiry or a deletion of the group's offsets also ends what is known about the client.
        let txn = txn.when(Condition::create_revision(self.client.clone(), late.client_since));
        let Some(revision) = late.set_revision else { return txn };
        let (set, queues) = self.set(keys);
        txn.when(Condition::mod_revision(set.clone(), revision)).then(Op::put(set, queues))
    }

    /// `None` if the commit has the highest sequence. Read the offsets before this: a commit that
    /// overtakes this one afterwards then changes their revisions.
    pub async fn late(
        &self,
        kv: &dyn Transact,
        keys: &[Bytes],
        client: Option<&KeyValue>,
    ) -> MqResult<Option<Late>> {
        let Some(client) = client else { return Ok(None) };
        if sequence_in(client)? < self.sequence {
            return Ok(None);
        }
        let (own, mut set_revision, mut later) = (self.set(keys).0, Some(0), BTreeSet::new());
        for set in self.sets(kv).await? {
            let is_later = sequence_in(&set)? >= self.sequence;
            if is_later {
                later.extend(numbers(&set.value).skip(1));
            }
            if set.key == own {
                set_revision = (!is_later).then_some(set.mod_revision);
            }
        }
        let is_overtaken = keys.iter().map(|key| later.contains(&xxh3_64(key))).collect();
        Ok(Some(Late { is_overtaken, set_revision, client_since: client.create_revision }))
    }

    async fn sets(&self, kv: &dyn Transact) -> MqResult<Vec<KeyValue>> {
        let KeyRange { start, end } = KeyRange::prefix(self.sets_prefix.clone());
        let (mut next, mut sets) = (Some(start), Vec::new());
        while let Some(start) = next {
            let get = Op::get(start).up_to(end.clone()).limit(PAGE_RECORDS);
            let page = kv.transact(get.into()).await?.results.remove(0);
            sets.extend(page.records);
            next = page.next;
        }
        Ok(sets)
    }

    /// Whether [`Self::tidy`] is to follow this commit.
    pub fn is_due_to_tidy(&self) -> bool {
        xxh3_64(&[&self.client[..], &self.sequence.to_be_bytes()].concat())
            .is_multiple_of(TIDY_EVERY)
    }

    /// Removes the sets of this client that later ones cover, and the records of idle clients.
    pub async fn tidy(&self, kv: &dyn Transact, now_ms: u64) -> MqResult<()> {
        let (mut sets, mut covered) = (self.sets(kv).await?, BTreeSet::new());
        sets.sort_by_key(|set| Reverse(numbers(&set.value).next()));
        sets.retain(|set| {
            let before = covered.len();
            covered.extend(numbers(&set.value).skip(1));
            covered.len() == before
        });
        for page in sets.chunks(PAGE_RECORDS as usize) {
            let delete = |txn: Txn, set: &KeyValue| {
                txn.when(unchanged(set)).then(Op::delete(set.key.clone()))
            };
            kv.transact(page.iter().fold(Txn::new(), delete)).await?;
        }

        // Starting at a random client, too, reaches all of them in time.
        let KeyRange { start, end } = KeyRange::prefix(format!("{}{CLIENTS}/", self.group_prefix));
        let pages = [(start.clone(), self.client.clone()), (self.client.clone(), end)];
        let pages = pages.map(|(start, end)| Op::get(start).up_to(end).limit(PAGE_RECORDS));
        let read = kv.transact(pages.into_iter().fold(Txn::new(), Txn::then)).await?;
        for client in read.results.iter().flat_map(|page| &page.records) {
            let time_ms = numbers(&client.value).nth(1).unwrap_or(0);
            if now_ms.saturating_sub(time_ms) > REMEMBERED_MS {
                let committer = String::from_utf8_lossy(&client.key[start.len()..]);
                forget(kv, client, sets_prefix(&self.group_prefix, &committer)).await?;
            }
        }
        Ok(())
    }
}

fn unchanged(record: &KeyValue) -> Condition {
    Condition::mod_revision(record.key.clone(), record.mod_revision)
}

async fn forget(kv: &dyn Transact, client: &KeyValue, sets_prefix: String) -> MqResult<()> {
    let idle = Txn::new().when(unchanged(client));
    let page = idle.clone().then(Op::delete(sets_prefix).prefix().limit(PAGE_RECORDS));
    while kv.transact(page.clone()).await?.results.iter().any(|it| it.next.is_some()) {}
    kv.transact(idle.then(Op::delete(client.key.clone()))).await?;
    Ok(())
}
