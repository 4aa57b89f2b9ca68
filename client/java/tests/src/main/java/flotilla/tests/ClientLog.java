package flotilla.tests;

import flotilla.client.internal.Loop;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.logging.Handler;
import java.util.logging.Level;
import java.util.logging.LogRecord;
import java.util.stream.Collectors;

/** Records what all clients log, until it is closed. */
final class ClientLog extends Handler implements AutoCloseable {
    private final List<LogRecord> lines = new CopyOnWriteArrayList<>();

    ClientLog() {
        Loop.LOG.addHandler(this);
    }

    /** The levels of the lines that have this text. */
    List<Level> levels(String text) {
        return lines.stream().filter(line -> line.getMessage().contains(text)).map(LogRecord::getLevel)
            .collect(Collectors.toList());
    }

    @Override
    public void publish(LogRecord line) {
        lines.add(line);
    }

    @Override
    public void flush() {
    }

    @Override
    public void close() {
        Loop.LOG.removeHandler(this);
    }
}
