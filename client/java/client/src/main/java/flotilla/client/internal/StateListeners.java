package flotilla.client.internal;

import flotilla.client.Subscription;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.Executor;
import java.util.function.Consumer;

/** Passes each change of a state to listeners, in order. A listener that blocks or throws affects no other. */
public final class StateListeners<S> {
    private final Executor threads;
    private final Map<Serial, Consumer<S>> listeners = new LinkedHashMap<>();
    private S state;

    /** {@code first} is null if the state is not known yet. */
    public StateListeners(Executor threads, S first) {
        this.threads = threads;
        state = first;
    }

    /** The listener first gets the current state. */
    public synchronized Subscription add(Consumer<S> listener) {
        Serial serial = new Serial(threads);
        S current = state;
        listeners.put(serial, Objects.requireNonNull(listener));
        if (current != null) {
            serial.execute(() -> listener.accept(current));
        }
        return () -> remove(serial);
    }

    private synchronized void remove(Serial serial) {
        listeners.remove(serial);
    }

    public synchronized void set(S next) {
        if (next != state) {
            state = next;
            listeners.forEach((serial, listener) -> serial.execute(() -> listener.accept(next)));
        }
    }
}
