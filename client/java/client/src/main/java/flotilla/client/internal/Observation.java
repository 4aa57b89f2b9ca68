package flotilla.client.internal;

import com.google.common.base.CaseFormat;
import flotilla.client.CallEvent;
import flotilla.client.CallObserver;
import java.time.Duration;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.logging.Level;

/** Reports calls to the user's observer, if there is one. */
final class Observation {
    private final CallObserver observer;
    private final AtomicBoolean hasFailed = new AtomicBoolean();

    Observation(CallObserver observer) {
        this.observer = observer;
    }

    Invocation begin(String operation, long deadline) {
        Invocation call = new Invocation(operation, deadline);
        if (observer != null) {
            call.startNanos = System.nanoTime();
        }
        return call;
    }

    void end(Invocation call, Throwable error) {
        if (observer != null) {
            call.endNanos = System.nanoTime();
            call.error = error;
        }
    }

    /** Never runs on the loop. The methods of gRPC have their names in camel case. */
    void report(Invocation call) {
        if (observer == null || call.operation == null) {
            return;
        }
        try {
            observer.onCall(new CallEvent(CaseFormat.UPPER_CAMEL.to(CaseFormat.LOWER_UNDERSCORE, call.operation),
                Duration.ofNanos(call.endNanos - call.startNanos), call.attempts, call.error));
        } catch (Throwable error) {
            Loop.LOG.log(hasFailed.getAndSet(true) ? Level.FINE : Level.WARNING,
                "the observer has thrown an exception; further ones have the level FINE", error);
        }
    }
}
