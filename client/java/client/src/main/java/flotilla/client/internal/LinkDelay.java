package flotilla.client.internal;

import java.util.NavigableMap;
import java.util.TreeMap;

/**
 * Estimates how much of a silence one connection explains. All its streams and probes wait behind a large message.
 * It does no I/O and reads no clock.
 */
public final class LinkDelay {
    /** The answers that have waited behind a message arrive within this time after it. */
    private static final long DRAIN_MS = 700;
    /** Socket buffers hide the progress of a request, so the estimate assumes 1.6 Mbit/s. */
    private static final int SENT_BYTES_PER_MS = 200;
    /** It leaves time for a second attempt within the default timeout. */
    private static final long SEND_MS_MAX = 2_500;
    private static final long ROUND_TRIP_RISE_MS_MAX = 100;
    private static final long STEP_MS = 100;
    private static final long TRANSFER_MS_MAX = 60_000;

    /** For each duration of a transfer, the time until which it counts. */
    private final NavigableMap<Long, Long> transfers = new TreeMap<>();
    private long roundTripMs;

    /** The estimate rises in steps, because one late answer may come from a paused store. */
    public void onRoundTrip(long ms) {
        roundTripMs = Math.min(ms, roundTripMs + ROUND_TRIP_RISE_MS_MAX);
    }

    public void onSend(long now, int bytes) {
        long ms = Math.min(bytes / SENT_BYTES_PER_MS, SEND_MS_MAX);
        add(ms, now + ms);
    }

    /** A part of a message has arrived, {@code ms} after its first part. */
    public void onTransfer(long now, long ms) {
        add(ms, now);
    }

    /** It includes two round trips: that of a request, and that of its probe. */
    public long ms(long now) {
        return 2 * roundTripMs + transferMs(now);
    }

    private long transferMs(long now) {
        while (!transfers.isEmpty() && transfers.lastEntry().getValue() <= now) {
            transfers.pollLastEntry();
        }
        return transfers.isEmpty() ? 0 : transfers.lastKey();
    }

    private void add(long ms, long end) {
        if (ms >= STEP_MS) {
            transfers.merge(Math.min(ms - ms % STEP_MS, TRANSFER_MS_MAX), end + DRAIN_MS, Math::max);
        }
    }
}
