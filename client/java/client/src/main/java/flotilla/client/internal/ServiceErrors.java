package flotilla.client.internal;

import flotilla.client.BusyException;
import flotilla.client.ConflictException;
import flotilla.client.DeniedException;
import flotilla.client.FencedException;
import flotilla.client.FlotillaException;
import flotilla.client.InvalidException;
import flotilla.client.NotFoundException;
import flotilla.client.RefusedException;
import flotilla.client.UnavailableException;
import flotilla.client.UnknownOutcomeException;

/** Turns the status of a failed call of an MQ service, or of placement, into an exception. */
final class ServiceErrors {
    private ServiceErrors() {
    }

    /** A {@code harmless} call only reads, or was never sent. */
    static FlotillaException of(String server, Throwable failure, boolean harmless) {
        String text = Rpc.describe(server, failure);
        switch (kindOf(failure)) {
            case "invalid":
                return new InvalidException(text);
            case "not_found":
                return new NotFoundException(text);
            case "conflict":
                return new ConflictException(text);
            case "fenced":
                return new FencedException(text);
            case "refused":
                return new RefusedException(text);
            case "denied":
                return new DeniedException(text);
            case "busy":
                return new BusyException(text);
            case "unavailable":
                return new UnavailableException(text);
            case "unimplemented":
                return new UnavailableException(server + " lacks this service: key groups need the address of a placement "
                    + "member, and the MQ services that of a store or gate");
            default:
                return harmless ? new UnavailableException(text) : new UnknownOutcomeException(text);
        }
    }

    private static String kindOf(Throwable failure) {
        String kind = Rpc.trailer(failure, "flotilla-kind");
        if (!kind.isEmpty()) {
            return kind;
        }
        // A server that is starting names its phase.
        if (Rpc.isSettled(failure) || !Rpc.trailer(failure, "flotilla-phase").isEmpty()) {
            return "unavailable";
        }
        switch (Rpc.code(failure)) {
            case UNIMPLEMENTED:
                return "unimplemented";
            case INVALID_ARGUMENT:
                return "invalid";
            case FAILED_PRECONDITION:
                return Rpc.isOtherCluster(failure) ? "unavailable" : "refused";
            default:
                return "unknown";
        }
    }
}
