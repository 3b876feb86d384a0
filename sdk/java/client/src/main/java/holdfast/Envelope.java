package holdfast;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.Objects.requireNonNull;

import java.util.Arrays;
import java.util.List;
import java.util.Objects;
import java.util.Optional;

/** The response that every retry gets, with an HTTP status. The body is not copied. */
public record Envelope(int status, List<Header> headers, byte[] body) {
    public Envelope {
        headers = List.copyOf(headers);
        requireNonNull(body, "body");
    }

    /** Returns a response without a body. */
    public static Envelope of(int status) {
        return new Envelope(status, List.of(), new byte[0]);
    }

    /** Returns a response of the type {@code application/json}. */
    public static Envelope json(int status, String json) {
        return new Envelope(status, List.of(new Header("content-type", "application/json")), json.getBytes(UTF_8));
    }

    /** Returns the first value of a header. */
    public Optional<String> header(String name) {
        return Header.first(headers, name);
    }

    /** Returns the body, read as UTF-8. */
    public String text() {
        return new String(body, UTF_8);
    }

    @Override
    public boolean equals(Object other) {
        return other instanceof Envelope that
                && status == that.status
                && headers.equals(that.headers)
                && Arrays.equals(body, that.body);
    }

    @Override
    public int hashCode() {
        return Objects.hash(status, headers, Arrays.hashCode(body));
    }

    @Override
    public String toString() {
        return "Envelope[status=" + status + ", " + body.length + " bytes]";
    }
}
