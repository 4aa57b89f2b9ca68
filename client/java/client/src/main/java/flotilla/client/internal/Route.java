package flotilla.client.internal;

import flotilla.kv.v1.KvOuterClass.Region;
import flotilla.kv.v1.KvOuterClass.Replica;
import flotilla.kv.v1.KvOuterClass.Response;
import java.util.List;
import java.util.concurrent.CompletableFuture;

/** A region as the client last heard of it. A new epoch makes a new route. */
public final class Route {
    /** An older basis is safe too, but a store is more likely to have forgotten the writes since then. */
    private static final long BASIS_FRESH_MS = 5_000;
    private static final int EPOCH_REFUSALS_MAX = 6;

    public final Span keys;
    final Region region;
    final List<Long> stores;
    /** The store to ask next. */
    long leader;
    /** The store that has last served as the leader, or that the routes have named. */
    long lastKnownLeader;
    /** The basis for stamps. {@code fences} is null while the region takes none. */
    Long fences;
    long revision;
    long basisFreshUntil;
    CompletableFuture<?> basisFetch;
    OnceSession once;
    /** The most refusals of this epoch that one call has had in a row. */
    int epochRefusals;

    Route(Region region) {
        this.region = region;
        keys = new Span(region.getStart(), region.getEnd());
        stores = Futures.map(region.getReplicasList(), Replica::getStore);
        leader = region.getLeaderStore() != 0 ? region.getLeaderStore() : stores.get(0);
        lastKnownLeader = leader;
    }

    /** After many refusals an older epoch counts too: the recovery of a lost majority may have undone a split. */
    boolean yieldsTo(Region other) {
        int order = Long.compare(region.getEpoch().getVersion(), other.getEpoch().getVersion());
        boolean older = order < 0 || order == 0 && region.getEpoch().getMembers() < other.getEpoch().getMembers();
        return older || epochRefusals >= EPOCH_REFUSALS_MAX;
    }

    /** Whether the region has so many replicas that a second one may be sick. */
    boolean isWide() {
        return stores.size() > 3;
    }

    /** Whether a store of a wide region is late with its answer to a probe. */
    boolean isMute(Store store) {
        return isWide() && store.isMute();
    }

    void learnBasis(Response response) {
        if (response.hasFences()) {
            fences = response.getFences();
        }
        if (!response.hasError()) {
            revision = response.getRevision();
            basisFreshUntil = Loop.now() + BASIS_FRESH_MS;
        }
    }

    /** Turns to the replica after one that has failed, unless another call has done that. */
    void passOver(long store) {
        if (leader == store) {
            leader = stores.get((stores.indexOf(store) + 1) % stores.size());
        }
    }
}
