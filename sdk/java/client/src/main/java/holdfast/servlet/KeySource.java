package holdfast.servlet;

import holdfast.internal.Envelopes;
import java.util.List;

/** Where the key of a request is, if not in the header of the profile. Another source makes all keys new. */
public abstract class KeySource {
    KeySource() {}

    /** Another header. Do not name one that a proxy generates for each try. */
    public static KeySource header(String name) {
        checkHeader(name);
        return new KeySource() {
            @Override
            SentKey read(Head head, byte[] body, int maxBytes) throws Refusal {
                return SentKey.ofHeader(head, name);
            }

            @Override
            boolean hasKeyHeader(Head head) {
                return !head.values(name).isEmpty();
            }

            @Override
            String place() {
                return "the header " + name;
            }
        };
    }

    /** A field of an HTML form. A request without it may have its key in {@code Idempotency-Key}. */
    public static KeySource form(String field) {
        return new FormKey(field);
    }

    /** A name for the operation, and 1 to 8 members of a JSON body, as JSON Pointers such as {@code /order/id}. */
    public static KeySource body(String name, String... members) {
        return new BodyKey(name, List.of(members));
    }

    /**
     * The id of an event that Stripe has signed with any of the secrets. Other requests are refused. It needs a name
     * from {@link IdempotencyFilter.Builder#endpoint}.
     */
    public static KeySource stripeWebhook(String... secrets) {
        return new Webhook(Webhook.Sender.STRIPE, List.of(secrets));
    }

    /** As {@link #stripeWebhook}, for GitHub. */
    public static KeySource githubWebhook(String... secrets) {
        return new Webhook(Webhook.Sender.GITHUB, List.of(secrets));
    }

    /** As {@link #stripeWebhook}, for a sender that follows Standard Webhooks, or Svix. */
    public static KeySource standardWebhook(String... secrets) {
        return new Webhook(Webhook.Sender.STANDARD, List.of(secrets));
    }

    /**
     * The id of an event of any sender, in a header. The application has to verify the signature, and to answer a
     * forgery with 401 or 403. Each receiver of the same events needs a name of its own.
     */
    public static KeySource unverifiedWebhookHeader(String receiver, String header) {
        checkHeader(header);
        return new UnverifiedWebhook(receiver, header, null);
    }

    /** As {@link #unverifiedWebhookHeader}, for an id in 1 to 8 members of a JSON body. */
    public static KeySource unverifiedWebhookBody(String receiver, String... members) {
        return new UnverifiedWebhook(receiver, null, List.of(members));
    }

    /** Returns null if the request has no key. */
    abstract SentKey read(Head head, byte[] body, int maxBytes) throws Refusal;

    /** Completes the sentence "The key is". */
    abstract String place();

    /** Whether a request shows its key without a look at its body. */
    boolean hasKeyHeader(Head head) {
        return false;
    }

    private static void checkHeader(String name) {
        if (!Envelopes.HEADER_NAME.matcher(name).matches()) {
            throw new IllegalArgumentException("'" + name + "' is not a header name: write one such as x-order-id");
        }
    }
}
