//! A cache of small records over RocksDB. A hit is one lookup in a hash table. RocksDB searches a
//! filter, an index and a block for each file.
//!
//! Reads fill the cache, and checkpoints update the records that it has. Until a checkpoint has done
//! so, the memtable hides these records. Each stripe has two generations: when the young one is
//! full, it replaces the old one. A hit in the old generation copies the record into the young one.

use crate::engine::memtable::{Records, hash_of};
use bytes::Bytes;
use flotilla_raftstore::Fatal;
use parking_lot::Mutex;

const STRIPE_BITS: u32 = 6;
/// A few larger values would evict many small ones.
const VALUE_BYTES_MAX: usize = 1 << 10;
/// The value of a key whose record must be read from the database.
const UNKNOWN: &[u8] = &[];

/// Records of the data column family, and keys that have none.
pub(super) struct RecordCache {
    stripes: Box<[Mutex<Stripe>]>,
    /// The size of one generation of one stripe.
    generation_bytes: usize,
}

#[derive(Default)]
struct Stripe {
    young: Records,
    old: Records,
    /// Counts the changes. A read from the database that overlaps one is not cached.
    version: u64,
}

impl RecordCache {
    /// A cache of about `bytes_max`.
    pub(super) fn new(bytes_max: usize) -> Self {
        let stripes = (0..1 << STRIPE_BITS).map(|_| Mutex::default()).collect();
        RecordCache { stripes, generation_bytes: bytes_max >> (STRIPE_BITS + 1) }
    }

    /// The value of `key`. On a miss it calls `read`, and holds no lock meanwhile.
    pub(super) fn get(
        &self,
        key: &[u8],
        read: impl FnOnce() -> Result<Option<Bytes>, Fatal>,
    ) -> Result<Option<Bytes>, Fatal> {
        let lock = self.stripe(key);
        let mut stripe = lock.lock();
        let young = stripe.young.get(key);
        let is_young = young.is_some();
        let found = young.or_else(|| stripe.old.get(key)).filter(|value| *value != Some(UNKNOWN));
        if let Some(value) = found {
            let value = value.map(Bytes::copy_from_slice);
            if !is_young {
                stripe.set(key, value.as_deref(), self.generation_bytes);
            }
            return Ok(value);
        }
        let version = stripe.version;
        drop(stripe);
        let value = read()?;
        if is_small(value.as_deref()) {
            let mut stripe = lock.lock();
            if stripe.version == version {
                stripe.set(key, value.as_deref(), self.generation_bytes);
            }
        }
        Ok(value)
    }

    /// Call it for each record that was written, after the database shows the record.
    pub(super) fn update(&self, key: &[u8], value: Option<&[u8]>) {
        let mut stripe = self.stripe(key).lock();
        stripe.version += 1;
        if stripe.young.get(key).is_some() || stripe.old.get(key).is_some() {
            let value = if is_small(value) { value } else { Some(UNKNOWN) };
            stripe.set(key, value, self.generation_bytes);
        }
    }

    /// Call it after any other change of the database.
    pub(super) fn clear(&self) {
        for stripe in &self.stripes {
            let mut stripe = stripe.lock();
            *stripe = Stripe { version: stripe.version + 1, ..Stripe::default() };
        }
    }

    fn stripe(&self, key: &[u8]) -> &Mutex<Stripe> {
        &self.stripes[(hash_of(key) >> (u64::BITS - STRIPE_BITS)) as usize]
    }
}

impl Stripe {
    fn set(&mut self, key: &[u8], value: Option<&[u8]>, generation_bytes: usize) {
        if self.young.bytes() >= generation_bytes {
            std::mem::swap(&mut self.young, &mut self.old);
            self.young.clear();
        }
        self.young.set(key, value);
    }
}

fn is_small(value: Option<&[u8]>) -> bool {
    value.is_none_or(|value| value.len() <= VALUE_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::SmallRng;
    use rand::{Rng, SeedableRng};
    use std::collections::BTreeMap;

    #[test]
    fn it_shows_what_the_database_has_and_stays_within_its_size() {
        const BYTES_MAX: usize = 256 << 10;
        let (cache, mut rng) = (RecordCache::new(BYTES_MAX), SmallRng::seed_from_u64(35));
        let (mut database, mut misses) = (BTreeMap::<[u8; 4], Bytes>::new(), 0);
        for step in 0..100_000_u32 {
            let keys: u32 = if rng.random() { 100 } else { 10_000 };
            let key = rng.random_range(0..keys).to_be_bytes();
            if step % 30_000 == 29_999 {
                database.clear();
                cache.clear();
            } else if step % 4 == 0 {
                let length = [0, 8, 8, 8, 8, 40, VALUE_BYTES_MAX + 1][rng.random_range(0..7)];
                database.insert(key, vec![rng.random(); length].into());
                if step % 20 == 0 {
                    database.remove(&key);
                }
                cache.update(&key, database.get(&key).map(|value| &value[..]));
            } else {
                let read = || {
                    misses += 1;
                    Ok(database.get(&key).cloned())
                };
                assert_eq!(cache.get(&key, read).unwrap().as_ref(), database.get(&key), "{step}");
            }
        }
        assert!((10_000..45_000).contains(&misses), "{misses} of 75,000 reads missed");
        let stripes = cache.stripes.iter().map(Mutex::lock);
        let bytes: usize = stripes.map(|stripe| stripe.young.bytes() + stripe.old.bytes()).sum();
        assert!(bytes < BYTES_MAX + BYTES_MAX / 10, "{bytes}");
    }

    #[test]
    fn a_read_that_overlaps_a_change_is_not_cached() {
        let changes: [fn(&RecordCache); 2] =
            [|cache| cache.update(b"key", Some(b"new")), RecordCache::clear];
        for change in changes {
            let (cache, new) = (RecordCache::new(1 << 20), Some(Bytes::from("new")));
            let overtaken = || {
                change(&cache);
                Ok(Some(Bytes::from("old")))
            };
            cache.get(b"key", overtaken).unwrap();
            assert_eq!(cache.get(b"key", || Ok(new.clone())).unwrap(), new);
            assert_eq!(cache.get(b"key", || panic!("it is cached")).unwrap(), new);
        }
    }
}
