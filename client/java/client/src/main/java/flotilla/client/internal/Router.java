package flotilla.client.internal;

import com.google.protobuf.ByteString;
import flotilla.client.DeniedException;
import flotilla.client.InvalidException;
import flotilla.client.UnavailableException;
import flotilla.kv.v1.KvGrpc;
import flotilla.kv.v1.KvOuterClass;
import flotilla.kv.v1.KvOuterClass.Error.Kind;
import flotilla.kv.v1.KvOuterClass.Region;
import flotilla.kv.v1.KvOuterClass.RoutesRequest;
import flotilla.kv.v1.KvOuterClass.RoutesResponse;
import io.grpc.CallOptions;
import io.grpc.Metadata;
import io.grpc.Status;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.Comparator;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.NavigableMap;
import java.util.Optional;
import java.util.Set;
import java.util.TreeMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.Supplier;

/** Knows which store to ask for a key: the cluster's id, its stores and the cached routes. */
public final class Router {
    static final long ROUTES_MS = 2_000;
    private static final int PAGE_REGIONS = 256;
    private static final int PACKET_BYTES = 1_500;
    private static final long SECOND_OPINION_MS = 300;
    private static final long REFRESH_INTERVAL_MS = 200;

    public final List<String> seeds;
    /** Null until it is known. */
    public volatile String cluster;
    /** The highest feature level that routes have named. */
    public volatile int level;
    /** Why the last server gave no routes. */
    String failure = "no server has answered";
    /** The server that has last answered a look-up. */
    String lastSource;
    final Map<Long, Store> stores = new HashMap<>();
    private final Core core;
    private final NavigableMap<ByteString, Route> routes = new TreeMap<>(Span.ORDER);
    private List<String> referrals = Collections.emptyList();
    private CompletableFuture<?> lookUp = Futures.of(null);
    private long refreshAt;

    Router(Core core, List<String> seeds, String cluster) {
        this.core = core;
        this.seeds = seeds;
        this.cluster = cluster;
    }

    /** The metadata of a call to {@code server} that is meant for {@code target}. */
    Metadata headers(String server, String target) {
        Metadata headers = core.channels.credentials.headers();
        if (cluster != null) {
            headers.put(Rpc.header("flotilla-cluster"), cluster);
        }
        if (!server.equals(target)) {
            headers.put(Rpc.header("flotilla-forward"), target);
        }
        return headers;
    }

    /** The store that advertises an address, or null. A store that has replaced another has the higher id. */
    Store storeAt(String address) {
        return stores.values().stream().filter(store -> store.address.equals(address))
            .max(Comparator.comparingLong(store -> store.id)).orElse(null);
    }

    Route cached(ByteString key) {
        Map.Entry<ByteString, Route> entry = routes.floorEntry(key);
        return entry != null && entry.getValue().keys.contains(key) ? entry.getValue() : null;
    }

    public CompletableFuture<Route> route(ByteString key, long deadline) {
        Route known = cached(key);
        if (known != null) {
            return Futures.of(known);
        }
        return within(deadline, () -> lookUp(key).thenApply(done ->
            Optional.ofNullable(cached(key)).orElseThrow(() -> new UnavailableException(failure))));
    }

    /** A server's current routes, from the region of the key on. */
    public CompletableFuture<RoutesResponse> page(ByteString key, long deadline) {
        return within(deadline, () -> fetch(key));
    }

    private <T> CompletableFuture<T> within(long deadline, Supplier<CompletableFuture<T>> step) {
        CompletableFuture<T> result = new CompletableFuture<>();
        Future<?> timer = core.loop.after(deadline - Loop.now(),
            () -> result.completeExceptionally(new UnavailableException("found no route in time: " + failure)));
        Futures.forward(core.loop.retry(error -> Futures.isOutage(error) && !result.isDone(), step), result);
        return result.whenComplete((value, error) -> timer.cancel(false));
    }

    /** Divides a range at the borders that are known. */
    public List<Span> cut(Span keys) {
        List<Span> parts = new ArrayList<>();
        ByteString start = keys.start;
        for (ByteString border : keys.of(routes).keySet()) {
            if (!border.equals(start)) {
                parts.add(new Span(start, border));
                start = border;
            }
        }
        parts.add(new Span(start, keys.end));
        return parts;
    }

