//! When the record cache hits, and what limits its size. The tests of the engine and the simulator
//! show that it changes no result.

use super::*;
use std::cell::Cell;
use std::ops::Range;

const GROUP: GroupId = GroupId(7);
const VALUE: &[u8] = b"in the base";

fn size_of_records(records: usize) -> usize {
    records * Records::bytes_of(&0_u32.to_be_bytes(), Some(VALUE))
}

/// Gets `keys` from a base that has `value` for each. Returns the number of misses.
fn misses(cache: &RecordCache, keys: Range<u32>, value: Option<&[u8]>) -> usize {
    let misses = Cell::new(0);
    for key in keys {
        let read = || {
            misses.set(misses.get() + 1);
            Ok(value.map(Bytes::copy_from_slice))
        };
        assert_eq!(cache.get(GROUP, &key.to_be_bytes(), read).unwrap().as_deref(), value, "{key}");
    }
    misses.get()
}

fn table(keys: Range<u32>, value: Option<&[u8]>) -> Records {
    let mut records = Records::default();
    keys.for_each(|key| records.set(&key.to_be_bytes(), value));
    records
}

fn checkpoint(cache: &RecordCache, keys: Range<u32>, value: Option<&[u8]>) {
    cache.update(GROUP, &table(keys, value).into(), &Throttle::off());
}

#[test]
fn only_small_records_that_exist_are_cached() {
    let large = [7; VALUE_BYTES_MAX + 1];
    for (value, again) in [(Some(VALUE), 0), (Some(&[]), 0), (None, 10), (Some(&large), 10)] {
        let cache = RecordCache::new(1 << 20);
        assert_eq!([(); 2].map(|()| misses(&cache, 0..10, value)), [10, again]);
    }
}

#[test]
fn a_checkpoint_updates_cached_records_and_adds_none() {
    let cache = RecordCache::new(1 << 20);
    misses(&cache, 0..200, Some(VALUE));
    let mut layers = Layers::from(table(150..300, Some(b"older layer")));
    layers.push(table(150..300, Some(b"newer")));
    layers.push(table(0..10, None));
    cache.update(GROUP, &layers, &Throttle::off());
    assert_eq!(misses(&cache, 0..10, None), 0);
    assert_eq!(misses(&cache, 10..150, Some(VALUE)), 0);
    assert_eq!(misses(&cache, 150..300, Some(b"newer")), 100);
}

#[test]
fn a_full_cache_keeps_its_records_until_it_has_refused_many() {
    let cache = RecordCache::new(size_of_records(100));
    let refusals = 100 * REFUSED_SIZES_MAX as u32;
    misses(&cache, 0..100 + refusals, Some(VALUE));
    assert_eq!((cache.bytes(), misses(&cache, 0..100, Some(VALUE))), (size_of_records(100), 0));
    // The first of these empties the cache, and the others take its space.
    let others = 5_000..5_100;
    assert_eq!([(); 3].map(|()| misses(&cache, others.clone(), Some(VALUE))), [100, 1, 0]);
}

#[test]
fn records_that_grow_do_not_exceed_the_limit() {
    let cache = RecordCache::new(size_of_records(100));
    misses(&cache, 0..100, Some(VALUE));
    let longer = [7; 4_000];
    checkpoint(&cache, 0..1, Some(&longer));
    assert!(cache.bytes() <= size_of_records(100), "{}", cache.bytes());
    misses(&cache, 0..1, Some(&longer));
}

#[test]
fn deleted_records_do_not_pile_up() {
    let cache = RecordCache::new(64 << 20);
    for first in (0..10_000).step_by(100) {
        misses(&cache, first..first + 100, Some(VALUE));
        checkpoint(&cache, first..first + 100, None);
        assert!(cache.bytes() <= size_of_records(200), "{}", cache.bytes());
    }
}
