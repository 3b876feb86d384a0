package holdfast.servlet;

import com.fasterxml.jackson.core.JsonPointer;
import holdfast.internal.Json;
import java.math.BigInteger;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.regex.Pattern;
import java.util.stream.Collectors;

/** A key from members of a JSON body. An unreadable body is refused: the application may be able to read it. */
final class BodyKey extends KeySource {
    private static final int MAX_MEMBERS = 8;
    private static final Pattern INTEGER = Pattern.compile("0|-?[1-9]\\d{0,19}");

    private final String name;
    private final List<JsonPointer> members;

    BodyKey(String name, List<String> members) {
        if (name.isEmpty()
                || members.isEmpty()
                || members.size() > MAX_MEMBERS
                || !members.stream().allMatch(member -> member.matches("/([^~]|~[01])*"))) {
            throw new IllegalArgumentException("a key needs a name and 1 to 8 JSON Pointers, such as /order/id");
        }
        this.name = name;
        this.members = members.stream().map(JsonPointer::compile).toList();
    }

    @Override
    SentKey read(Head head, byte[] body, int maxBytes) throws Refusal {
        if (body.length == 0) {
            return null;
        }
        if (body.length > maxBytes) {
            throw Refusal.keyInvalid(Refusal.READ_FROM + " the body: send at most " + maxBytes + " bytes");
        }
        Object document;
        try {
            document = Json.parse(body).value();
        } catch (IllegalArgumentException e) {
            throw Refusal.keyInvalid(Refusal.READ_FROM + " the body: send uncompressed JSON in UTF-8");
        }
        if (members.stream().anyMatch(member -> resolve(document, member) == SentKey.NO_EVENT)) {
            return SentKey.NO_EVENT;
        }
        List<String> values = new ArrayList<>();
        for (JsonPointer member : members) {
            Object value = resolve(document, member);
            if (value == null || value.equals("")) {
                return null;
            }
            values.add(text(value, member));
        }
        return SentKey.ofParts(name, values.toArray());
    }

    @Override
    String place() {
        return members.stream().map(String::valueOf).collect(Collectors.joining(", ", "", " of the JSON body"));
    }

    private static String text(Object value, JsonPointer member) throws Refusal {
        if (value instanceof String text) {
            return text;
        }
        if (value instanceof Json.Numeral number
                && INTEGER.matcher(number.literal()).matches()) {
            var integer = new BigInteger(number.literal());
            if (integer.bitLength() <= (integer.signum() < 0 ? 63 : 64)) {
                return number.literal();
            }
        }
        throw Refusal.keyInvalid(member + " is part of the key: send a string or a 64-bit integer");
    }

    private static Object resolve(Object value, JsonPointer pointer) {
        if (pointer.matches()) {
            return value;
        }
        if (value instanceof Map<?, ?> object) {
            return resolve(object.get(pointer.getMatchingProperty()), pointer.tail());
        }
        if (value instanceof List<?> items && items.isEmpty()) {
            return SentKey.NO_EVENT;
        }
        int index = pointer.getMatchingIndex();
        return value instanceof List<?> items && index >= 0 && index < items.size()
                ? resolve(items.get(index), pointer.tail())
                : null;
    }
}
