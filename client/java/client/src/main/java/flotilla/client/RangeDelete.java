package flotilla.client;

import com.google.protobuf.ByteString;
import flotilla.client.internal.Futures;
import flotilla.client.internal.Invocation;
import flotilla.client.internal.Span;
import flotilla.kv.v1.KvOuterClass;
import flotilla.kv.v1.KvOuterClass.Guard;
import flotilla.kv.v1.KvOuterClass.Op.Kind;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicLong;
import java.util.stream.Collectors;
import java.util.stream.Stream;

/** Deletes a range page by page, after a check of all pages for protected records. It runs on the loop. */
final class RangeDelete {
    private static final int PAGE_RECORDS = 500;
    private static final int CHECK_PAGE_RECORDS = 10_000;
    private static final List<Span> SERVICES = Stream.of("/flotilla-auth/", "/mq-", "/mq/", "/oxia/")
        .map(prefix -> Span.prefix(ByteString.copyFromUtf8(prefix))).collect(Collectors.toList());

    private final Client client;
    private final KeyRange keys;
    private final Kind kind;
    private final Guard.Builder guard;
    private final AtomicLong deleted = new AtomicLong();

    RangeDelete(Client client, KeyRange keys, DeleteOption... options) {
        KvOuterClass.Op whole = Op.delete(keys, options).wire;
        this.client = client.withConsistency(Consistency.LINEARIZABLE);
        this.keys = keys;
        kind = whole.getKind();
        guard = whole.getGuard().toBuilder().setWalk(SERVICES.stream().noneMatch(this::liesInside));
    }

    CompletableFuture<Long> start(Invocation call) {
        return check(call).thenCompose(checked -> Bulk.unknownIfPartial(client.core.loop.iterate(keys, rest ->
            page(kind, rest, PAGE_RECORDS, call).thenApply(done -> {
                deleted.addAndGet(done.deleted());
                return done.rest(0).orElse(null);
            })), deleted)).thenApply(done -> deleted.get());
    }

    private boolean liesInside(Span service) {
        Span common = service.intersect(keys.span);
        return common != null && common.start.equals(keys.span.start) && common.end.equals(keys.span.end);
    }

    private CompletableFuture<Void> check(Invocation call) {
        if (!guard.getWalk()
            || Stream.of(guard.getServices(), guard.getLocks(), guard.getSequences()).noneMatch(Guard.Choice.REFUSE::equals)) {
            return Futures.of(null);
        }
        CompletableFuture<Void> walk = client.core.loop.iterate(keys, rest ->
            page(Kind.GET, rest, CHECK_PAGE_RECORDS, call).thenApply(done -> {
                done.records(0).forEach(this::check);
                return done.rest(0).orElse(null);
            }));
        // A store of version 0.5 lets only readers check.
        return Futures.recover(walk, DeniedException.class::isInstance, denial -> {
            guard.setWalk(false);
            return Futures.of(null);
        });
    }

    /** A store of version 0.5 answers a check with the keys, and leaves the decision to the client. */
    private void check(KeyValue record) {
        if (SERVICES.stream().anyMatch(service -> service.contains(record.key))) {
            refuse(record, guard.getServices(), "SERVICES");
        } else if (record.isLock() && record.session() != 0) {
            refuse(record, guard.getLocks(), "LOCKS");
        } else if (record.key.endsWith(Client.SEQUENCE)) {
            refuse(record, guard.getSequences(), "SEQUENCES");
        }
    }

    private static void refuse(KeyValue record, Guard.Choice choice, String name) {
        if (choice == Guard.Choice.REFUSE) {
            throw new ProtectedException(record.keyUtf8() + " is protected: give KEEP_" + name + " or INCLUDE_" + name);
        }
    }

    private CompletableFuture<TxnResult> page(Kind what, KeyRange rest, int limit, Invocation call) {
        Op page = new Op(Op.on(rest, what).setLimit(limit).setKeysOnly(what == Kind.GET).setGuard(guard.build()));
        return client.run(new Txn().then(page), call);
    }
}
