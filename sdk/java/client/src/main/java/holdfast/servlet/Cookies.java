package holdfast.servlet;

import static java.nio.charset.StandardCharsets.ISO_8859_1;

import holdfast.Envelope;
import holdfast.Header;
import holdfast.Outcome;
import holdfast.Reservation;
import holdfast.StoreException;
import holdfast.internal.Bytes;
import holdfast.internal.Deadline;
import holdfast.internal.Envelopes;
import holdfast.internal.Store;
import holdfast.internal.Tasks;
import jakarta.servlet.http.HttpServletResponse;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;

/**
 * Stores and replays the cookies of a request's response, if the policy names {@code set-cookie}. They are credentials,
 * so they are stored under a reserved name, which other readers of an envelope drop and the store hides from operators.
 */
record Cookies(Store store, Reservation reservation, Head head, String endpoint, Rules rules, SetupChecks checks) {
    static final String SET_COOKIE = "set-cookie";

    private static final String COOKIE = "holdfast-cookie";
    private static final String OWNER = "holdfast-cookie-owner";
    private static final List<String> CREDENTIALS = List.of("authorization", "cookie", "x-api-key", "api-key");

    /** Adds the cookies among the headers of a response to its envelope. */
    Envelope add(Envelope stored, List<Header> headers) {
        if (stored.header(Envelopes.UNAVAILABLE).isPresent()) {
            return stored;
        }
        checks.checkStoredHeaders(headers, endpoint, rules.contract());
        List<String> cookies = Header.values(headers, SET_COOKIE);
        if (cookies.isEmpty() || !rules.contract().headers().contains(SET_COOKIE)) {
            return stored;
        }
        List<Header> lines = new ArrayList<>(stored.headers());
        lines.add(new Header(OWNER, owner()));
        cookies.forEach(cookie -> lines.add(new Header(COOKIE, cookie)));
        return new Envelope(stored.status(), lines, stored.body());
    }

    /** Sets the stored cookies, if this request may have them. */
    void replay(Envelope stored, HttpServletResponse response) {
        stored.header(OWNER).ifPresent(owner -> {
            if (owner.equals(owner())) {
                Header.values(stored.headers(), COOKIE).forEach(cookie -> response.addHeader(SET_COOKIE, cookie));
            } else {
                checks.reportWithheldCookies(endpoint);
            }
        });
    }

    /** Repeats the Reserve if a response from a lookup has cookies, which that hides. Returns null on failure. */
    Outcome.Replay reveal(Outcome.Replay first, Deadline limit) {
        if (first.envelope().header(OWNER).isEmpty()) {
            return first;
        }
        try {
            Reservation immediate = reservation.withWaitFor(Duration.ZERO);
            Store.Reserved reserved =
                    store.reserve(immediate, head.client(rules.contract()), limit, !rules.failsOpen());
            if (reserved.grant() != null) {
                reserved.grant().release(limit);
            }
            return reserved.outcome() instanceof Outcome.Replay replay ? replay : null;
        } catch (StoreException e) {
            Tasks.LOG.log(Level.WARNING, "the response that was recorded first was not fetched: {0}", e.getMessage());
            return null;
        }
    }

    /** Identifies the caller: by the scope in its key, or else by its credentials. */
    private String owner() {
        String key = reservation.key();
        var text = new StringBuilder(key);
        if (!key.startsWith("hf1.@")) {
            CREDENTIALS.forEach(name -> text.append('\n').append(String.join("; ", head.values(name))));
        }
        return Bytes.hex(Bytes.sha256().digest(text.toString().getBytes(ISO_8859_1)));
    }
}
