package flotilla.client;

/** Sees each call of a client once, for metrics or traces. {@link ClientBuilder#observer} sets it. */
@FunctionalInterface
public interface CallObserver {
    /**
     * Runs just before the call's future completes, on the thread that completes it. Several threads call it at once.
     * If it throws, the call keeps its result.
     */
    void onCall(CallEvent call);
}
