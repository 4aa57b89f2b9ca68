package flotilla.client.internal;

import com.google.protobuf.ByteString;
import flotilla.kv.v1.KvOuterClass;
import flotilla.kv.v1.KvOuterClass.Request;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.concurrent.CompletableFuture;

/** Reads a range page by page. Each page is routed again, so splits and merges do not matter. */
public final class Scanner {
    private final Core core;
    private final Request template;
    /** The first part is read next. */
    private final Deque<Span> parts = new ArrayDeque<>();

    public Scanner(Core core, Span keys, Request template) {
        this.core = core;
        this.template = template;
        parts.add(keys);
    }

    public boolean isFinished() {
        return parts.isEmpty();
    }

    /** The next records, or none at the end. After a failure it can be called again. */
    public CompletableFuture<List<KvOuterClass.Record>> next(long timeoutMs, Invocation invocation) {
        List<KvOuterClass.Record> page = new ArrayList<>();
        return core.loop.repeat(() -> {
            if (parts.isEmpty()) {
                return Futures.of(false);
            }
            return read(page, Loop.now() + timeoutMs, invocation).thenApply(done -> page.isEmpty());
        }).thenApply(done -> page);
    }

    private CompletableFuture<Void> read(List<KvOuterClass.Record> page, long deadline, Invocation invocation) {
        boolean reverse = template.getScan().getReverse();
        if (reverse) {
            core.router.cut(parts.pop()).forEach(parts::push);
        }
        Span part = parts.peek();
        Request.Builder request = template.toBuilder();
        request.getScanBuilder().setStart(part.start).setEnd(part.end);
        RegionCall call = new RegionCall(core, part.start, request, deadline);
        return call.start(invocation).thenAccept(response -> {
            parts.pop();
            Span rest = part.after(call.regionEnd());
            if (reverse && rest != null) {
                // Another region has the end of this part, so this page came too early.
                parts.push(new Span(part.start, rest.start));
            } else if (page.addAll(response.getRecordsList()) && response.getMore()) {
                ByteString last = page.get(page.size() - 1).getKey();
                rest = reverse ? part.intersect(new Span(ByteString.EMPTY, last)) : part.after(Span.successor(last));
            }
            if (rest != null) {
                parts.push(rest);
            }
        });
    }
}
