package flotilla.client;

import flotilla.client.internal.Loop;
import java.util.List;
import java.util.logging.Level;

/** Gets the changes of a watch or cache. Its calls never overlap, and may block. */
@FunctionalInterface
public interface WatchListener {
    /** For a watch, these are the events of one revision. If it throws, the exception is logged. */
    void onEvents(List<Event> events);

    /**
     * Only another cluster answers. The watch or cache continues if its own cluster returns.
     * The default does nothing, because the client logs a warning.
     */
    default void onOtherCluster(FlotillaException error) {
    }

    /** The watch has ended, for example with {@link CompactedException}. The default logs a warning. */
    default void onError(FlotillaException error) {
        Loop.LOG.log(Level.WARNING, "a watch has ended", error);
    }
}
