package flotilla.rocketmq;

import org.apache.rocketmq.logging.org.slf4j.Logger;
import org.apache.rocketmq.logging.org.slf4j.LoggerFactory;

/** Keeps a failure of the jar's own work from a client's request and from the timer. */
final class Guard {
    private static final Logger LOG = LoggerFactory.getLogger(Guard.class);

    private Guard() {
    }

    /** Never throws. If the work throws, this logs {@code failure} and returns false. */
    static boolean run(String failure, Runnable work) {
        try {
            work.run();
            return true;
        } catch (Throwable error) {
            try {
                LOG.error(failure, error);
            } catch (Throwable unlogged) {
                // Without free memory, logging fails too.
            }
            return false;
        }
    }
}
