package flotilla.suite;

import com.google.gson.JsonArray;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import flotilla.client.BlockingClient;
import flotilla.client.Cache;
import flotilla.client.CallEvent;
import flotilla.client.Client;
import flotilla.client.ClientBuilder;
import flotilla.client.Condition;
import flotilla.client.ConflictException;
import flotilla.client.ConnectionState;
import flotilla.client.Consistency;
import flotilla.client.DeleteOption;
import flotilla.client.FlotillaException;
import flotilla.client.KeyRange;
import flotilla.client.KeyValue;
import flotilla.client.Lock;
import flotilla.client.LockGuard;
import flotilla.client.Op;
import flotilla.client.Scan;
import flotilla.client.Session;
import flotilla.client.Snapshot;
import flotilla.client.Txn;
import flotilla.client.TxnResult;
import flotilla.client.Watch;
import flotilla.mq.v1.CatalogGrpc;
import flotilla.mq.v1.CatalogOuterClass.ListConfigsRequest;
import flotilla.mq.v1.CatalogOuterClass.PutTopicRequest;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.nio.charset.StandardCharsets;
import java.nio.file.Paths;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.Locale;
import java.util.Optional;
import java.util.Queue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.stream.Collectors;
import java.util.stream.IntStream;

/** The Java driver of the clients' suite and of `make faults`. client/python/tests/suite/README.md has the protocol. */
public final class Driver {
    private final Duration timeout;
    private final Duration lease;
    private final Duration poll;
    private final Deque<AutoCloseable> opened = new ArrayDeque<>();
    private final Queue<CallEvent> observed = new ConcurrentLinkedQueue<>();
    private final List<ConnectionState> states = new CopyOnWriteArrayList<>();
    private Client client;
    private Session session;
    private LockGuard guard;
    private Watch watch;
    private Cache cache;
    private String lastError = "";
    private JsonArray request;
    private JsonArray rows;

    private Driver(Client shared, String[] arguments) {
        client = shared;
        timeout = seconds(arguments[1]);
        lease = seconds(arguments[2]);
        poll = seconds(arguments[3]);
    }

    public static void main(String[] arguments) throws IOException {
        try (Client shared = Client.builder(arguments[0]).timeout(seconds(arguments[1])).build();
            ServerSocket listener = new ServerSocket(0, 128, InetAddress.getByName("127.0.0.1"))) {
            // Loading the classes must not use up the time of the first request.
            shared.routes().exceptionally(error -> null).join();
            System.out.println(listener.getLocalPort());
            while (true) {
                Socket socket = listener.accept();
                new Thread(() -> new Driver(shared, arguments).serve(socket)).start();
            }
        }
    }

    private void serve(Socket socket) {
        try (BufferedReader lines =
            new BufferedReader(new InputStreamReader(socket.getInputStream(), StandardCharsets.UTF_8))) {
            try {
                for (String line = lines.readLine(); line != null; line = lines.readLine()) {
                    socket.getOutputStream().write((answer(line) + "\n").getBytes(StandardCharsets.UTF_8));
                }
            } finally {
                Optional.ofNullable(watch).ifPresent(Watch::close);
                Optional.ofNullable(guard).ifPresent(LockGuard::release);
                for (AutoCloseable each : opened) {
                    each.close();
                }
            }
        } catch (IOException closed) {
            // The worker has ended.
        } catch (Exception error) {
            throw new IllegalStateException("cannot answer " + request, error);
        }
    }

    private JsonArray answer(String line) throws Exception {
        request = JsonParser.parseString(line).getAsJsonArray();
        rows = new JsonArray();
        String outcome = "ok";
        long number = 0;
        try {
            number = dataCall(client.blocking());
        } catch (FlotillaException error) {
            lastError = error.getMessage();
            outcome = new CallEvent("", Duration.ZERO, 0, error).outcome();
            outcome = outcome.matches("invalid|cross_region|denied|protected|compacted|unknown") ? outcome : "not_applied";
        }
        JsonArray answer = new JsonArray();
        answer.add(outcome);
        answer.add(number);
        answer.add(outcome.equals("ok") ? rows : new JsonArray());
        return answer;
    }

