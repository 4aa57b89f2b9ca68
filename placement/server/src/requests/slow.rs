//! The log of slow requests: lines of the target `slow`, at a bounded rate. A line never has a value.

use super::series::{Reason, SLOW, Series};
use crate::audit::Limiter;
use flotilla_client::escape::escape;
use parking_lot::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

/// The default of the setting `slow_request_ms`.
pub const SLOW_MS_DEFAULT: u64 = 500;

static THRESHOLD_MICROS: AtomicU64 = AtomicU64::new(SLOW_MS_DEFAULT * 1_000);
static LINES: Mutex<Limiter> = Mutex::new(Limiter::NEW);

/// Applies the setting `slow_request_ms`. With 0, no request is slow.
pub fn set_threshold_ms(ms: u64) {
    THRESHOLD_MICROS.store(if ms == 0 { u64::MAX } else { ms.saturating_mul(1_000) }, Relaxed);
}

#[inline]
pub(super) fn is_slow(micros: u64) -> bool {
    micros >= THRESHOLD_MICROS.load(Relaxed)
}

/// The fields of a line.
pub(super) struct Request<'a> {
    pub(super) series: &'a Series,
    pub(super) region: u64,
    pub(super) user: &'a str,
    pub(super) items: usize,
    pub(super) bytes: usize,
    pub(super) answer_bytes: usize,
    pub(super) micros: u64,
    pub(super) failure: Option<Reason>,
    pub(super) key: &'a [u8],
    pub(super) is_key_truncated: bool,
}

#[cold]
pub(super) fn log(request: &Request<'_>) {
    SLOW.fetch_add(1, Relaxed);
    let Some(skipped) = LINES.lock().admit(Instant::now()) else { return };
    let key = escape(request.key) + if request.is_key_truncated { "..." } else { "" };
    tracing::info!(
        target: "slow",
        api = request.series.api.name(),
        operation = request.series.operation,
        duration_ms = request.micros / 1_000,
        outcome = request.failure.map_or("ok", Reason::name),
        user = request.user,
        region = (request.region != 0).then_some(request.region),
        key = (!key.is_empty()).then_some(key.as_str()),
        items = request.items,
        request_bytes = request.bytes,
        answer_bytes = (request.answer_bytes > 0).then_some(request.answer_bytes),
        skipped = (skipped > 0).then_some(skipped),
        "slow request"
    );
}
