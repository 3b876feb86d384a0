package holdfast.spring;

import holdfast.HoldfastClient;
import holdfast.internal.Tasks;
import holdfast.servlet.IdempotencyFilter;
import io.micrometer.core.instrument.MeterRegistry;
import java.lang.System.Logger.Level;
import java.nio.file.Path;
import java.util.EnumSet;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Supplier;
import javax.net.ssl.SSLContext;
import org.springframework.aop.config.AopConfigUtils;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.beans.factory.config.BeanDefinition;
import org.springframework.beans.factory.config.ConfigurableBeanFactory;
import org.springframework.beans.factory.support.BeanDefinitionRegistry;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnBooleanProperty;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnWebApplication;
import org.springframework.boot.context.properties.EnableConfigurationProperties;
import org.springframework.boot.ssl.SslBundles;
import org.springframework.boot.web.servlet.FilterRegistrationBean;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Import;
import org.springframework.context.annotation.ImportBeanDefinitionRegistrar;
import org.springframework.context.annotation.Lazy;
import org.springframework.context.annotation.Role;
import org.springframework.core.Ordered;
import org.springframework.core.annotation.Order;
import org.springframework.core.env.Environment;
import org.springframework.core.type.AnnotationMetadata;
import org.springframework.kafka.event.KafkaEvent;
import org.springframework.util.Assert;
import org.springframework.web.servlet.HandlerExceptionResolver;
import org.springframework.web.servlet.config.annotation.WebMvcConfigurer;

/** The client, {@link Idempotent}, metrics and the filter. Without nodes the start fails: nothing runs unprotected. */
@AutoConfiguration
@ConditionalOnBooleanProperty(name = "holdfast.enabled", matchIfMissing = true)
@EnableConfigurationProperties(HoldfastProperties.class)
@Import(HoldfastAutoConfiguration.Proxies.class)
public final class HoldfastAutoConfiguration {
    @Bean
    @ConditionalOnMissingBean
    HoldfastClient holdfastClient(
            HoldfastProperties properties,
            ObjectProvider<SslBundles> bundles,
            ObjectProvider<HoldfastCustomizer<HoldfastClient.Builder>> customizers) {
        Assert.notEmpty(properties.nodes(), "holdfast.nodes is not set: write an address such as 127.0.0.1:7400");
        Assert.isTrue(
                properties.token() == null || properties.tokenFile() == null,
                "both holdfast.token and holdfast.token-file are set: remove one");
        HoldfastClient.Builder builder = HoldfastClient.builder(
                        properties.nodes().toArray(String[]::new))
                .elsewhere(properties.elsewhere().toArray(String[]::new))
                .tenant(properties.tenant());
        if (properties.token() != null) {
            builder.token(properties.token());
        }
        if (properties.tokenFile() != null) {
            builder.tokenFile(Path.of(properties.tokenFile()));
        }
        if (properties.sslBundle() != null) {
            builder.tls(following(bundles.getObject(), properties.sslBundle()));
        }
        customizers.orderedStream().forEach(customizer -> customizer.customize(builder));
        return builder.build();
    }

    @Bean
    @Role(BeanDefinition.ROLE_INFRASTRUCTURE)
    static IdempotentAdvisor holdfastIdempotentAdvisor(BeanFactory beans) {
        return new IdempotentAdvisor(beans);
    }

    @Bean
    static AdviceOrder holdfastAdviceOrder() {
        return new AdviceOrder();
    }

    @Bean
    static ExecutorBinding holdfastExecutors() {
        return new ExecutorBinding();
    }

    @Bean
    static IdempotentMethodCheck holdfastIdempotentMethodCheck() {
        return new IdempotentMethodCheck();
    }

    private static Supplier<SSLContext> following(SslBundles bundles, String name) {
        var context = new AtomicReference<>(bundles.getBundle(name).createSslContext());
        bundles.addBundleUpdateHandler(name, bundle -> context.set(bundle.createSslContext()));
        return context::get;
    }

