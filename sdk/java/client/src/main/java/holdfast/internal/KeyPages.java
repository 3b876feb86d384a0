package holdfast.internal;

import holdfast.KeyRecord;
import holdfast.KeySummary;
import java.util.Collections;
import java.util.Iterator;
import java.util.List;
import java.util.Locale;
import java.util.NoSuchElementException;

/** Reads a list of keys, one page at a time. After a failure, the next call requests the same page again. */
public final class KeyPages implements Iterator<KeySummary> {
    private final Caller caller;
    private final String target;
    private Iterator<KeySummary> keys = Collections.emptyIterator();
    /** Empty before the first page, and null after the last. */
    private String after = "";

    private record Page(List<KeySummary> keys, String next) {}

    /** A state or endpoint that is null selects all. */
    public KeyPages(Caller caller, String tenant, KeyRecord.State state, String endpoint) {
        this.caller = caller;
        target = "/" + Call.escape(tenant)
                + parameter("state", state == null ? null : state.name().toLowerCase(Locale.ROOT))
                + parameter("endpoint", endpoint);
    }

    @Override
    public boolean hasNext() {
        // A page may be empty though more follow.
        while (!keys.hasNext() && after != null) {
            String rest = target + parameter("after", after.isEmpty() ? null : after);
            Page page = caller.call(Call.get("keys", rest.replaceFirst("&", "?")), KeyPages::page);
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

    private static Page page(Caller.Answer answer) {
        Json json = answer.json();
        return new Page(
                json.get("keys").list(Wire::keySummary), json.get("next").orNull(Json::text));
    }

    private static String parameter(String name, String value) {
        return value == null ? "" : "&" + name + "=" + Call.escape(value);
    }
}
