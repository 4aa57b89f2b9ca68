package flotilla.client.internal;

import flotilla.client.UnavailableException;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.stream.Collectors;
import java.util.stream.Stream;

/**
 * Whether a store answers, and the way to it. A store that has failed is suspect until it answers a probe, which risks
 * no write. A store that answers only through another store gets that detour.
 */
final class Store {
    private static final int FORWARD_LEVEL = 4;
    private static final long PROBE_INTERVAL_MS = 400;
    private static final long SUSPECT_PROBE_INTERVAL_MS = 100;
    private static final long MUTE_MS = 250;
    private static final long SLOW_MS = 2_000;
    private static final int WAYS_MAX = 5;
    /** A detour ends after so many direct answers in a row, because a bad link may come and go. */
    private static final int RETURN_AFTER_PROBES = 10;

    final long id;
    String address;
    /** The server that gets this store's calls: the store itself, or a relay. */
    String server;
    long probeAnsweredAt;
    /** Watch streams in a row that fell silent. A large message on a slow link looks the same, so each gets more time. */
    int silentWatches;
    private final Core core;
    private boolean suspect;
    private boolean probing;
    private boolean owesAnswer;
    private long probedAt;
    private long followersProbedAt;
    private long slowUntil;
    private int directAnswers;
    /** Renewals have the second stream, so that they never wait behind writes. */
    private final KvStream[] streams = new KvStream[2];
    private WatchStream watches;

    /** The way that one stream takes. */
    final class Way {
        final String target = address;
        final String through = server;
        final ManagedChannel channel = core.channels.to(server);

        boolean isCurrent() {
            return through.equals(server) && target.equals(address) && !channel.isShutdown();
        }

        Metadata headers() {
            return core.router.headers(through, target);
        }
    }

    Store(Core core, long id) {
        this.core = core;
        this.id = id;
    }

    void moveTo(String newAddress) {
        if (!newAddress.equals(address)) {
            address = newAddress;
            server = newAddress;
            suspect = false;
            owesAnswer = false;
        }
    }

    KvStream stream(boolean renewals) {
        int lane = renewals ? 1 : 0;
        if (streams[lane] == null || !streams[lane].takesCalls()) {
            streams[lane] = new KvStream(core, this, renewals);
        }
        return streams[lane];
    }

    WatchStream watches() {
        if (watches == null || watches.closed) {
            watches = new WatchStream(core, this);
        }
        return watches;
    }

    boolean isDirect() {
        return !suspect && server.equals(address);
    }

    /** Starts a probe if one is due. */
    boolean isUsable() {
        if (!isDirect()) {
            probe();
        }
        return !suspect;
    }

    void markSuspect() {
        suspect = true;
    }

    /** A store whose disk hangs still answers probes. It gets no follower reads for a while. */
    void markSlow() {
        slowUntil = Loop.now() + SLOW_MS;
    }

    boolean isSlow() {
        return Loop.now() < slowUntil;
    }

    /** Whether it has stopped answering requests. It may still answer probes, and so not be suspect. */
    boolean isStalled() {
        return streams[0] != null && streams[0].isStalled();
    }

    /** Whether the answer to a probe is late. The store need not be suspect yet. */
    boolean isMute() {
        return owesAnswer && Loop.now() - probedAt >= MUTE_MS;
    }

    void markHeard() {
        owesAnswer = false;
    }

    /** A stream has heard nothing for too long. The followers in the wide regions that this store leads get a probe too. */
    void onLate() {
        probe();
        if (Loop.now() - followersProbedAt >= MUTE_MS) {
            followersProbedAt = Loop.now();
            core.router.probeFollowersOf(this);
        }
    }

    /** Looks for the best way, unless that was done just now. */
    void probe() {
        if (probing || Loop.now() - probedAt < (suspect ? SUSPECT_PROBE_INTERVAL_MS : PROBE_INTERVAL_MS)) {
            return;
        }
        probing = true;
        owesAnswer = true;
        probedAt = Loop.now();
        String target = address;
        CompletableFuture<String> direct = reach(target, target);
        Hedge.first(core.loop, ways(), way -> way.equals(target) ? direct : reach(way, target)
            // A store that was only paused answers on all ways at the same moment.
            .thenCompose(relay -> core.loop.sleep(Hedge.HEAD_START_MS).thenApply(slept -> relay))
        ).whenComplete((way, error) -> {
            probing = false;
            owesAnswer = false;
            if (target.equals(address)) {
                take(way);
            }
        });
    }

    private List<String> ways() {
        List<Store> relays = new ArrayList<>(core.router.stores.values());
        relays.removeIf(store -> !store.isDirect() || core.router.level < FORWARD_LEVEL);
        Collections.shuffle(relays);
        return Stream.concat(Stream.of(address, server), relays.stream().map(store -> store.address))
            .distinct().limit(WAYS_MAX).collect(Collectors.toList());
    }

    private CompletableFuture<String> reach(String way, String target) {
        return core.router.probe(way, target).handle((page, error) -> {
            // A denial is an answer too. A relay of version 0.3 drops the feature level, and would drop stamps.
            if (error == null ? way.equals(target) || page.getFeatureLevel() != 0 : Rpc.isDenial(error)) {
                owesAnswer &= !way.equals(server);
                return way;
            }
            throw new UnavailableException(way + " does not lead to " + target);
        });
    }

    /** {@code way} is null if none has worked. */
    private void take(String way) {
        directAnswers = address.equals(way) ? directAnswers + 1 : 0;
        if (suspect || directAnswers == 0 || directAnswers >= RETURN_AFTER_PROBES) {
            server = way == null ? address : way;
        }
        suspect = way == null;
        if (way != null) {
            probeAnsweredAt = Loop.now();
        }
    }

    @Override
    public String toString() {
        return "store " + id + " at " + address;
    }
}
