import io.oxia.client.api.GetResult;
import io.oxia.client.api.Notification;
import io.oxia.client.api.OxiaClientBuilder;
import io.oxia.client.api.SyncOxiaClient;
import io.oxia.client.api.Version;
import io.oxia.client.api.exceptions.KeyAlreadyExistsException;
import io.oxia.client.api.exceptions.UnexpectedVersionIdException;
import io.oxia.client.api.options.ListOption;
import io.oxia.client.api.options.PutOption;
import io.oxia.client.grpc.OxiaStatusException;
import java.time.Duration;
import java.util.HashSet;
import java.util.List;
import java.util.Queue;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.FutureTask;
import java.util.stream.IntStream;

/**
 * {@code Check ADDRESS [SETTINGS_FILE]} uses a gate through Oxia's Java client, and checks every answer.
 * See {@link Commands}.
 */
public class Check {
    private static final Duration SESSION_TIMEOUT = Duration.ofSeconds(10);
    private static final byte[] VALUE = {'v'};
    private static final String LOCK = "/lock";
    private static final String STREAM = "/stream/";
    /** Notifications are ordered within a shard, so all keys of the stream have one partition key. */
    private static final PutOption ONE_SHARD = PutOption.PartitionKey("stream");

    private final SyncOxiaClient writer;
    private final SyncOxiaClient observer;
    private final Queue<Notification> seen = new ConcurrentLinkedQueue<>();
    private final FutureTask<Void> stream = new FutureTask<>(this::writeStream);
    private volatile int written;
    private volatile boolean stopping;
    private Version lock;

    public static void main(String[] args) throws Exception {
        OxiaClientBuilder builder = OxiaClientBuilder.create(args[0]).sessionTimeout(SESSION_TIMEOUT);
        Check check = new Check(args.length > 1 ? builder.loadConfig(args[1]) : builder);
        Commands.serve(words -> switch (words[0]) {
            case "records" -> check.records();
            case "start" -> check.start();
            case "finish" -> check.finish();
            default -> throw new IllegalArgumentException(words[0]);
        });
    }

    private Check(OxiaClientBuilder builder) throws Exception {
        writer = builder.syncClient();
        observer = builder.syncClient();
        observer.notifications(seen::add);
    }

    /** Puts, conditional puts, lists, an index, a sequence and deletes. */
    private String records() throws Exception {
        Set<PutOption> ifAbsent = Set.of(PutOption.IfRecordDoesNotExist);
        Set<PutOption> ifFirst = Set.of(PutOption.IfVersionIdEquals(writer.put("/a/1", VALUE, ifAbsent).version().versionId()));
        requireFailure(KeyAlreadyExistsException.class, () -> writer.put("/a/1", VALUE, ifAbsent));
        Version second = writer.put("/a/1", "second".getBytes(), ifFirst).version();
        Commands.requireEqual(second.modificationsCount(), 1L, "the count of modifications");
        requireFailure(UnexpectedVersionIdException.class, () -> writer.put("/a/1", VALUE, ifFirst));
        Commands.requireEqual(observer.get("/a/1"), new GetResult("/a/1", "second".getBytes(), second), "the record");

        for (String key : List.of("/a/3", "/a/2/child", "/a/2", "/b/1")) {
            writer.put(key, VALUE, Set.of(PutOption.SecondaryIndex("by-parent", key.substring(1, 2))));
        }
        Commands.requireEqual(observer.list("/a/", "/a//"), List.of("/a/1", "/a/2", "/a/3"), "the children");
        List<String> indexed = observer.list("b", "c", Set.of(ListOption.UseIndex("by-parent")));
        Commands.requireEqual(indexed, List.of("/b/1"), "the index");
        Commands.require(writer.delete("/a/3") && !writer.delete("/a/3"), "only the first delete finds the record");

        Set<PutOption> next = Set.of(ONE_SHARD, PutOption.SequenceKeysDeltas(List.of(5L)));
        writer.put("/seq", VALUE, next);
        Commands.requireEqual(writer.put("/seq", VALUE, next).key(), "/seq-00000000000000000010", "the sequence");
        return "";
    }

    /** Takes a lock, and starts to write a stream of keys. */
    private String start() throws Exception {
        // The client does not report when its notifications have started.
        Commands.await("notifications arrive from both shards", () -> {
            writer.put("/probe", VALUE, Set.of(ONE_SHARD));
            writer.put(LOCK, VALUE);
            return seen.stream().map(Notification::key).toList().containsAll(List.of("/probe", LOCK));
        });
        lock = writer.put(LOCK, VALUE, Set.of(PutOption.AsEphemeralRecord)).version();
        new Thread(stream).start();
        awaitWrites();
        return "";
    }

    private Void writeStream() throws Exception {
        boolean hasRepeated = false;
        for (; !stopping; written++) {
            try {
                writer.put(STREAM + written, VALUE, Set.of(ONE_SHARD));
            } catch (OxiaStatusException error) {
                // gRPC can report the kill with the status UNKNOWN, and Oxia's client then does not repeat
                // the write: https://github.com/grpc/grpc-java/issues/10120
                if (hasRepeated || !"channel closed".equals(error.getMessage())) {
                    throw error;
                }
                hasRepeated = true;
                writer.put(STREAM + written, VALUE, Set.of(ONE_SHARD));
            }
            Thread.sleep(10);
        }
        return null;
    }

    private void awaitWrites() throws Exception {
        int wanted = written + 20;
        Commands.await("writes are acknowledged", () -> written >= wanted || stream.isDone());
    }

    /** Call it after a fault. The session must survive, and no notification may be lost, repeated or reordered. */
    private String finish() throws Exception {
        // A session that is no longer renewed would expire in this time.
        Thread.sleep(SESSION_TIMEOUT.plusSeconds(1).toMillis());
        awaitWrites();
        stopping = true;
        stream.get();
        GetResult held = observer.get(LOCK);
        Commands.requireEqual(held == null ? null : held.version(), lock, "the lock");

        List<String> keys = IntStream.range(0, written).mapToObj(number -> STREAM + number).toList();
        Commands.await("the last key is notified", () -> streamChanges().stream().anyMatch(it -> it.key().equals(keys.get(written - 1))));
        List<Notification> changes = streamChanges();
        // A write that the client has repeated changes its key twice, with different versions.
        Commands.requireEqual(changes.stream().map(Notification::key).distinct().toList(), keys, "the notified keys");
        Commands.requireEqual(new HashSet<>(changes).size(), changes.size(), "different notifications");
        Commands.requireEqual(observer.list(STREAM, STREAM + "/").size(), written, "the stored keys");

        writer.close();
        Commands.await("the lock is deleted with its session", () -> seen.contains(new Notification.KeyDeleted(LOCK)));
        Commands.require(observer.get(LOCK) == null, "the lock still exists");
        return written + " keys";
    }

    private List<Notification> streamChanges() {
        return seen.stream().filter(change -> change.key().startsWith(STREAM)).toList();
    }

    private static void requireFailure(Class<?> expected, Callable<?> call) {
        Object outcome;
        try {
            outcome = call.call();
        } catch (Exception failure) {
            outcome = failure;
        }
        Commands.require(expected.isInstance(outcome), "expected " + expected.getSimpleName() + ", found " + outcome);
    }
}
