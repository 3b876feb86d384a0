package holdfast.internal;

import com.fasterxml.jackson.core.JsonFactory;
import com.fasterxml.jackson.core.JsonGenerator;
import com.fasterxml.jackson.core.JsonParser;
import com.fasterxml.jackson.core.JsonToken;
import com.fasterxml.jackson.core.util.ByteArrayBuilder;
import holdfast.Header;
import java.io.EOFException;
import java.io.IOException;
import java.nio.CharBuffer;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.Base64;
import java.util.Collection;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.function.Function;

/**
 * A JSON value: a map, list, string, boolean, {@link Numeral} or null. Invalid text, and a value of another type than
 * the requested one, throw {@link IllegalArgumentException}.
 */
public record Json(Object value) {
    private static final JsonFactory FACTORY = JsonFactory.builder()
            .disable(JsonFactory.Feature.INTERN_FIELD_NAMES)
            .build();

    /** A number as it was written. */
    public record Numeral(String literal) {}

    /** Parses UTF-8. Jackson limits the depth and the length of numbers. */
    public static Json parse(byte[] bytes) {
        // Jackson would read a long String in small pieces, and copy each character of a body once more.
        CharBuffer text = Bytes.strictUtf8(bytes);
        int start = text.hasRemaining() && text.get(0) == '\uFEFF' ? 1 : 0;
        try (JsonParser parser = FACTORY.createParser(text.array(), start, text.length() - start)) {
            Object value = read(parser, parser.nextToken());
            if (parser.nextToken() != null) {
                throw new IllegalArgumentException("text follows the JSON value");
            }
            return new Json(value);
        } catch (IOException e) {
            throw new IllegalArgumentException("the text is not JSON", e);
        }
    }

    /** Returns an ordered map of alternating names and values, without the values that are null. */
    public static Map<String, Object> object(Object... members) {
        Map<String, Object> object = new LinkedHashMap<>();
        for (int i = 0; i < members.length; i += 2) {
            if (members[i + 1] != null) {
                object.put((String) members[i], members[i + 1]);
            }
        }
        return object;
    }

    /** Writes bytes as base64, durations as milliseconds, and headers as pairs. */
    public static byte[] write(Object value) {
        var bytes = new ByteArrayBuilder();
        try (JsonGenerator out = FACTORY.createGenerator(bytes)) {
            write(out, value);
        } catch (IOException e) {
            throw new IllegalArgumentException("the value cannot be written as JSON", e);
        }
        return bytes.toByteArray();
    }

    public Json get(String name) {
        return new Json(as(Map.class).get(name));
    }

    public boolean isNull() {
        return value == null;
    }

    /** Converts a value that may be null. */
    public <T> T orNull(Function<Json, T> convert) {
        return isNull() ? null : convert.apply(this);
    }

    public String text() {
        return as(String.class);
    }

    public boolean bool() {
        return as(Boolean.class);
    }

    public int integer() {
        return Integer.parseInt(as(Numeral.class).literal());
    }

    public long unsigned() {
        return Long.parseUnsignedLong(as(Numeral.class).literal());
    }

    public Duration duration() {
        return Duration.ofMillis(unsigned());
    }

    public Instant instant() {
        return Instant.ofEpochMilli(unsigned());
    }

    public byte[] bytes() {
        return Base64.getDecoder().decode(text());
    }

    public <E extends Enum<E>> E constant(Class<E> type) {
        return Enum.valueOf(type, text().toUpperCase(Locale.ROOT));
    }

    public <T> List<T> list(Function<Json, T> convert) {
        List<?> items = as(List.class);
        return items.stream().map(item -> convert.apply(new Json(item))).toList();
    }

    private <T> T as(Class<T> type) {
        if (!type.isInstance(value)) {
            throw new IllegalArgumentException("a JSON value is missing, or is no " + type.getSimpleName());
        }
        return type.cast(value);
    }

    private static Object read(JsonParser parser, JsonToken token) throws IOException {
        if (token == null) {
            throw new EOFException();
        }
        return switch (token) {
            case START_OBJECT -> {
                Map<String, Object> object = new LinkedHashMap<>();
                while (parser.nextToken() != JsonToken.END_OBJECT) {
                    object.put(parser.currentName(), read(parser, parser.nextToken()));
                }
                yield object;
            }
            case START_ARRAY -> {
                List<Object> items = new ArrayList<>();
                while (parser.nextToken() != JsonToken.END_ARRAY) {
                    items.add(read(parser, parser.currentToken()));
                }
                yield items;
            }
            case VALUE_NUMBER_INT, VALUE_NUMBER_FLOAT -> new Numeral(parser.getText());
            case VALUE_TRUE, VALUE_FALSE -> parser.getBooleanValue();
            case VALUE_NULL -> null;
            default -> parser.getText();
        };
    }

    private static void write(JsonGenerator out, Object value) throws IOException {
        switch (value) {
            case Map<?, ?> object -> {
                out.writeStartObject();
                for (var member : object.entrySet()) {
                    out.writeFieldName((String) member.getKey());
                    write(out, member.getValue());
                }
                out.writeEndObject();
            }
            case Collection<?> items -> {
                out.writeStartArray();
                for (Object item : items) {
                    write(out, item);
                }
                out.writeEndArray();
            }
            case byte[] bytes -> {
                // The JDK's encoder uses vector instructions. Jackson's takes a third of the time of a large order.
                byte[] text = Base64.getEncoder().encode(bytes);
                out.writeRawUTF8String(text, 0, text.length);
            }
            case Header header -> write(out, List.of(header.name(), header.value()));
            case Duration duration -> out.writeNumber(duration.toMillis());
            case Numeral number -> out.writeNumber(number.literal());
            case null, default -> out.writeObject(value);
        }
    }
}
