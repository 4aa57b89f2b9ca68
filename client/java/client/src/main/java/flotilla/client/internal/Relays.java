package flotilla.client.internal;

import flotilla.client.UnavailableException;
import io.grpc.Status;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Comparator;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.logging.Level;
import java.util.stream.Collectors;
import java.util.stream.Stream;

/** Knows which servers can pass calls on to a store: the other stores, and the addresses that the user gave. */
final class Relays {
    private static final int FORWARD_LEVEL = 4;
    private static final int STORES_MAX = 4;
    private static final int SEEDS_MAX = 3;
    /** An upgrade can make a server a relay. */
    private static final long VERDICT_MS = 10_000;
    private static final String NO_STORE = "-";

    private final Core core;
    private final Map<String, CompletableFuture<Void>> verdicts = new HashMap<>();
    private boolean logged;

    Relays(Core core) {
        this.core = core;
    }

    /** The servers to try, in order. The user's addresses come first while no store has answered directly. */
    List<String> candidates(Store target) {
        Router router = core.router;
        if (router.level < FORWARD_LEVEL) {
            return Collections.emptyList();
        }
        List<Store> stores = new ArrayList<>(router.stores.values());
        List<String> seeds = new ArrayList<>(router.seeds);
        stores.stream().filter(store -> !store.isDirect()).forEach(store -> seeds.remove(store.address));
        stores.removeIf(store -> store == target || !store.isDirect());
        Collections.shuffle(stores);
        Collections.shuffle(seeds);
        seeds.sort(Comparator.comparing(seed -> !seed.equals(router.lastSource)));
        Stream<String> given = seeds.stream().limit(SEEDS_MAX);
        Stream<String> advertised = stores.stream().limit(STORES_MAX).map(store -> store.address);
        boolean direct = target.isDirect() && target.hasAnswered() || stores.stream().anyMatch(Store::hasAnswered);
        return (direct ? Stream.concat(advertised, given) : Stream.concat(given, advertised)).collect(Collectors.toList());
    }

    boolean isStore(String server) {
        return core.router.storeAt(server) != null;
    }

    /**
     * Fails unless the server relays. Placement of version 0.4 answers every probe itself.
     * A relay rejects a probe for an address that no store has.
     */
    CompletableFuture<Void> verify(String server) {
        CompletableFuture<Void> known = isStore(server) ? Futures.of(null) : verdicts.get(server);
        if (known != null) {
            return known;
        }
        CompletableFuture<Void> verdict = new CompletableFuture<>();
        verdicts.put(server, verdict);
        core.router.probe(server, NO_STORE).whenComplete((page, error) -> {
            Status.Code code = error == null ? Status.Code.UNIMPLEMENTED : Rpc.code(error);
            boolean answered = code == Status.Code.INVALID_ARGUMENT || code == Status.Code.UNIMPLEMENTED;
            core.loop.after(answered ? VERDICT_MS : 0, () -> verdicts.remove(server));
            // A user whose token was revoked must get the denial instead of a timeout.
            if (code == Status.Code.INVALID_ARGUMENT || error != null && Rpc.isDenial(error)) {
                verdict.complete(null);
            } else {
                verdict.completeExceptionally(new UnavailableException(server + " is no relay"));
            }
        });
        return verdict;
    }

    void onDetour(Store store, String relay) {
        Loop.LOG.log(logged ? Level.FINE : Level.INFO, store + " is not reachable directly: relaying through " + relay);
        logged = true;
    }
}
