package holdfast.servlet;

/**
 * What decides the ending of a request. docs/reference/endings.md has the rules.
 *
 * @param invitesRetry whether it has {@code Retry-After}
 * @param isPassedOn whether the status is that of another service, and so does not show that the handler did nothing
 * @param isCall whether it is of gRPC-Web, to which lists of HTTP statuses do not apply
 */
record Answer(int status, boolean invitesRetry, boolean isPassedOn, boolean isCall) {
    /** The HTTP status like which each gRPC code ends. */
    private static final int[] STATUS_OF_CODE = {
        200, 500, 500, 400, 504, 404, 409, 403, 429, 400, 409, 400, 415, 500, 503, 500, 401
    };

    static Answer of(int status, boolean invitesRetry) {
        return new Answer(status, invitesRetry, false, false);
    }

    /** A code that follows a message does not show that the handler did nothing. */
    static Answer of(GrpcWeb.End end) {
        return new Answer(STATUS_OF_CODE[end.code()], end.hasPushback(), end.followsMessage(), true);
    }

    Answer passedOn() {
        return new Answer(status, invitesRetry, true, isCall);
    }
}
