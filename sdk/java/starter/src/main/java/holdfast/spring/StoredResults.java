package holdfast.spring;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.annotation.JsonTypeInfo;
import holdfast.Envelope;
import holdfast.Header;
import holdfast.NotExecutedException;
import holdfast.Outcome;
import holdfast.internal.Envelopes;
import holdfast.internal.Tasks;
import holdfast.spring.JsonCodec.Adjustment;
import java.lang.System.Logger.Level;
import java.lang.reflect.ParameterizedType;
import java.lang.reflect.Type;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeSet;
import java.util.concurrent.ConcurrentHashMap;
import java.util.stream.Stream;
import org.springframework.core.ResolvableType;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.util.StringUtils;

/**
 * Writes the results of a method as JSON, and reads them. Each is read back at once. If it then differs, the
 * application's mapper is adjusted, and a header names the adjustments. A difference that remains is logged.
 */
final class StoredResults {
    private static final String HEADER = "java-result-mapping";

    private final IdempotentMethod method;
    private final JsonCodec ofApplication;
    private final Set<Class<?>> sealedTypes = new HashSet<>();
    private final Map<List<Adjustment>, JsonCodec> codecs = new ConcurrentHashMap<>();

    /**
     * A way to store a result. {@code changed} has a field for each value that differs, or is null if reading fails.
     */
    private record Form(List<Adjustment> adjustments, List<String> changed) {
        int faults() {
            return changed == null ? Integer.MAX_VALUE : changed.size();
        }
    }

    StoredResults(IdempotentMethod method, JsonCodec ofApplication) {
        this.method = method;
        this.ofApplication = ofApplication;
        findSealedTypes(ResolvableType.forType(method.resultType()), new HashSet<>());
    }

    /** Throws nothing: the method was executed, so its key is completed in any case. */
    Envelope write(Object result) {
        try {
            Envelope plain = Envelope.json(200, json(result, List.of()));
            List<Adjustment> adjustments =
                    result == null || plain.body().length > Envelopes.MAX_BODY_BYTES ? List.of() : choose(result);
            if (adjustments.isEmpty()) {
                return plain;
            }
            List<Header> headers = new ArrayList<>(plain.headers());
            headers.add(new Header(HEADER, StringUtils.collectionToCommaDelimitedString(adjustments)));
            return new Envelope(200, headers, json(result, adjustments).getBytes(UTF_8));
        } catch (RuntimeException | LinkageError | StackOverflowError e) {
            Tasks.LOG.log(Level.ERROR, "a result is not stored, because it cannot be written as JSON", e);
            return Envelopes.statusOnly(200, Envelopes.STREAMING);
        }
    }

    Object read(Envelope stored) {
        // An operator may have resolved the key without a body.
        if (stored.body().length == 0 || method.resultType() == void.class) {
            return null;
        }
        Set<String> names =
                StringUtils.commaDelimitedListToSet(stored.header(HEADER).orElse(""));
        List<Adjustment> adjustments = Arrays.stream(Adjustment.values())
                .filter(each -> names.contains(each.name()))
                .toList();
        try {
            return codec(adjustments).read(stored.body(), method.resultType());
        } catch (RuntimeException e) {
            var unavailable = new NotExecutedException(new Outcome.ReplayUnavailable(stored.status()));
            unavailable.initCause(e);
            throw unavailable;
        }
    }

    private List<Adjustment> choose(Object result) {
        Map<String, Contents.Leaf> expected;
        try {
            expected = Contents.ofResult(result);
        } catch (RuntimeException e) {
            method.warn("returns a result whose fields cannot be read, so a replay may differ: return less");
            return List.of();
        }
        Form best = tryForm(result, expected, List.of());
        for (Adjustment next : Adjustment.values()) {
            if (best.faults() == 0) {
                break;
            }
            Form form = tryForm(
                    result,
                    expected,
                    Stream.concat(best.adjustments().stream(), Stream.of(next)).toList());
            // A result may need several adjustments before it can be read at all.
            boolean mayBeNeeded = best.changed() == null && next == Adjustment.SUBTYPES && !sealedTypes.isEmpty();
            best = form.faults() < best.faults() || mayBeNeeded ? form : best;
        }
        if (best.changed() == null) {
            method.warn("returns a result that Jackson cannot read, so every replay throws: return a record");
            return List.of();
        }
        if (best.faults() > 0) {
            method.warn("returns a result whose replay differs in " + new TreeSet<>(best.changed())
                    + ": return a record with exact types");
        }
        return best.adjustments();
    }

    private Form tryForm(Object result, Map<String, Contents.Leaf> expected, List<Adjustment> adjustments) {
        Map<String, Contents.Leaf> replayed;
        try {
            replayed = Contents.ofResult(
                    codec(adjustments).read(json(result, adjustments).getBytes(UTF_8), method.resultType()));
        } catch (RuntimeException e) {
            return new Form(adjustments, null);
        }
        List<String> changed = new ArrayList<>();
        expected.forEach((path, leaf) -> {
            if (!leaf.equals(replayed.remove(path))) {
                changed.add(leaf.field());
            }
        });
        replayed.values().forEach(added -> changed.add(added.field()));
        return new Form(adjustments, changed);
    }

    private String json(Object result, List<Adjustment> adjustments) {
        // The declared type keeps the type ids of the items of a collection.
        return codec(adjustments)
                .write(result, method.resultType() instanceof ParameterizedType ? method.resultType() : null);
    }

    private JsonCodec codec(List<Adjustment> adjustments) {
        return codecs.computeIfAbsent(adjustments, absent -> {
            JsonCodec codec = ofApplication;
            for (Adjustment adjustment : adjustments) {
                codec = codec.with(adjustment, sealedTypes);
            }
            return codec;
        });
    }

    private void findSealedTypes(ResolvableType declared, Set<Type> seen) {
        if (declared == ResolvableType.NONE || !seen.add(declared.getType())) {
            return;
        }
        List<ResolvableType> parts = new ArrayList<>(List.of(declared.getGenerics()));
        parts.add(declared.getComponentType());
        Class<?> type = declared.toClass();
        DataField.of(type).forEach(field -> parts.add(ResolvableType.forField(field.field(), type)));
        if (type.isSealed() && !type.isEnum() && !DataField.isOfJdk(type)) {
            Arrays.stream(type.getPermittedSubclasses())
                    .map(ResolvableType::forClass)
                    .forEach(parts::add);
            if (!AnnotatedElementUtils.hasAnnotation(type, JsonTypeInfo.class)) {
                sealedTypes.add(type);
            }
        }
        parts.forEach(part -> findSealedTypes(part, seen));
    }
}
