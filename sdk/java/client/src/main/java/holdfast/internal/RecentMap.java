package holdfast.internal;

import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Optional;
import java.util.function.Supplier;

/** A map that forgets the entry that was used longest ago. It is safe for all threads. */
public final class RecentMap<K, V> {
    private final Map<K, V> entries = new LinkedHashMap<>(16, 0.75f, true);
    private final int capacity;

    public RecentMap(int capacity) {
        this.capacity = capacity;
    }

    /** Returns the previous value, or null. */
    public synchronized V put(K key, V value) {
        V previous = entries.put(key, value);
        if (entries.size() > capacity) {
            entries.remove(entries.keySet().iterator().next());
        }
        return previous;
    }

    public synchronized Optional<V> get(K key) {
        return Optional.ofNullable(entries.get(key));
    }

    public synchronized void remove(K key) {
        entries.remove(key);
    }

    public synchronized V getOrCreate(K key, Supplier<V> create) {
        V value = entries.get(key);
        if (value == null) {
            value = create.get();
            put(key, value);
        }
        return value;
    }
}
