package flotilla.client;

import com.google.common.base.CaseFormat;
import java.time.Duration;
import java.util.Optional;
import java.util.concurrent.CancellationException;

/** A call that has ended. */
public final class CallEvent {
    private final String operation;
    private final Duration duration;
    private final int attempts;
    private final Throwable error;

    /** {@code error} is null if the call has succeeded. */
    public CallEvent(String operation, Duration duration, int attempts, Throwable error) {
        this.operation = operation;
        this.duration = duration;
        this.attempts = attempts;
        this.error = error;
    }

    /** The method in snake case, such as {@code get}, {@code put_if} or {@code put_topic}. */
    public String operation() {
        return operation;
    }

    /** From the start of the call to its result. The wait for a callback thread does not count. */
    public Duration duration() {
        return duration;
    }

    /** The most attempts that one of the call's requests has needed. It is 0 if the client has rejected the call at once. */
    public int attempts() {
        return attempts;
    }

    /** {@code ok}, {@code cancelled}, or the error's kind, such as {@code conflict}, {@code busy} or {@code unknown}. */
    public String outcome() {
        if (error == null) {
            return "ok";
        }
        if (error instanceof NotAppliedException) {
            String name = error.getClass().getSimpleName().replace("Exception", "");
            return CaseFormat.UPPER_CAMEL.to(CaseFormat.LOWER_UNDERSCORE, name);
        }
        return error instanceof CancellationException ? "cancelled" : "unknown";
    }

    public Optional<Throwable> error() {
        return Optional.ofNullable(error);
    }

    @Override
    public String toString() {
        return operation + ": " + outcome() + " after " + duration + ", attempts: " + attempts;
    }
}
