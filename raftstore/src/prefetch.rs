//! Hints that bring memory into the processor's cache before it is used. They change no result.

const CACHE_LINE: usize = 64;
/// The second level: a batch of replicas is larger than the first.
const LOCALITY: i32 = 1;

/// All of `value`, but not what it points to.
#[inline]
pub(crate) fn prefetch<T: ?Sized>(value: &T) {
    let start = std::ptr::from_ref(value).cast::<u8>();
    let lines = (start.addr() % CACHE_LINE + size_of_val(value)).div_ceil(CACHE_LINE);
    for line in 0..lines {
        branches::prefetch_read_data::<u8, LOCALITY>(start.wrapping_add(line * CACHE_LINE));
    }
}

/// The first two cache lines of `bytes`.
#[inline]
pub(crate) fn prefetch_front(bytes: &[u8]) {
    prefetch(&bytes[..bytes.len().min(2 * CACHE_LINE)]);
}