    /** Applies the advisor even with {@code spring.aop.auto=false}. */
    static final class Proxies implements ImportBeanDefinitionRegistrar {
        @Override
        public void registerBeanDefinitions(AnnotationMetadata metadata, BeanDefinitionRegistry registry) {
            AopConfigUtils.registerAutoProxyCreatorIfNecessary(registry);
        }
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnClass(MeterRegistry.class)
    static class Meters {
        @Bean
        @Order(0)
        HoldfastCustomizer<HoldfastClient.Builder> holdfastMetrics(ObjectProvider<MeterRegistry> registries) {
            return builder -> registries.ifUnique(registry -> builder.listener(new HoldfastMetrics(registry)));
        }
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnWebApplication(type = ConditionalOnWebApplication.Type.SERVLET)
    @ConditionalOnBooleanProperty(name = "holdfast.filter.enabled", matchIfMissing = true)
    static class Servlets {
        @Bean
        FilterRegistrationBean<IdempotencyFilter> holdfastFilter(
                HoldfastClient client,
                HoldfastProperties properties,
                ObjectProvider<HoldfastCustomizer<IdempotencyFilter.Builder>> customizers) {
            HoldfastProperties.Filter filter = properties.filter();
            IdempotencyFilter.Builder builder =
                    IdempotencyFilter.builder(client).profile(filter.profile()).stage(filter.stage());
            if (filter.sharedKeys()) {
                builder.sharedKeys();
            }
            if (filter.repeatable()) {
                builder.repeatable();
            }
            customizers.orderedStream().forEach(customizer -> customizer.customize(builder));
            var registration = new FilterRegistrationBean<>(builder.build());
            registration.setDispatcherTypes(EnumSet.copyOf(IdempotencyFilter.DISPATCHER_TYPES));
            registration.setOrder(filter.order());
            // Among filters without an order, plain beans would otherwise follow this registration.
            registration.setMatchAfter(filter.order() == Ordered.LOWEST_PRECEDENCE);
            return registration;
        }
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnClass(WebMvcConfigurer.class)
    static class Mvc {
        @Bean
        WebMvcConfigurer holdfastCallables() {
            return new CallableBinding();
        }

        @Bean
        @ConditionalOnWebApplication(type = ConditionalOnWebApplication.Type.SERVLET)
        HandlerExceptionResolver holdfastMismatches() {
            return new MismatchResolver();
        }
    }

    /** An application that has not requested the filter may use only methods and listeners, and so still starts. */
    @Configuration(proxyBeanMethods = false)
    @Lazy(false)
    @ConditionalOnWebApplication(type = ConditionalOnWebApplication.Type.REACTIVE)
    @ConditionalOnBooleanProperty(name = "holdfast.filter.enabled", matchIfMissing = true)
    static class WebFlux {
        private static final String UNPROTECTED =
                "the filter cannot protect the requests of WebFlux: put `holdfast gateway` "
                        + "in front of the service, and set holdfast.filter.enabled=false";

        WebFlux(Environment environment) {
            Assert.state(!environment.containsProperty("holdfast.filter.enabled"), UNPROTECTED);
            Tasks.LOG.log(Level.ERROR, UNPROTECTED);
        }
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnClass(KafkaEvent.class)
    static class Kafka {
        @Bean
        @Lazy(false)
        ListenerContainers holdfastListenerContainers() {
            return new ListenerContainers();
        }

        @Bean
        static ListenerSetup.OfBeans holdfastContainerSetup() {
            return new ListenerSetup.OfBeans();
        }

        @Bean
        @Role(BeanDefinition.ROLE_INFRASTRUCTURE)
        static ListenerSetup holdfastListenerSetup(ConfigurableBeanFactory beans) {
            return new ListenerSetup(beans);
        }
    }
}
