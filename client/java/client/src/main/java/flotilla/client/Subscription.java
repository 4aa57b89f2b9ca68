package flotilla.client;

/** The registration of a listener. */
public interface Subscription extends AutoCloseable {
    /** Removes the listener. It still gets the changes that came before. */
    @Override
    void close();
}
