package flotilla.client.internal;

import com.google.protobuf.Message;
import flotilla.mq.v1.OffsetsOuterClass.CommitGroupsRequest;
import flotilla.mq.v1.OffsetsOuterClass.CommitOffsetsRequest;
import java.util.concurrent.atomic.AtomicLong;

/** Numbers the commits of one client in the order of the calls, so that a late one moves no offset back. */
public final class Committer {
    private final long id = Core.randomId();
    private final AtomicLong sequence = new AtomicLong();

    /** Returns other requests, and commits that have a committer, as they are. */
    @SuppressWarnings("unchecked") // A message's builder builds the same type.
    public <Q extends Message> Q number(Q request) {
        if (request instanceof CommitGroupsRequest) {
            CommitGroupsRequest groups = (CommitGroupsRequest) request;
            return (Q) groups.toBuilder().clearCommits()
                .addAllCommits(Futures.map(groups.getCommitsList(), this::number)).build();
        }
        if (request instanceof CommitOffsetsRequest && ((CommitOffsetsRequest) request).getCommitter() == 0) {
            return (Q) ((CommitOffsetsRequest) request).toBuilder()
                .setCommitter(id).setSequence(sequence.incrementAndGet()).build();
        }
        return request;
    }
}
