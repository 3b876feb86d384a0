package holdfast.spring;

/**
 * A bean that sets further options, after the properties.
 *
 * @param <B> {@link holdfast.HoldfastClient.Builder} or {@link holdfast.servlet.IdempotencyFilter.Builder}
 */
@FunctionalInterface
public interface HoldfastCustomizer<B> {
    void customize(B builder);
}
