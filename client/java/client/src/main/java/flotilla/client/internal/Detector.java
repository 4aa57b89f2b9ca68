package flotilla.client.internal;

/**
 * Decides whether one store answers, and on which way. It does no I/O and reads no clock.
 * A store that has failed is suspect until it answers a probe, which risks no write.
 * A store that answers only through a relay gets that detour.
 */
public final class Detector {
    static final long PROBE_AFTER_MS = 250;
    static final long DEAD_MS = 700;

    private static final long PROBE_INTERVAL_MS = 400;
    private static final long SUSPECT_PROBE_INTERVAL_MS = 100;
    private static final long SLOW_MS = 2_000;
    /** A detour ends after so many direct answers in a row, because a bad link may come and go. */
    private static final int RETURN_AFTER_PROBES = 10;

    private final String address;
    private String server;
    private boolean suspect;
    private boolean probing;
    private boolean owesAnswer;
    private boolean answered;
    private long probedAt = -Loop.NEVER;
    private long probeAnsweredAt = -Loop.NEVER;
    private long slowUntil;
    private int directAnswers;

    public Detector(String address) {
        this.address = address;
        server = address;
    }

    /** The server that gets the store's calls: the store itself, or a relay. */
    public String server() {
        return server;
    }

    public boolean isSuspect() {
        return suspect;
    }

    /** A store that is not direct gets probes for as long as calls ask for it. */
    public boolean isDirect() {
        return !suspect && server.equals(address);
    }

    /** Whether a wait of this length needs a probe. */
    public static boolean isLate(long silentMs) {
        return silentMs > PROBE_AFTER_MS;
    }

    /** The part of a silence in which no probe was answered either. A store that answers probes is only slow. */
    public long deadMs(long now, long silentMs) {
        return Math.min(silentMs, now - probeAnsweredAt);
    }

    /** Makes the store suspect if it is dead for too long. Returns whether it is. */
    public boolean onSilence(long now, long silentMs) {
        boolean dead = deadMs(now, silentMs) > DEAD_MS;
        suspect |= dead;
        return dead;
    }

    /** Whether a request that may be repeated leaves the store. It leaves an outdated way sooner. */
    public boolean givesUp(long now, long silentMs, boolean outdated, int doublings) {
        return outdated ? silentMs > PROBE_AFTER_MS << doublings : deadMs(now, silentMs) > DEAD_MS << doublings;
    }

    public void onFailure() {
        suspect = true;
    }

    /** The store has answered on its current way. */
    public void onAnswer() {
        owesAnswer = false;
        answered = true;
    }

    /** Returns whether the caller must send a probe now. One runs at a time. */
    public boolean startProbe(long now) {
        if (probing || now - probedAt < (suspect ? SUSPECT_PROBE_INTERVAL_MS : PROBE_INTERVAL_MS)) {
            return false;
        }
        probing = true;
        owesAnswer = true;
        probedAt = now;
        return true;
    }

    /** {@code way} is the server through which the store has answered, or null. */
    public void endProbe(long now, String way) {
        probing = false;
        owesAnswer = false;
        directAnswers = address.equals(way) ? directAnswers + 1 : 0;
        if (suspect || directAnswers == 0 || directAnswers >= RETURN_AFTER_PROBES) {
            server = way == null ? address : way;
        }
        suspect = way == null;
        if (way != null) {
            answered = true;
            probeAnsweredAt = now;
        }
    }

    boolean hasAnswered() {
        return answered;
    }

    /** Whether the answer to a probe is late. The store need not be suspect yet. */
    boolean isMute(long now) {
        return owesAnswer && now - probedAt >= PROBE_AFTER_MS;
    }

    /** A store whose disk hangs still answers probes. It gets no follower reads for a while. */
    void markSlow(long now) {
        slowUntil = now + SLOW_MS;
    }

    boolean isSlow(long now) {
        return now < slowUntil;
    }
}
