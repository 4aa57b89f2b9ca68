package flotilla.client;

/** Whether a client reaches its cluster. The failure of one store does not change it. */
public enum ConnectionState {
    /** A server of the cluster answers, directly or through a relay. */
    CONNECTED,
    /** No server of the cluster has answered yet, or none for 4 s. The client keeps trying. */
    DISCONNECTED,
    /** Only servers of another cluster answer. Calls fail until the client's cluster returns. */
    OTHER_CLUSTER,
    /** The client is closed. This is final. */
    CLOSED
}
