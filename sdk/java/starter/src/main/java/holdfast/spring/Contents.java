package holdfast.spring;

import holdfast.internal.Bytes;
import holdfast.internal.Json;
import java.io.File;
import java.math.BigDecimal;
import java.net.URI;
import java.net.URL;
import java.nio.file.Path;
import java.time.ZoneId;
import java.time.temporal.TemporalAccessor;
import java.time.temporal.TemporalAmount;
import java.util.Collection;
import java.util.Collections;
import java.util.Currency;
import java.util.Date;
import java.util.IdentityHashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.TreeMap;
import java.util.UUID;
import org.springframework.util.ObjectUtils;

/**
 * The data within an object, read from its fields. It compares objects without {@code equals} and without JSON. Digests
 * of the texts for arguments are stored, so these never change.
 */
final class Contents {
    /** Fields may lead to a graph of objects, whose paths are too many to visit. */
    private static final int MAX_VALUES = 200_000;

    private static final int MAX_DEPTH = 100;
    /** The text of these classes of the JDK is their value. */
    private static final List<Class<?>> PRINTABLE = List.of(
            CharSequence.class,
            Boolean.class,
            Character.class,
            UUID.class,
            TemporalAccessor.class,
            TemporalAmount.class,
            ZoneId.class,
            Currency.class,
            Locale.class,
            URI.class,
            URL.class,
            Path.class,
            File.class);

    private final boolean isResult;
    private final Set<Object> ancestors = Collections.newSetFromMap(new IdentityHashMap<>());
    private int visited;

    /** A value, and the field that holds it or its collection. */
    record Leaf(String field, String text) {}

    private Contents(boolean isResult) {
        this.isResult = isResult;
    }

    /** Returns the values by their paths. Classes and scales count. Throws if there are too many. */
    static Map<String, Leaf> ofResult(Object result) {
        return new Contents(true).leaves(result, "the result");
    }

    /** Returns a digest in which, as in JSON, only the values count. Throws if there are too many. */
    static String ofArgument(Object argument) {
        return new Contents(false).digest(argument);
    }

    private Map<String, Leaf> leaves(Object value, String field) {
        Map<String, Leaf> leaves = new TreeMap<>();
        add(leaves, "", field, value);
        return leaves;
    }

    private String digest(Object value) {
        Map<String, String> texts = new LinkedHashMap<>();
        leaves(value, "").forEach((path, leaf) -> texts.put(path, leaf.text()));
        return Bytes.hex(Bytes.sha256().digest(Json.write(texts)));
    }

    private void add(Map<String, Leaf> leaves, String path, String field, Object value) {
        if (++visited > MAX_VALUES || ancestors.size() > MAX_DEPTH) {
            throw new IllegalArgumentException("the object has too many values");
        }
        if (value == null || !ancestors.add(value)) {
            return;
        }
        String text = scalar(value);
        if (text != null) {
            leaves.put(path, new Leaf(field, isResult ? value.getClass().getName() + " " + text : text));
        } else if (value instanceof Optional<?> optional) {
            add(leaves, path, field, optional.orElse(null));
        } else if (value instanceof Map<?, ?> map) {
            map.forEach((key, item) -> add(leaves, path + "/" + digest(key), field, item));
        } else if (value instanceof Set<?> set) {
            set.forEach(item -> leaves.put(path + "/" + digest(item), new Leaf(field, "")));
        } else if (value instanceof Collection<?> || value.getClass().isArray()) {
            Object[] items = value instanceof Collection<?> list ? list.toArray() : ObjectUtils.toObjectArray(value);
            for (int i = 0; i < items.length; i++) {
                add(leaves, path + "/" + i, field, items[i]);
            }
        } else {
            leaves.put(path, new Leaf(field, isResult ? value.getClass().getName() : ""));
            addFields(leaves, path, value);
        }
        ancestors.remove(value);
    }

    private void addFields(Map<String, Leaf> leaves, String path, Object owner) {
        for (DataField field : DataField.of(owner.getClass())) {
            Object value = field.valueIn(owner);
            String fieldPath = path + "/" + field.field().getName();
            if (!field.isIgnored() || field.isWriteOnly()) {
                add(leaves, fieldPath, field.toString(), value);
            } else if (isResult && value != null) {
                // It may be a lazy association, which a visit would load.
                leaves.put(fieldPath, new Leaf(field.toString(), String.valueOf(scalar(value))));
            }
        }
    }

    /** Returns null for a value that has parts. */
    private String scalar(Object value) {
        if (value instanceof Enum<?> constant) {
            return constant.name();
        }
        if (value instanceof byte[] bytes) {
            return Bytes.hex(Bytes.sha256().digest(bytes));
        }
        if (value instanceof Date date) {
            return String.valueOf(date.getTime());
        }
        if (value instanceof BigDecimal decimal && !isResult) {
            return decimal.stripTrailingZeros().toString();
        }
        // Counters such as AtomicLong are not comparable, and no data.
        boolean isPrintable = (value instanceof Number && value instanceof Comparable<?>)
                || PRINTABLE.stream().anyMatch(type -> type.isInstance(value));
        return isPrintable && DataField.isOfJdk(value.getClass()) ? value.toString() : null;
    }
}
