package holdfast.spring;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.annotation.JsonTypeInfo;
import holdfast.Envelope;
import holdfast.Header;
import holdfast.internal.Bytes;
import holdfast.internal.Json;
import holdfast.internal.KeyAdvice;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.TreeMap;
import org.springframework.core.annotation.AnnotatedElementUtils;

/**
 * The data of a payload that its JSON omits: write-only properties, and classes without getters. The fingerprint is
 * that of the JSON in all versions, which may share a key. So a digest of this data is stored with the result, and
 * compared at a replay.
 */
final class OmittedFields {
    private static final String HEADER = "omitted-fields-sha256";

    /** By their paths. A field that is null is left out, so that a new one changes no digest. */
    private final Map<String, String> digests = new TreeMap<>();

    private boolean hasAny;
    /** Why calls with different arguments could count as the same, or null. */
    private String problem;

    private OmittedFields() {}

    static OmittedFields find(IdempotentMethod method, Object payload, String json) {
        var omitted = new OmittedFields();
        try {
            omitted.visit(payload, Json.parse(json.getBytes(UTF_8)).value(), "");
        } catch (RuntimeException e) {
            omitted.problem = "has arguments whose fields cannot be read: set payload. That ";
        }
        method.refuseIf(omitted.problem != null, omitted.problem + KeyAdvice.CHANGES_FINGERPRINTS);
        return omitted;
    }

    Envelope addTo(Envelope result, String key) {
        if (!hasAny) {
            return result;
        }
        List<Header> headers = new ArrayList<>(result.headers());
        headers.add(new Header(HEADER, digest(key)));
        return new Envelope(result.status(), headers, result.body());
    }

    /** A result of an earlier version, of a receipt or of an operator has no digest. */
    boolean differFrom(Envelope stored, String key) {
        return hasAny
                && stored.header(HEADER)
                        .filter(first -> !first.equals(digest(key)))
                        .isPresent();
    }

    /** The key keeps equal secrets from having equal digests. */
    private String digest(String key) {
        return Bytes.hex(Bytes.sha256().digest(Json.write(List.of(key, digests))));
    }

    /** Follows only what the mapper has written, so it loads nothing and meets no cycle. */
    private void visit(Object value, Object json, String path) {
        if (value instanceof Optional<?> optional) {
            visit(optional.orElse(null), json, path);
        } else if (value instanceof Object[] array) {
            visit(Arrays.asList(array), json, path);
        } else if (value instanceof Collection<?> items
                && json instanceof List<?> written
                && items.size() == written.size()) {
            int index = 0;
            for (Object item : items) {
                visit(item, written.get(index), path + "/" + index);
                index++;
            }
        } else if (value instanceof Map<?, ?> map && json instanceof Map<?, ?> written) {
            map.forEach((key, item) -> visit(item, written.get(String.valueOf(key)), path + "/" + key));
        } else if (value != null && json instanceof Map<?, ?> written) {
            visitFields(value, written, path);
        }
    }

    private void visitFields(Object owner, Map<?, ?> json, String path) {
        Map<String, Object> written = new HashMap<>();
        json.forEach((name, value) -> written.put(DataField.normalize(name.toString()), value));
        List<DataField> fields = DataField.of(owner.getClass());
        if (written.isEmpty() && fields.isEmpty() && DataField.isOfJdk(owner.getClass())) {
            problem =
                    "cannot compare its argument of " + owner.getClass() + ", whose JSON is empty: set payload. That ";
        }
        int typeIds = AnnotatedElementUtils.hasAnnotation(owner.getClass(), JsonTypeInfo.class) ? 1 : 0;
        boolean isOpaque = written.size() <= typeIds && fields.stream().noneMatch(DataField::hasGetter);
        for (DataField field : fields) {
            Object value = field.valueIn(owner);
            String fieldPath = path + "/" + field.field().getName();
            boolean isHidden = !field.isIgnored() && !field.hasGetter();
            if (written.containsKey(field.jsonName())) {
                visit(value, written.get(field.jsonName()), fieldPath);
            } else if (field.isWriteOnly() || (isHidden && isOpaque)) {
                hasAny = true;
                if (value != null) {
                    digests.put(fieldPath, Contents.ofArgument(value));
                }
            } else if (field.isUnwrapped() && !field.isIgnored()) {
                visit(value, json, fieldPath);
            } else if (isHidden && value != null) {
                // It may be a cache, which differs between a call and its retry.
                problem = "cannot compare " + field + ", which has no getter: add @JsonIgnore if it does not matter, "
                        + "or else set payload or add a getter. Either of these ";
            }
        }
    }
}
