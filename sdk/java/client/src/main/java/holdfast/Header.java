package holdfast;

import static java.util.Objects.requireNonNull;

import java.util.ArrayList;
import java.util.List;
import java.util.Locale;
import java.util.Optional;
import java.util.regex.Pattern;

/** A header line. Its name becomes lower case, and one character of its value is one byte. */
public record Header(String name, String value) {
    private static final Pattern CREDENTIAL = Pattern.compile("auth|cookie|key|password|secret|signature|token");

    public Header {
        name = name.toLowerCase(Locale.ROOT);
        requireNonNull(value, "value");
    }

    /** Returns the values of all lines with a name. */
    public static List<String> values(List<Header> headers, String name) {
        List<String> values = new ArrayList<>(1);
        for (Header header : headers) {
            if (header.name.equalsIgnoreCase(name)) {
                values.add(header.value);
            }
        }
        return values;
    }

    /** Returns the value of the first line with a name. */
    public static Optional<String> first(List<Header> headers, String name) {
        List<String> values = values(headers, name);
        return values.isEmpty() ? Optional.empty() : Optional.of(values.get(0));
    }

    /** Hides a value that may be a credential, because the text may reach a log. */
    @Override
    public String toString() {
        return "Header[name=" + name + ", value=" + (CREDENTIAL.matcher(name).find() ? "(hidden)" : value) + "]";
    }
}
