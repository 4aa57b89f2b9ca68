package flotilla.tests;

import java.io.Closeable;
import java.io.IOException;
import java.io.InputStream;
import java.io.OutputStream;
import java.net.ServerSocket;
import java.net.Socket;
import java.util.concurrent.Callable;
import java.util.concurrent.FutureTask;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.IntPredicate;

/** Passes connections from a port of 127.0.0.2 to the same port of 127.0.0.1, and can lose their data silently. */
final class Relay implements Closeable {
    volatile boolean losesRequests;
    volatile boolean losesAnswers;
    /** A larger write of a client is lost. */
    volatile int packetMax = Integer.MAX_VALUE;
    final AtomicInteger brokenConnections = new AtomicInteger();
    private final ServerSocket listener;

    Relay(int port) throws IOException {
        listener = Processes.listen("127.0.0.2", port);
        background(() -> {
            while (true) {
                Socket client = listener.accept();
                background(() -> {
                    try (Socket from = client; Socket server = new Socket("127.0.0.1", port)) {
                        background(() -> copy(server, from, bytes -> losesAnswers));
                        return copy(from, server, bytes -> losesRequests || bytes > packetMax);
                    }
                });
            }
        });
    }

    /** The task ends with an exception when its socket closes. */
    private static void background(Callable<Void> task) {
        Thread thread = new Thread(new FutureTask<>(task));
        thread.setDaemon(true);
        thread.start();
    }

    /** A connection that has lost data stays silent. */
    private Void copy(Socket from, Socket to, IntPredicate loses) throws IOException {
        try (InputStream input = from.getInputStream(); OutputStream output = to.getOutputStream()) {
            to.setTcpNoDelay(true);
            byte[] buffer = new byte[64 << 10];
            boolean broken = false;
            for (int count = input.read(buffer); count >= 0; count = input.read(buffer)) {
                if (!broken && loses.test(count)) {
                    broken = true;
                    brokenConnections.incrementAndGet();
                }
                output.write(buffer, 0, broken ? 0 : count);
            }
        }
        return null;
    }

    @Override
    public void close() throws IOException {
        listener.close();
    }
}
