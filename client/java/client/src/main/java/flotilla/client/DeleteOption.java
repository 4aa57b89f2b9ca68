package flotilla.client;

import flotilla.kv.v1.KvOuterClass.Guard;
import java.util.Arrays;
import java.util.List;

/**
 * What the delete of a range does with protected records. Without an option for their kind, it fails with
 * {@link ProtectedException} before it deletes anything. The options that keep records need feature level 7.
 */
public enum DeleteOption {
    /** Leaves the records of the MQ services, of the Oxia gate and of the cluster's users. */
    KEEP_SERVICES,
    /** Leaves held locks and their waiters. */
    KEEP_LOCKS,
    /** Leaves sequences. */
    KEEP_SEQUENCES,
    /** Also deletes the records of the MQ services, of the Oxia gate and of the cluster's users. */
    INCLUDE_SERVICES,
    /** Also deletes held locks and their waiters. The holders lose them. */
    INCLUDE_LOCKS,
    /** Also deletes sequences, which then repeat their numbers. */
    INCLUDE_SEQUENCES;

    static Guard.Builder guard(DeleteOption... options) {
        List<DeleteOption> given = Arrays.asList(options);
        return Guard.newBuilder()
            .setServices(choice(given, KEEP_SERVICES, INCLUDE_SERVICES))
            .setLocks(choice(given, KEEP_LOCKS, INCLUDE_LOCKS))
            .setSequences(choice(given, KEEP_SEQUENCES, INCLUDE_SEQUENCES));
    }

    private static Guard.Choice choice(List<DeleteOption> given, DeleteOption keep, DeleteOption include) {
        if (given.contains(keep) && given.contains(include)) {
            throw new InvalidException(keep + " and " + include + ": give only one of them");
        }
        return given.contains(keep) ? Guard.Choice.KEEP : given.contains(include) ? Guard.Choice.INCLUDE : Guard.Choice.REFUSE;
    }
}
