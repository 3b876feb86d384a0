package holdfast.internal;

import java.util.Locale;

/** Who sends work again after a refusal. The store pauses only work whose failures no stranger can cause. */
public enum WorkKind {
    /** A request, or a method whose caller waits for it. */
    REQUEST,
    /** A message of a queue. */
    JOB,
    SIGNED_WEBHOOK,
    UNVERIFIED_WEBHOOK;

    /** Names this process, so that the store can pause it alone if its attempts keep failing. */
    private static final String WORKER = Bytes.hex(Bytes.random(8));

    void addTo(Call reserve) {
        if (this != REQUEST) {
            reserve.body().put("kind", name().toLowerCase(Locale.ROOT));
        }
        if (this == JOB || this == SIGNED_WEBHOOK) {
            reserve.body().put("worker", WORKER);
        }
    }
}
