package flotilla.bench;

import flotilla.tests.Processes;
import java.nio.ByteBuffer;
import java.util.ArrayList;
import java.util.List;
import java.util.Locale;
import java.util.concurrent.Semaphore;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.LongAdder;

/**
 * The load of one row: nine puts for each get, on a million keys. Keys and values have 16 bytes. Only successes count.
 * Arguments: SYSTEM SERVERS ROW SECONDS WARMUP_MAX. Its last line has the row's cells.
 * After the row's own load, it measures 2, 4 and 8 times as many operations in flight.
 */
public final class Load {
    private static final int KEYS = 1_000_000;
    /** The rate is flat when the last two windows are at most 3 % above the two before them. */
    private static final int WINDOW_SECONDS = 20;
    private static final double GROWTH_MAX = 1.03;
    private static final int DOUBLINGS = 3;
    /** The best load has a p99 latency below this. */
    private static final long SLOW_NANOS = TimeUnit.MILLISECONDS.toNanos(100);
    private static final int SETTLE_SECONDS = 2;

    private final Row row;
    private final List<Semaphore> slotsOfClients = new ArrayList<>();
    private final LongAdder slowOrFailed = new LongAdder();
    private final LongAdder successes = new LongAdder();
    private final LongAdder failures = new LongAdder();
    private volatile Throwable lastFailure;

    private Load(Row row) {
        this.row = row;
    }

    public static void main(String[] arguments) {
        // The clients of RheaKV and jetcd have threads that would keep the process alive.
        try {
            Load load = new Load(Row.valueOf(arguments[2]));
            load.start(arguments[0], arguments[1]);
            System.out.println(load.measure(Integer.parseInt(arguments[3]), Integer.parseInt(arguments[4])));
            Runtime.getRuntime().halt(0);
        } catch (Throwable error) {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        }
    }

    private void start(String system, String servers) throws Exception {
        List<Target> targets = new ArrayList<>();
        for (int client = 0; client < row.clients; client++) {
            targets.add(system.equals("etcd") ? new EtcdTarget(servers) : new RheaTarget(system, servers, row.batched));
        }
        if (system.equals("rheakv")) {
            ((RheaTarget) targets.get(0)).balance(servers.split(","));
        }
        for (Target target : targets) {
            Semaphore slots = new Semaphore(row.inFlight / row.clients);
            slotsOfClients.add(slots);
            new Thread(() -> drive(target, slots)).start();
        }
        Processes.until(() -> successes.sum() + failures.sum() > 0);
    }

    private void drive(Target target, Semaphore slots) {
        byte[] value = new byte[16];
        for (long count = 0; true; count++) {
            slots.acquireUninterruptibly();
            long number = ThreadLocalRandom.current().nextInt(KEYS);
            // The odd factor spreads the keys over all regions.
            byte[] key = ByteBuffer.allocate(16).putLong(number * 0x9e3779b97f4a7c15L).putLong(number).array();
            long began = System.nanoTime();
            try {
                (count % 10 == 0 ? target.get(key) : target.put(key, value))
                    .whenComplete((result, error) -> end(error, began, slots));
            } catch (Exception error) {
                end(error, began, slots);
            }
        }
    }

    private void end(Throwable error, long began, Semaphore slots) {
        if (error != null || System.nanoTime() - began >= SLOW_NANOS) {
            slowOrFailed.increment();
        }
        if (error == null) {
            successes.increment();
        } else {
            failures.increment();
            lastFailure = error;
        }
        slots.release();
    }

    private String measure(int seconds, int warmupMax) throws InterruptedException {
        int warmed = 0;
        List<Long> rates = new ArrayList<>();
        while (warmed < warmupMax && !isFlat(rates)) {
            int window = Math.min(WINDOW_SECONDS, warmupMax - warmed);
            rates.add(Math.round(rate(window)));
            warmed += window;
        }
        failures.reset();
        slowOrFailed.reset();
        double rate = rate(seconds);
        if (rate == 0) {
            throw new IllegalStateException("no operation has succeeded", lastFailure);
        }
        long failed = failures.sum();
        return String.format(Locale.ROOT, "%,.0f | %,d | %s | %d s%s: %s", rate, failed, curve(rate, seconds), warmed,
            isFlat(rates) ? "" : ", not flat yet", rates);
    }

    /**
     * Two cells: the rates under the higher loads, and the best rate at which under 1 % of the operations are slow or fail.
     * The row's own load has just given ownRate.
     */
    private String curve(double ownRate, int seconds) throws InterruptedException {
        List<String> higher = new ArrayList<>();
        String best = "none";
        double bestRate = 0;
        double rate = ownRate;
        for (int doublings = 0; true; doublings++) {
            int inFlight = row.inFlight << doublings;
            if (rate > bestRate && 100 * slowOrFailed.sum() < rate * seconds) {
                bestRate = rate;
                best = String.format(Locale.ROOT, "%,.0f at %,d in flight", rate, inFlight);
            }
            if (doublings == DOUBLINGS) {
                return String.join("; ", higher) + " | " + best;
            }
            slotsOfClients.forEach(slots -> slots.release(inFlight / row.clients));
            TimeUnit.SECONDS.sleep(SETTLE_SECONDS);
            slowOrFailed.reset();
            rate = rate(seconds);
            higher.add(String.format(Locale.ROOT, "%,.0f", rate));
        }
    }

    /** The first window does not count: it includes the start of the clients. */
    private static boolean isFlat(List<Long> rates) {
        int count = rates.size();
        if (count < 5) {
            return false;
        }
        long before = rates.get(count - 4) + rates.get(count - 3);
        return before > 0 && rates.get(count - 2) + rates.get(count - 1) <= before * GROWTH_MAX;
    }

    private double rate(int seconds) throws InterruptedException {
        long before = successes.sum();
        long start = System.nanoTime();
        TimeUnit.SECONDS.sleep(seconds);
        return (successes.sum() - before) * 1e9 / (System.nanoTime() - start);
    }
}
