package holdfast.support;

import holdfast.jdbc.Receipts;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Comparator;
import java.util.List;
import java.util.stream.Stream;
import javax.sql.DataSource;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DriverManagerDataSource;

/** A PostgreSQL server with the tables {@code holdfast_receipts} and {@code orders}. */
public record Postgres(Program server, DataSource source) {
    public static Postgres start(Path folder) throws Exception {
        Path bin;
        try (Stream<Path> versions = Files.list(Path.of("/usr/lib/postgresql"))) {
            bin = versions.max(Comparator.naturalOrder()).orElseThrow().resolve("bin");
        }
        String asOwner = "";
        if (System.getProperty("user.name").equals("root")) {
            // The server refuses to run as root.
            Program.start(folder, List.of("chown", "postgres", ".")).succeed();
            asOwner = "setpriv --reuid=postgres --regid=postgres --clear-groups ";
        }
        String create = asOwner + bin + "/initdb --no-sync --auth=trust --username=shop -E UTF8 --no-locale data";
        Program.start(folder, List.of(create.split(" "))).succeed();
        int port = Program.freePort();
        String serve = asOwner + bin + "/postgres -D data -F -k . -h 127.0.0.1 -p " + port;
        var postgres = new Postgres(
                Program.start(folder, List.of(serve.split(" "))),
                new DriverManagerDataSource("jdbc:postgresql://127.0.0.1:" + port + "/postgres?user=shop"));
        postgres.server.await("ready to accept");
        postgres.jdbc().execute(Receipts.SCHEMA + "; CREATE TABLE orders (id serial, item text)");
        return postgres;
    }

    public JdbcTemplate jdbc() {
        return new JdbcTemplate(source);
    }

    public int orders(String item) {
        return jdbc().queryForObject("SELECT count(*) FROM orders WHERE item = ?", Integer.class, item);
    }

    public void stop() throws Exception {
        server.signal("INT");
        server.succeed();
    }
}
