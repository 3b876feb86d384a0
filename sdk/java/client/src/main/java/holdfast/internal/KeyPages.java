package holdfast.internal;

import holdfast.KeySummary;
import java.util.Collections;
import java.util.Iterator;
import java.util.List;
import java.util.NoSuchElementException;

/** Reads a list of keys, one page at a time. After a failure, the next call requests the same page again. */
public final class KeyPages implements Iterator<KeySummary> {
    public static final String IN_PROGRESS = "in_progress";

    private final Caller caller;
    private final String tenant;
    private final String state;
    private final String endpoint;
    private Iterator<KeySummary> keys = Collections.emptyIterator();
    /** Empty before the first page, and null after the last. */
    private String after = "";

    private record Page(List<KeySummary> keys, String next) {}

    /** A state or endpoint that is null selects all. */
    public KeyPages(Caller caller, String tenant, String state, String endpoint) {
        this.caller = caller;
        this.tenant = tenant;
        this.state = state;
        this.endpoint = endpoint;
    }

    @Override
    public boolean hasNext() {
        // A page may be empty though more follow.
        while (!keys.hasNext() && after != null) {
            Page page = nextPage();
            keys = page.keys().iterator();
            after = page.next();
        }
        return keys.hasNext();
    }

    @Override
    public KeySummary next() {
        if (!hasNext()) {
            throw new NoSuchElementException();
        }
        return keys.next();
    }

    private Page nextPage() {
        String query = parameter("state", state)
                + parameter("endpoint", endpoint)
                + parameter("after", after.isEmpty() ? null : after);
        return caller.call(Call.get("keys", "/" + Call.escape(tenant) + query.replaceFirst("&", "?")), KeyPages::page);
    }

    private static Page page(Caller.Answer answer) {
        Json json = answer.json();
        return new Page(
                json.get("keys").list(Wire::keySummary), json.get("next").orNull(Json::text));
    }

    private static String parameter(String name, String value) {
        return value == null ? "" : "&" + name + "=" + Call.escape(value);
    }
}
