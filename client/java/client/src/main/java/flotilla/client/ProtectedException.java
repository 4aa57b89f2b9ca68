package flotilla.client;

/** The delete of a range would take a record of a service, a held lock or a sequence. See {@link DeleteOption}. */
public class ProtectedException extends RefusedException {
    private static final long serialVersionUID = 1;

    public ProtectedException(String message) {
        super(message);
    }
}
