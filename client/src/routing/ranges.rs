//! Lists of regions in key order that do not overlap, and may have gaps. Servers lag behind splits
//! and merges, so where two regions overlap the later epoch wins.

use std::ops::Range;

use bytes::Bytes;

use crate::pb;

/// A region, as far as such a list needs it.
pub(super) trait Span {
    fn start(&self) -> &Bytes;
    /// Empty = to the end of all keys.
    fn end(&self) -> &Bytes;
    /// Version and members.
    fn epoch(&self) -> (u64, u64);

    fn contains(&self, key: &[u8]) -> bool {
        **self.start() <= *key && is_before(key, self.end())
    }
}

impl Span for pb::Region {
    fn start(&self) -> &Bytes {
        &self.start
    }

    fn end(&self) -> &Bytes {
        &self.end
    }

    fn epoch(&self) -> (u64, u64) {
        self.epoch.map_or((0, 0), |epoch| (epoch.version, epoch.members))
    }
}

/// Whether `key` lies before the end of a range.
pub(crate) fn is_before(key: &[u8], end: &[u8]) -> bool {
    end.is_empty() || key < end
}

/// The positions of the regions that have keys of `[start, end)`.
pub(super) fn overlapping(list: &[impl Span], start: &[u8], end: &[u8]) -> Range<usize> {
    let from = list.partition_point(|region| !is_before(start, region.end()));
    from..from + list[from..].partition_point(|region| is_before(region.start(), end))
}

/// Puts `region` in the place of those that it overlaps, if it is newer than all of them.
pub(super) fn insert<T: Span>(list: &mut Vec<T>, region: T) {
    let old = overlapping(list, region.start(), region.end());
    let has_keys = is_before(region.start(), region.end());
    if has_keys && list[old.clone()].iter().all(|old| old.epoch() < region.epoch()) {
        list.splice(old, [region]);
    }
}

/// The first key of every gap within `[start, end)`.
pub(super) fn gaps<'a>(
    list: &'a [impl Span],
    start: &'a Bytes,
    end: &'a Bytes,
) -> impl Iterator<Item = &'a Bytes> {
    let list = &list[overlapping(list, start, end)];
    let ends = list.iter().map(Span::end).filter(|end| !end.is_empty());
    let borders = std::iter::once(start).chain(ends).enumerate();
    let open = borders.filter(|(next, key)| list.get(*next).is_none_or(|next| next.start() > *key));
    open.map(|(_, key)| key).filter(|key| is_before(key, end))
}
