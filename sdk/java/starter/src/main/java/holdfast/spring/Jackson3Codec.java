package holdfast.spring;

import com.fasterxml.jackson.annotation.JsonProperty;
import holdfast.spring.JsonCodec.Adjustment;
import java.lang.reflect.Type;
import java.util.Set;
import org.springframework.beans.factory.BeanFactory;
import tools.jackson.databind.DeserializationFeature;
import tools.jackson.databind.cfg.DateTimeFeature;
import tools.jackson.databind.cfg.MapperConfig;
import tools.jackson.databind.introspect.Annotated;
import tools.jackson.databind.introspect.AnnotationIntrospectorPair;
import tools.jackson.databind.introspect.NopAnnotationIntrospector;
import tools.jackson.databind.json.JsonMapper;

/** The mapper of Spring Boot 4. */
record Jackson3Codec(JsonMapper mapper) implements JsonCodec {
    static JsonCodec ofApplication(BeanFactory beans) {
        return new Jackson3Codec(beans.getBeanProvider(JsonMapper.class).getIfUnique(JsonMapper::shared));
    }

    @Override
    public String write(Object value, Type type) {
        return (type == null ? mapper.writer() : mapper.writerFor(mapper.constructType(type)))
                .writeValueAsString(value);
    }

    @Override
    public Object read(byte[] json, Type type) {
        return mapper.readerFor(mapper.constructType(type))
                .without(DeserializationFeature.FAIL_ON_UNKNOWN_PROPERTIES)
                .readValue(json);
    }

    @Override
    public JsonCodec with(Adjustment adjustment, Set<Class<?>> sealedTypes) {
        JsonMapper.Builder copy = mapper.rebuild();
        JsonMapper.Builder adjusted = switch (adjustment) {
            case SUBTYPES -> {
                sealedTypes.forEach(type ->
                        copy.addMixIn(type, WithClassName.class).registerSubtypes(type.getPermittedSubclasses()));
                yield copy;
            }
            case READ_ONLY ->
                copy.annotationIntrospector(
                        new AnnotationIntrospectorPair(new ReadOnlyIsRead(), copy.annotationIntrospector()));
            case ZONES ->
                copy.enable(DateTimeFeature.WRITE_DATES_WITH_ZONE_ID)
                        .disable(
                                DateTimeFeature.WRITE_DATES_AS_TIMESTAMPS,
                                DateTimeFeature.WRITE_DATES_WITH_CONTEXT_TIME_ZONE,
                                DateTimeFeature.ADJUST_DATES_TO_CONTEXT_TIME_ZONE);
            case DECIMALS -> copy.enable(DeserializationFeature.USE_BIG_DECIMAL_FOR_FLOATS);
            case LONGS -> copy.enable(DeserializationFeature.USE_LONG_FOR_INTS);
        };
        return new Jackson3Codec(adjusted.build());
    }

    private static final class ReadOnlyIsRead extends NopAnnotationIntrospector {
        private static final long serialVersionUID = 1;

        @Override
        public JsonProperty.Access findPropertyAccess(MapperConfig<?> config, Annotated member) {
            JsonProperty property = member.getAnnotation(JsonProperty.class);
            return property != null && property.access() == JsonProperty.Access.READ_ONLY
                    ? JsonProperty.Access.READ_WRITE
                    : null;
        }
    }
}
