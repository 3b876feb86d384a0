package holdfast.spring;

import com.fasterxml.jackson.annotation.JsonTypeInfo;
import java.lang.reflect.Type;
import java.util.Set;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.boot.SpringBootVersion;
import org.springframework.util.ClassUtils;

/** A mapper of Jackson 3, as in Spring Boot 4, or of Jackson 2, as in Spring Boot 3. It throws unchecked exceptions. */
interface JsonCodec {
    /** A change of the application's mapper that keeps more of a result. The names are stored with results. */
    enum Adjustment {
        /** A value of a sealed type is written with the name of its class. */
        SUBTYPES,
        /** Properties that callers of the application may not set are read. */
        READ_ONLY,
        /** Times keep their offsets and zones. */
        ZONES,
        /** A fraction without a declared type is a {@code BigDecimal}. */
        DECIMALS,
        /** An integer without a declared type is a {@code Long}. */
        LONGS
    }

    /** The mix-in for sealed types. A stored name can select only one of the permitted classes. */
    @JsonTypeInfo(use = JsonTypeInfo.Id.NAME)
    interface WithClassName {}

    static JsonCodec ofApplication(BeanFactory beans) {
        // Another library may bring Jackson 3 into an application of Spring Boot 3.
        boolean usesJackson3 = !String.valueOf(SpringBootVersion.getVersion()).startsWith("3.")
                && ClassUtils.isPresent("tools.jackson.databind.json.JsonMapper", JsonCodec.class.getClassLoader());
        return usesJackson3 ? Jackson3Codec.ofApplication(beans) : Jackson2Codec.ofApplication(beans);
    }

    /** Without a type, that of the value applies. */
    String write(Object value, Type type);

    Object read(byte[] json, Type type);

    /** Returns a copy. The sealed types are those for {@link Adjustment#SUBTYPES}. */
    JsonCodec with(Adjustment adjustment, Set<Class<?>> sealedTypes);
}