    /** The presumed leader, or a follower. Suspect stores come last. Null if no address is known. */
    Store pick(Route route, boolean follower) {
        Store leader = stores.get(route.leader);
        boolean leaderUsable = leader != null && leader.isUsable();
        if (leaderUsable && !follower && !route.isMute(leader)) {
            return leader;
        }
        if (!leaderUsable) {
            probeFollowers(route);
        }
        List<Store> others = Futures.map(route.stores, stores::get);
        others.removeIf(store -> store == null || store == leader || !store.isUsable() || leaderUsable && store.isSlow());
        if (leaderUsable || !others.stream().allMatch(route::isMute)) {
            others.removeIf(route::isMute);
        }
        if (others.isEmpty()) {
            return leader;
        }
        Store other = others.get(ThreadLocalRandom.current().nextInt(others.size()));
        if (!leaderUsable) {
            route.leader = other.id;
        }
        return other;
    }

    void probeFollowersOf(Store leader) {
        routes.values().stream().filter(route -> route.leader == leader.id).forEach(this::probeFollowers);
    }

    /** Finds a second sick store of a wide region before a call turns to it. */
    private void probeFollowers(Route route) {
        if (route.isWide()) {
            route.stores.stream().filter(id -> id != route.leader && stores.containsKey(id))
                .map(stores::get).forEach(Store::probe);
        }
    }

    /** Another replica in the place of a stalled store. It leads by now, or names the leader. */
    Store avoidStalled(Route route, Store picked) {
        if (picked == null || !picked.isStalled()) {
            return picked;
        }
        List<Store> others = Futures.map(route.stores, stores::get);
        others.removeIf(store -> store == null || store.isStalled() || !store.isUsable() || route.isMute(store));
        return others.isEmpty() ? picked : others.get(ThreadLocalRandom.current().nextInt(others.size()));
    }

    /** Turns away from a store that gave no answer. If all replicas are suspect, the fault says nothing about the leader. */
    void leave(Route route, Store store) {
        if (route.stores.stream().map(stores::get).allMatch(each -> each != null && each.detector.isSuspect())) {
            route.leader = route.lastKnownLeader;
        } else {
            route.passOver(store.id);
        }
    }

    /** Corrects the routes after a store's error. Returns whether the error has said where to go. */
    boolean redirect(Route route, long store, KvOuterClass.Error error) {
        error.getRegionsList().forEach(this::learn);
        long hint = error.getLeader().getStore();
        if (hint != 0 && hint != store) {
            learnAddress(hint, error.getLeader().getAddress());
            route.leader = hint;
            Store named = stores.get(hint);
            return named != null && named.isUsable() && !named.isStalled() && !route.isMute(named);
        }
        if (error.getKind() != Kind.BUSY && error.getKind() != Kind.DISK_FULL && error.getKind() != Kind.TOO_OLD) {
            route.passOver(store);
        }
        return cached(route.keys.start) != route;
    }

    void learn(Region region) {
        Span keys = new Span(region.getStart(), region.getEnd());
        if (region.getReplicasCount() == 0 || !keys.contains(keys.start)) {
            return;
        }
        Route first = cached(keys.start);
        Map<ByteString, Route> overlapped = new Span(first == null ? keys.start : first.keys.start, keys.end).of(routes);
        if (overlapped.values().stream().allMatch(route -> route.yieldsTo(region))) {
            overlapped.clear();
            routes.put(keys.start, new Route(region));
        }
    }

    private void learnAddress(long id, String address) {
        if (!address.isEmpty()) {
            stores.computeIfAbsent(id, unused -> new Store(core, id)).moveTo(address);
        }
    }

    /** Asks for routes in the background, because calls keep failing. */
    public void refresh(ByteString key) {
        if (Loop.now() >= refreshAt) {
            refreshAt = Loop.now() + REFRESH_INTERVAL_MS;
            lookUp(key);
        }
    }

    /** One look-up runs at a time, so the result may be that for another key. */
    CompletableFuture<?> lookUp(ByteString key) {
        if (lookUp.isDone()) {
            lookUp = fetch(key);
        }
        return lookUp;
    }

    /** Asks the servers for a sign of life, until one gives it. */
    CompletableFuture<?> ping() {
        return cluster == null ? lookUp(ByteString.EMPTY)
            : Hedge.first(core.loop, sources(), server -> routesOf(server, ByteString.EMPTY, 1).thenAccept(this::learn));
    }

    /** The servers to ask for routes, in order. */
    private List<String> sources() {
        Set<String> known = new HashSet<>(referrals);
        Set<String> suspects = new HashSet<>();
        known.addAll(seeds);
        stores.values().forEach(store -> (store.isDirect() ? known : suspects).add(store.address));
        known.removeAll(suspects);
        // At random, so that one server with an old view cannot mislead the client for ever.
        List<String> servers = new ArrayList<>(known);
        Collections.shuffle(servers);
        // It may be the only one of many that is reachable.
        if (servers.indexOf(lastSource) > 1) {
            Collections.swap(servers, 1, servers.indexOf(lastSource));
        }
        servers.addAll(suspects);
        return servers;
    }

