package holdfast.jdbc;

import java.sql.SQLException;

/** A later attempt has taken over, or the lease has expired. The work was not called. */
public final class FencedException extends SQLException {
    private static final long serialVersionUID = 1;

    FencedException() {
        super("the attempt no longer holds its key, and wrote nothing: retry with the same key");
    }
}
