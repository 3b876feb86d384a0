package holdfast.servlet;

import static java.nio.charset.StandardCharsets.ISO_8859_1;

import holdfast.Envelope;
import holdfast.Header;
import holdfast.Reservation;
import holdfast.internal.Bytes;
import jakarta.servlet.http.HttpServletResponse;
import java.util.ArrayList;
import java.util.List;

/**
 * Stores and replays the cookies of a request's response, if the policy names {@code set-cookie}. They are credentials,
 * so they are stored under a reserved name, which other readers of an envelope drop and the store hides from operators.
 *
 * @param callerId null for an anonymous caller
 */
record Cookies(Reservation reservation, Head head, String callerId, Rules rules, SetupChecks checks) {
    static final String SET_COOKIE = "set-cookie";

    private static final String COOKIE = "holdfast-cookie";
    private static final String OWNER = "holdfast-cookie-owner";
    private static final List<String> CREDENTIALS = List.of("authorization", "cookie", "x-api-key", "api-key");

    /** Adds the cookies among the headers of a response to its envelope. */
    Envelope add(Envelope stored, List<Header> headers) {
        if (Rules.isPartial(reservation)) {
            return stored;
        }
        checks.checkStoredHeaders(headers, reservation.endpoint(), rules.contract());
        List<String> cookies = Header.values(headers, SET_COOKIE);
        if (cookies.isEmpty() || !rules.contract().headers().contains(SET_COOKIE)) {
            return stored;
        }
        List<Header> lines = new ArrayList<>(stored.headers());
        lines.add(new Header(OWNER, owner(callerId)));
        cookies.forEach(cookie -> lines.add(new Header(COOKIE, cookie)));
        return new Envelope(stored.status(), lines, stored.body());
    }

    /** Sets the stored cookies, if this request may have them. */
    void replay(Envelope stored, HttpServletResponse response) {
        stored.header(OWNER).ifPresent(owner -> {
            if (owner.equals(owner(callerId)) || owner.equals(owner(null))) {
                Header.values(stored.headers(), COOKIE).forEach(cookie -> response.addHeader(SET_COOKIE, cookie));
            } else {
                checks.reportWithheldCookies(reservation.endpoint());
            }
        });
    }

    /** Identifies the caller: by the scope in its key, by its id unless that is null, or else by its credentials. */
    private String owner(String id) {
        String key = reservation.key();
        if (key.startsWith("hf1.@")) {
            return Bytes.sha256Hex(key);
        }
        if (id != null) {
            return Bytes.sha256Hex(key + "\ncaller\n" + id);
        }
        var text = new StringBuilder(key);
        CREDENTIALS.forEach(name -> text.append('\n').append(String.join("; ", head.values(name))));
        return Bytes.hex(Bytes.sha256().digest(text.toString().getBytes(ISO_8859_1)));
    }
}
