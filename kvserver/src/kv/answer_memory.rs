//! Bounds the large answers that apply has built, and that their callers still hold.
//!
//! The service reserves memory for an answer by what its request asks for. But a transaction that repeats
//! an exactly-once sequence gets the remembered result, whatever it asks for. Only such answers can
//! exceed the limit here. A dropped answer makes the outcome unknown; it changes no replicated state.

use bytes::Bytes;
use flotilla_server::budget::budget;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// A smaller answer is not counted.
const SMALL_BYTES: usize = 2 << 10;

static HELD: AtomicUsize = AtomicUsize::new(0);

struct Counted(Bytes, &'static AtomicUsize);

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.1.fetch_sub(self.0.len(), Relaxed);
    }
}

/// `answer`, or no bytes if the answers would exceed what clients can reserve.
#[inline]
pub(super) fn bounded(answer: Bytes) -> Bytes {
    if answer.len() <= SMALL_BYTES {
        answer
    } else {
        count(answer, &HELD, budget().limit() / 8 * 7)
    }
}

fn count(answer: Bytes, held: &'static AtomicUsize, max: usize) -> Bytes {
    let total = held.fetch_add(answer.len(), Relaxed) + answer.len();
    let counted = Counted(answer, held);
    if total <= max { Bytes::from_owner(counted) } else { Bytes::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_beyond_the_limit_are_dropped_until_earlier_ones_are_sent() {
        static HELD: AtomicUsize = AtomicUsize::new(0);
        let answer = || count("abc".into(), &HELD, 5);
        let first = answer();
        assert_eq!((&first[..], &answer()[..]), (&b"abc"[..], &b""[..]));
        drop(first);
        assert_eq!(answer(), "abc");
    }
}
