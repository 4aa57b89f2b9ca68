package flotilla.client.internal;

/** One call of a user, with all its requests. The loop owns it until the call has ended. */
public final class Invocation {
    /** Stands for the client's own work, whose attempts nobody counts. */
    public static final Invocation BACKGROUND = new Invocation("", Loop.NEVER);

    public final long deadline;

    final String operation;
    int attempts;
    Throwable error;
    /** The clock is read only for an observer. */
    long startNanos;
    long endNanos;
    /** What {@link Admission} has charged for the call, and for its answer. */
    int bytes;
    long answerBytes;
    volatile boolean delivered;

    Invocation(String operation, long deadline) {
        this.operation = operation;
        this.deadline = deadline;
    }

    /** One of its requests starts the attempt with this number. */
    void onAttempt(int number) {
        if (this != BACKGROUND) {
            attempts = Math.max(attempts, number);
        }
    }
}