    private CompletableFuture<RoutesResponse> fetch(ByteString key) {
        if (cluster == null) {
            return identify().thenCompose(done -> fetch(key));
        }
        return Hedge.first(core.loop, sources(), server -> routesOf(server, key, PAGE_REGIONS).thenApply(page -> {
            learn(page);
            if (page.getRegionsCount() == 0 || Span.ORDER.compare(page.getRegions(0).getStart(), key) > 0) {
                // The stores that have the region may need a relay.
                stores.values().stream().filter(store -> !store.hasAnswered()).forEach(Store::probe);
                failure = server + " knows no such region";
                throw new UnavailableException(failure);
            }
            return page;
        }));
    }

    private void learn(RoutesResponse page) {
        if (page.getCluster().equals(cluster)) {
            level = Math.max(level, page.getFeatureLevel());
            page.getStoresList().forEach(store -> learnAddress(store.getStore(), store.getAddress()));
            page.getRegionsList().forEach(this::learn);
        }
    }

    /** Asks all seeds at once, because another cluster may have taken an address over. */
    private CompletableFuture<Void> identify() {
        Map<String, RoutesResponse> clusters = new TreeMap<>();
        List<Throwable> denials = new ArrayList<>();
        CompletableFuture<Void> enough = new CompletableFuture<>();
        Futures.each(seeds, seed -> routesOf(seed, ByteString.EMPTY, PAGE_REGIONS).whenComplete((page, error) -> {
            if (error == null && !page.getCluster().isEmpty()) {
                clusters.put(page.getCluster(), page);
                core.loop.after(SECOND_OPINION_MS, () -> enough.complete(null));
            } else if (Futures.cause(error) instanceof DeniedException) {
                denials.add(error);
            }
        })).whenComplete((pages, error) -> enough.complete(null));
        return enough.thenCompose(done -> {
            if (clusters.isEmpty()) {
                return Futures.failed(denials.isEmpty() ? new UnavailableException(failure) : denials.get(0));
            }
            if (clusters.size() > 1) {
                throw new InvalidException("the addresses belong to the clusters " + clusters.keySet() + ": set clusterId");
            }
            cluster = cluster == null ? clusters.keySet().iterator().next() : cluster;
            clusters.values().forEach(this::learn);
            return Futures.of(null);
        });
    }

    private CompletableFuture<RoutesResponse> routesOf(String server, ByteString key, int limit) {
        // A store knows only its own regions, so a store that needs a relay is asked too.
        Store store = storeAt(server);
        String through = store != null && store.isUsable() ? store.detector.server() : server;
        return ask(through, server, RoutesRequest.newBuilder().setStart(key).setLimit(limit)).handle((page, error) -> {
            if (error == null) {
                lastSource = through;
                return page;
            }
            String referred = Rpc.trailer(error, "flotilla-stores");
            if (referred.isEmpty()) {
                failure = Rpc.describe(server, error);
                throw Rpc.notApplied(server, error);
            }
            referrals = Arrays.asList(referred.split(","));
            return RoutesResponse.newBuilder().setCluster(Rpc.trailer(error, "flotilla-cluster")).build();
        });
    }

    /** Its key fills a packet, so that a path which drops only large packets fails the probe. */
    CompletableFuture<RoutesResponse> probe(String server, String target) {
        byte[] end = new byte[PACKET_BYTES];
        Arrays.fill(end, (byte) 0xff);
        return ask(server, target, RoutesRequest.newBuilder().setEnd(ByteString.copyFrom(end)).setLimit(1));
    }

    /** One call of Routes. It replaces a silent channel, because a new connection may work. */
    private CompletableFuture<RoutesResponse> ask(String server, String target, RoutesRequest.Builder request) {
        return Futures.start(() -> {
            Link link = core.channels.link(server);
            long sentAt = Loop.now();
            CallOptions options = link.traced(Rpc.within(ROUTES_MS));
            Metadata headers = headers(server, target);
            return Rpc.unary(link.channel, KvGrpc.getRoutesMethod(), request.build(), headers, options)
                .whenComplete((page, error) -> {
                    if (error == null || server.equals(target)) {
                        core.connection.onResult(server, error);
                    }
                    // The channel to a store that relays is judged by that store's own probes.
                    boolean toStore = core.relays.isStore(server);
                    if (error == null && !toStore) {
                        link.delay.onRoundTrip(Loop.now() - sentAt);
                    }
                    boolean timedOut = error != null && Rpc.code(error) == Status.Code.DEADLINE_EXCEEDED;
                    if (timedOut && (toStore ? server.equals(target) : link.heardAt <= sentAt)) {
                        core.channels.retire(link);
                    }
                });
        });
    }
}
