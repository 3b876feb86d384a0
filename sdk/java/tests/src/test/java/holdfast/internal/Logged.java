package holdfast.internal;

import java.util.logging.Level;
import java.util.logging.Logger;
import org.junit.jupiter.api.extension.AfterEachCallback;
import org.junit.jupiter.api.extension.BeforeEachCallback;
import org.junit.jupiter.api.extension.ExtensionContext;

/** The warnings and errors that the SDK logs during one test. Register it with {@code @RegisterExtension}. */
public final class Logged implements BeforeEachCallback, AfterEachCallback {
    private static final Logger LOGGER = Logger.getLogger("holdfast");

    private final StringBuffer messages = new StringBuffer();

    @Override
    public void beforeEach(ExtensionContext context) {
        Warnings.forget();
        LOGGER.setLevel(Level.WARNING);
        LOGGER.setFilter(record -> {
            if (record.getLevel().intValue() >= Level.WARNING.intValue()) {
                messages.append(record.getMessage() + "\n");
            }
            return System.getenv("LOG") != null;
        });
    }

    @Override
    public void afterEach(ExtensionContext context) {
        LOGGER.setFilter(null);
    }

    /** Ends the minute in which a warning is not repeated. Within it, every warning seems to be logged only once. */
    public void allowRepeats() {
        Warnings.forget();
    }

    public String text() {
        return messages.toString();
    }
}