    private long dataCall(BlockingClient kv) throws Exception {
        switch (text(0)) {
            case "get":
                Consistency level = text(2).equals("lease") ? Consistency.LEASE
                    : text(2).equals("follower") ? Consistency.FOLLOWER : Consistency.LINEARIZABLE;
                client.withConsistency(level).blocking().get(text(1)).ifPresent(this::row);
                return 0;
            case "multi_get":
                List<byte[]> keys = new ArrayList<>();
                request.get(1).getAsJsonArray().forEach(key -> keys.add(key.getAsString().getBytes(StandardCharsets.UTF_8)));
                kv.multiGet(keys).forEach(found -> found.ifPresent(this::row));
                return 0;
            case "put":
                return has(3) ? kv.put(text(1), text(2), seconds(text(3))) : kv.put(text(1), text(2));
            case "delete":
                return kv.delete(text(1));
            case "delete_prefix":
                return kv.deleteRange(KeyRange.prefix(text(1)), IntStream.range(2, request.size())
                    .mapToObj(at -> DeleteOption.valueOf(text(at).toUpperCase(Locale.ROOT))).toArray(DeleteOption[]::new));
            case "increment":
                return commit(new Txn().then(Op.add(text(1), 1)));
            case "scan":
                Scan scan = client.scan(KeyRange.prefix(text(1)));
                (has(2) && request.get(2).getAsBoolean() ? scan.reverse() : scan).forEach(this::row);
                return 0;
            case "read_all":
                return commit(new Txn().then(Op.get(KeyRange.prefix(text(1)))));
            case "swap":
                Txn swap = new Txn();
                for (JsonElement each : request.get(1).getAsJsonArray()) {
                    JsonArray row = each.getAsJsonArray();
                    String key = row.get(0).getAsString();
                    swap.when(Condition.modRevision(key, row.get(2).getAsLong()))
                        .then(Op.put(key, row.get(1).getAsString()));
                }
                return commit(swap);
            case "latest_sequence":
                return kv.latestSequence(text(1));
            case "reset_sequence":
                kv.resetSequence(text(1));
                return 0;
            case "next_sequence":
                return kv.nextSequence(text(1), request.get(2).getAsLong());
            default:
                return statefulCall(kv);
        }
    }

    private long statefulCall(BlockingClient kv) throws Exception {
        switch (text(0)) {
            case "connect":
                connect(has(3) ? request.get(3).getAsJsonObject() : new JsonObject());
                return 0;
            case "open_session":
                session = client.session(seconds(text(1)));
                opened.push(session);
                return 0;
            case "session_put":
                return BlockingClient.await(session.put(text(1), text(2)));
            case "session_ended":
                return session.state() == Session.State.EXPIRED ? 1 : 0;
            case "end_session":
                session.close();
                return 0;
            case "acquire":
                Lock lock = client.lock(text(1)).lease(has(3) ? seconds(text(3)) : lease);
                guard = BlockingClient.await(lock.tryAcquire(has(2) ? seconds(text(2)) : timeout))
                    .orElseThrow(() -> new ConflictException("the lock is held"));
                return guard.token();
            case "fenced_put":
                return commit(new Txn().when(guard.fence()).then(Op.put(text(1), text(2))));
            case "lock_lost":
                return guard.lost().isDone() ? 1 : 0;
            case "abandon_lost":
                guard.lost().cancel(true);
                return 0;
            case "await_lost":
                try {
                    guard.lost().get(seconds(text(1)).toMillis(), TimeUnit.MILLISECONDS);
                    return 1;
                } catch (TimeoutException stillHeld) {
                    return 0;
                }
            case "release":
                guard.close();
                return 0;
            case "snapshot":
                Snapshot snapshot = kv.snapshot(KeyRange.prefix(text(1)));
                snapshot.records().forEach(this::row);
                return watch(snapshot.token());
            case "watch":
                return watch(has(2) ? text(2) : null);
            case "poll":
                watch.poll(poll).forEach(event ->
                    row(event.keyUtf8(), event.record().map(KeyValue::valueUtf8).orElse(""), event.revision()));
                return 0;
            case "watch_token":
                row("", watch.token(), 0);
                return 0;
            default:
                return clientCall(kv);
        }
    }

