package holdfast.support;

import static org.assertj.core.api.Assertions.assertThat;

import holdfast.internal.Json;
import java.io.IOException;
import java.nio.file.Files;
import java.util.List;
import java.util.Set;
import org.junit.jupiter.api.Assertions;
import org.junit.jupiter.api.function.ThrowingConsumer;

/** The vectors that the Rust code wrote. */
public final class Vectors {
    private Vectors() {}

    public static Json file(String name) throws IOException {
        String folder = Set.of("keys", "child").contains(name) ? "rust" : "conformance";
        return Json.parse(Files.readAllBytes(Program.ROOT.resolve("sdk/" + folder + "/vectors/" + name + ".json")));
    }

    public static void each(String name, String member, ThrowingConsumer<Json> check) throws IOException {
        List<Json> cases = file(name).get(member).list(each -> each);
        assertThat(cases).isNotEmpty();
        cases.forEach(each -> Assertions.assertDoesNotThrow(() -> check.accept(each), each::toString));
    }

    /** Returns null for a member that is absent. */
    public static String text(Json object, String member) {
        return object.get(member).orNull(Json::text);
    }
}
