package holdfast.spring;

import com.fasterxml.jackson.annotation.JsonBackReference;
import com.fasterxml.jackson.annotation.JsonIgnore;
import com.fasterxml.jackson.annotation.JsonIgnoreProperties;
import com.fasterxml.jackson.annotation.JsonProperty;
import com.fasterxml.jackson.annotation.JsonUnwrapped;
import java.lang.annotation.Annotation;
import java.lang.reflect.AnnotatedElement;
import java.lang.reflect.Field;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Locale;
import java.util.Objects;
import java.util.Optional;
import java.util.stream.Stream;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.util.ReflectionUtils;
import org.springframework.util.StringUtils;

/** A field of one of the application's classes, with Jackson's annotations on it and on its accessors. */
record DataField(
        Field field, String jsonName, boolean hasGetter, boolean isIgnored, boolean isWriteOnly, boolean isUnwrapped) {
    private static final ClassValue<List<DataField>> OF_CLASS = new ClassValue<>() {
        @Override
        protected List<DataField> computeValue(Class<?> type) {
            List<DataField> fields = new ArrayList<>();
            ReflectionUtils.doWithFields(type, field -> fields.add(describe(type, field)), DataField::holdsData);
            return List.copyOf(fields);
        }
    };

    /** Lambdas and classes of the JDK have none. */
    static List<DataField> of(Class<?> type) {
        return OF_CLASS.get(type);
    }

    static boolean isOfJdk(Class<?> type) {
        return type.getClassLoader() == null || type.getClassLoader() == ClassLoader.getPlatformClassLoader();
    }

    /** Returns what the spellings of a name have in common under all naming strategies. */
    static String normalize(String name) {
        return StringUtils.deleteAny(name, "_-.").toLowerCase(Locale.ROOT);
    }

    Object valueIn(Object owner) {
        return ReflectionUtils.getField(field, owner);
    }

    @Override
    public String toString() {
        return field.getDeclaringClass().getSimpleName() + "." + field.getName();
    }

    private static boolean holdsData(Field field) {
        return (field.getModifiers() & (Modifier.STATIC | Modifier.TRANSIENT)) == 0
                && !field.getName().contains("$")
                && !isOfJdk(field.getDeclaringClass())
                && field.trySetAccessible();
    }

    private static DataField describe(Class<?> type, Field field) {
        String name = field.getName();
        String suffix = StringUtils.capitalize(name);
        List<Method> getters = Stream.of("get" + suffix, "is" + suffix, name)
                .map(each -> ReflectionUtils.findMethod(type, each))
                .filter(Objects::nonNull)
                .toList();
        Method setter = ReflectionUtils.findMethod(type, "set" + suffix, field.getType());
        List<AnnotatedElement> members = new ArrayList<>(getters);
        members.add(field);
        Optional.ofNullable(setter).ifPresent(members::add);
        Arrays.stream(type.getDeclaredConstructors())
                .flatMap(constructor -> Arrays.stream(constructor.getParameters()))
                .filter(parameter -> parameter.getName().equals(name))
                .forEach(members::add);
        List<JsonProperty> properties = all(members, JsonProperty.class);
        String jsonName = properties.stream()
                .map(JsonProperty::value)
                .filter(value -> !value.isEmpty())
                .findFirst()
                .orElse(name);
        Optional<JsonIgnoreProperties> listed = Optional.ofNullable(
                        AnnotatedElementUtils.findMergedAnnotation(type, JsonIgnoreProperties.class))
                .filter(list -> List.of(list.value()).contains(jsonName) && !list.allowGetters());
        boolean isIgnored = listed.isPresent()
                || all(members, JsonIgnore.class).stream().anyMatch(JsonIgnore::value)
                || !all(members, JsonBackReference.class).isEmpty();
        boolean isWriteOnly =
                properties.stream().anyMatch(property -> property.access() == JsonProperty.Access.WRITE_ONLY)
                        || listed.filter(JsonIgnoreProperties::allowSetters).isPresent()
                        || (isIgnored && setter != null && setter.isAnnotationPresent(JsonProperty.class));
        boolean hasGetter = type.isRecord()
                || Modifier.isPublic(field.getModifiers())
                || getters.stream()
                        .anyMatch(getter -> Modifier.isPublic(getter.getModifiers())
                                && getter.getName().matches("(get|is)[A-Z].*"));
        return new DataField(
                field,
                normalize(jsonName),
                hasGetter,
                isIgnored,
                isWriteOnly,
                !all(members, JsonUnwrapped.class).isEmpty());
    }

    private static <A extends Annotation> List<A> all(List<AnnotatedElement> members, Class<A> type) {
        return members.stream()
                .map(member -> member.getAnnotation(type))
                .filter(Objects::nonNull)
                .toList();
    }
}