    private long clientCall(BlockingClient kv) {
        switch (text(0)) {
            case "last_error":
                row("", lastError, 0);
                return 0;
            case "chains":
                return chains(text(1), request.get(2).getAsInt());
            case "connection_state":
                row(client.connectionState());
                return 0;
            case "listen":
                listen(kv, has(1) ? text(1) : null);
                return 0;
            case "states":
                states.forEach(this::row);
                return 0;
            case "observed":
                long micros = 0;
                for (CallEvent call = observed.poll(); call != null; call = observed.poll()) {
                    row(call.operation(), call.outcome(), call.attempts());
                    micros += call.duration().toNanos() / 1_000;
                }
                return micros;
            case "mq_create_topic":
                PutTopicRequest.Builder topic = PutTopicRequest.newBuilder().setCluster(text(1)).setName(text(2));
                topic.setBroker("broker").getConfigBuilder().setReadQueues(1).setWriteQueues(1);
                BlockingClient.await(client.mq().call(CatalogGrpc.getPutTopicMethod(), topic.build()));
                return 0;
            case "mq_topics":
                ListConfigsRequest topics = ListConfigsRequest.newBuilder().setCluster(text(1)).setKind("topic").build();
                client.mq().stream(CatalogGrpc.getListConfigsMethod(), topics)
                    .forEachRemaining(page -> page.getConfigsList().forEach(config -> row(config.getName(), "", 0)));
                return 0;
            case "cache":
                cache = kv.cache(KeyRange.prefix(text(1)));
                opened.push(cache);
                return 0;
            case "cache_get":
                cache.get(text(1)).ifPresent(this::row);
                return cache.age().toMillis();
            default:
                throw new IllegalArgumentException("unknown method " + text(0));
        }
    }

    private void connect(JsonObject security) {
        ClientBuilder builder = Client.builder(text(1)).timeout(seconds(text(2))).observer(observed::add);
        if (security.has("cert")) {
            // The three files are in one directory, under their usual names.
            builder.tlsDir(Paths.get(security.get("cert").getAsString()).getParent());
        } else if (security.has("ca")) {
            builder.tlsCa(Paths.get(security.get("ca").getAsString()));
        }
        if (security.has("token")) {
            builder.token(security.get("token").getAsString());
        }
        client = builder.build();
        opened.push(client);
    }

    private long chains(String prefix, int count) {
        List<CompletableFuture<Boolean>> chains = IntStream.range(0, count).mapToObj(number -> prefix + number)
            .map(key -> client.get(key).thenCompose(found -> client.put(key, "x")).handle((done, error) -> error == null))
            .collect(Collectors.toList());
        return chains.stream().filter(CompletableFuture::join).count();
    }

    private void listen(BlockingClient kv, String key) {
        opened.push(client.onConnectionState(state -> {
            if (key != null && state == ConnectionState.CONNECTED) {
                kv.put(key, "x");
            }
            states.add(state);
            throw new IllegalStateException("the suite's listener always throws");
        }));
    }

    private long watch(String token) {
        Optional.ofNullable(watch).ifPresent(Watch::close);
        KeyRange keys = KeyRange.prefix(text(1));
        watch = BlockingClient.await(token == null ? client.watch(keys) : client.watch(keys, token));
        return 0;
    }

    private long commit(Txn txn) {
        TxnResult result = client.blocking().txn(txn);
        if (!result.succeeded()) {
            throw new ConflictException("a condition did not hold");
        }
        result.records(0).forEach(this::row);
        return result.revision();
    }

    private void row(ConnectionState state) {
        row("", state.name().toLowerCase(Locale.ROOT), 0);
    }

    private void row(KeyValue record) {
        row(record.keyUtf8(), record.valueUtf8(), record.modRevision());
    }

    private void row(String key, String value, long revision) {
        JsonArray row = new JsonArray();
        row.add(key);
        row.add(value);
        row.add(revision);
        rows.add(row);
    }

    private boolean has(int index) {
        return index < request.size() && !request.get(index).isJsonNull();
    }

    private String text(int index) {
        return request.get(index).getAsString();
    }

    private static Duration seconds(String text) {
        return Duration.ofMillis(Math.round(Double.parseDouble(text) * 1_000));
    }
}
