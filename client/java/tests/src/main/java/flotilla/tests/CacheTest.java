package flotilla.tests;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import flotilla.client.Cache;
import flotilla.client.Client;
import flotilla.client.DeniedException;
import flotilla.client.KeyRange;
import flotilla.client.internal.Core;
import flotilla.client.internal.KeyTree;
import flotilla.client.internal.Span;
import flotilla.client.internal.Token;
import flotilla.client.internal.Watcher;
import flotilla.shaded.com.google.protobuf.ByteString;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.TreeMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicReference;
import java.util.logging.Level;
import org.junit.jupiter.api.Test;

/** The records, the age and the end of a cache. */
class CacheTest {
    private final Client client = Cluster.shared().client;

    @Test
    void aReaderKeepsItsVersionWhileTheRecordsChange() {
        Random random = new Random(1);
        Map<ByteString, Integer> model = new TreeMap<>(Span.ORDER);
        KeyTree<Integer> tree = new KeyTree<>();
        for (int step = 0; step < 3_000; step++) {
            ByteString key = ByteString.copyFrom(new byte[] {(byte) random.nextInt()});
            Integer value = random.nextInt(3) == 0 ? null : step;
            KeyTree<Integer> before = tree;
            tree = tree.with(key, value);
            List<Integer> read = new ArrayList<>();
            before.forEach((each, found) -> read.add(found));
            assertEquals(new ArrayList<>(model.values()), read);
            assertEquals(model.compute(key, (same, old) -> value), tree.get(key));
        }
    }

    @Test
    void aWatcherIsNotCurrentBeforeItHasTheMissedChanges() throws Exception {
        Core core = Internals.field(client, "core", Core.class);
        Token token = new Token(Span.key(ByteString.copyFromUtf8("missed")), client.blocking().put("missed", "1"), false);
        client.blocking().put("missed", "2");
        CompletableFuture<Long> afterConfirmation = new CompletableFuture<>();
        AtomicReference<Watcher> watcher = new AtomicReference<>();
        watcher.set(new Watcher(core, token, false, (keys, update) -> {
            if (update.getEventsCount() > 0) {
                afterConfirmation.complete(watcher.get().currentAt());
            }
        }));
        core.loop.execute(watcher.get()::start);
        assertEquals(0, CallbacksTest.await(afterConfirmation));
        Processes.until(() -> CompletableFuture.supplyAsync(watcher.get()::currentAt, core.loop).join() > 0);
        core.end(watcher.get());
    }

    @Test
    void aCacheWithoutAListenerLogsItsEnd() throws Exception {
        try (ClientLog log = new ClientLog(); Cache cache = client.blocking().cache(KeyRange.key("stopped"))) {
            Watcher watcher = Internals.field(cache, "watcher", Watcher.class);
            CompletableFuture.runAsync(() -> watcher.ended.completeExceptionally(new DeniedException("no grant")),
                Internals.field(client, "core", Core.class).loop).join();
            assertEquals(Collections.singletonList(Level.WARNING), log.levels("a cache has stopped"));
            assertThrows(DeniedException.class, cache::records);
        }
    }
}
