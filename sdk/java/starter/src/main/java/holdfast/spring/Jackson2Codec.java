package holdfast.spring;

import com.fasterxml.jackson.annotation.JsonProperty;
import com.fasterxml.jackson.databind.DeserializationFeature;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.SerializationFeature;
import com.fasterxml.jackson.databind.introspect.Annotated;
import com.fasterxml.jackson.databind.introspect.NopAnnotationIntrospector;
import holdfast.spring.JsonCodec.Adjustment;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.lang.reflect.Type;
import java.util.Set;
import org.springframework.beans.factory.BeanFactory;

/** The mapper of Spring Boot 3. */
record Jackson2Codec(ObjectMapper mapper) implements JsonCodec {
    static JsonCodec ofApplication(BeanFactory beans) {
        return new Jackson2Codec(beans.getBeanProvider(ObjectMapper.class)
                .getIfUnique(() -> new ObjectMapper()
                        .findAndRegisterModules()
                        .disable(SerializationFeature.WRITE_DATES_AS_TIMESTAMPS)));
    }

    @Override
    public String write(Object value, Type type) {
        try {
            return (type == null ? mapper.writer() : mapper.writerFor(mapper.constructType(type)))
                    .without(SerializationFeature.FAIL_ON_EMPTY_BEANS)
                    .writeValueAsString(value);
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
    }

    @Override
    public Object read(byte[] json, Type type) {
        try {
            return mapper.readerFor(mapper.constructType(type))
                    .without(DeserializationFeature.FAIL_ON_UNKNOWN_PROPERTIES)
                    .readValue(json);
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
    }

    @Override
    public JsonCodec with(Adjustment adjustment, Set<Class<?>> sealedTypes) {
        ObjectMapper copy = mapper.copy();
        ObjectMapper adjusted = switch (adjustment) {
            case SUBTYPES -> {
                sealedTypes.forEach(type ->
                        copy.addMixIn(type, WithClassName.class).registerSubtypes(type.getPermittedSubclasses()));
                yield copy;
            }
            case READ_ONLY ->
                copy.setConfig(
                        copy.getDeserializationConfig().withInsertedAnnotationIntrospector(new ReadOnlyIsRead()));
            case ZONES ->
                copy.enable(SerializationFeature.WRITE_DATES_WITH_ZONE_ID)
                        .disable(
                                SerializationFeature.WRITE_DATES_AS_TIMESTAMPS,
                                SerializationFeature.WRITE_DATES_WITH_CONTEXT_TIME_ZONE)
                        .disable(DeserializationFeature.ADJUST_DATES_TO_CONTEXT_TIME_ZONE);
            case DECIMALS -> copy.enable(DeserializationFeature.USE_BIG_DECIMAL_FOR_FLOATS);
            case LONGS -> copy.enable(DeserializationFeature.USE_LONG_FOR_INTS);
        };
        return new Jackson2Codec(adjusted);
    }

    private static final class ReadOnlyIsRead extends NopAnnotationIntrospector {
        private static final long serialVersionUID = 1;

        @Override
        public JsonProperty.Access findPropertyAccess(Annotated member) {
            JsonProperty property = member.getAnnotation(JsonProperty.class);
            return property != null && property.access() == JsonProperty.Access.READ_ONLY
                    ? JsonProperty.Access.READ_WRITE
                    : null;
        }
    }
}
