package holdfast.support;

import holdfast.junit.DevStore;
import java.nio.file.Files;

/** Stores for tests that need policies of their own. */
public final class Policies {
    private Policies() {}

    public static DevStore storeWith(String toml) throws Exception {
        DevStore store = DevStore.start();
        Files.writeString(store.dataDirectory().resolveSibling("policies.toml"), toml);
        String apply = " policy apply policies.toml --reason test --shorten";
        Program.holdfast(store, "ctl --address " + store.address() + apply);
        return store;
    }
}
