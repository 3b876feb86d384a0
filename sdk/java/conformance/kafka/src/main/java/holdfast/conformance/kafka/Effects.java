package holdfast.conformance.kafka;

import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.PreparedStatement;
import java.sql.SQLException;

/** Writes a row for each effect. It has no pool, which would hide a short outage by waiting for a connection. */
final class Effects {
    private final String url;
    private Connection connection;

    Effects(String url) {
        this.url = url;
    }

    synchronized void add(String message) throws SQLException {
        // The driver closes a connection that has broken.
        if (connection == null || connection.isClosed()) {
            connection = DriverManager.getConnection(url);
        }
        try (PreparedStatement insert = connection.prepareStatement("INSERT INTO effects (message) VALUES (?)")) {
            insert.setString(1, message);
            insert.executeUpdate();
        }
    }
}
