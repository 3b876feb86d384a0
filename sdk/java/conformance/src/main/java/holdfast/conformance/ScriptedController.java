package holdfast.conformance;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.zaxxer.hikari.HikariDataSource;
import holdfast.BatchConsumer;
import holdfast.Checkpoint;
import holdfast.Disposition;
import holdfast.Envelope;
import holdfast.Execution;
import holdfast.Fingerprint;
import holdfast.HoldfastClient;
import holdfast.Reservation;
import holdfast.Result;
import holdfast.internal.Bytes;
import holdfast.internal.Json;
import holdfast.internal.Wire;
import holdfast.jdbc.Receipts;
import holdfast.jdbc.Transactions;
import holdfast.servlet.Responses;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.io.InputStream;
import java.net.HttpURLConnection;
import java.net.Proxy;
import java.net.URI;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.concurrent.atomic.AtomicBoolean;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestMapping;
import org.springframework.web.bind.annotation.RestController;

/** Reports each execution to the driver, and responds as the driver says. */
@RestController
class ScriptedController {
    private static final int DRIVER_LIMIT_MS = 120_000;
    private static final String PADDING = Bytes.hex(Bytes.random(500_000));

    private final String driver;
    private final HoldfastClient client;
    private final Mounts mounts;
    private final Receipts receipts;

    ScriptedController(Json config, HoldfastClient client, Mounts mounts) {
        this.client = client;
        this.mounts = mounts;
        driver = config.get("driver").text();
        var pool = new HikariDataSource();
        pool.setJdbcUrl("jdbc:" + config.get("database").value());
        receipts = new Receipts(Transactions.of(pool));
    }

    @GetMapping("/ready")
    void ready(HttpServletResponse response) {
        response.setStatus(200);
    }

    @PostMapping({"/bare", "/plain/bare", "/hook/bare", "/hook-failing/bare"})
    void bare(HttpServletRequest request, HttpServletResponse response) throws IOException {
        request.getInputStream().readAllBytes();
        Responses.send(response, bareResult(request));
    }

    @PostMapping("/job/bare")
    void bareJob(HttpServletRequest request, HttpServletResponse response) throws IOException {
        Result result = client.run(job(request, request.getInputStream().readAllBytes()), _ -> bareResult(request));
        response.setHeader("idempotency-status", result.status().name().toLowerCase(Locale.ROOT));
        Responses.send(response, result.envelope());
    }

    @PostMapping({"/transaction", "/plain/transaction"})
    void transaction(HttpServletRequest request, HttpServletResponse response) throws IOException, SQLException {
        request.getInputStream().readAllBytes();
        Responses.send(response, receipts.transact(Execution.current().orElse(null), connection -> {
            try (PreparedStatement insert = connection.prepareStatement("INSERT INTO orders (item) VALUES (?)")) {
                insert.setString(1, "book");
                insert.executeUpdate();
            }
            return bareResult(request);
        }));
    }

    @PostMapping("/run/*")
    void run(HttpServletRequest request, HttpServletResponse response) throws IOException {
        byte[] body = request.getInputStream().readAllBytes();
        boolean isDone;
        try {
            Result result = client.run(job(request, body), execution -> work(request, body, execution));
            isDone = result.status() == Result.Status.EXECUTED || result.status() == Result.Status.REPLAYED;
        } catch (RuntimeException e) {
            isDone = false;
        }
        sendDone(response, isDone);
    }

    @PostMapping("/consume/*")
    void consume(HttpServletRequest request, HttpServletResponse response) throws IOException {
        var isDead = new AtomicBoolean();
        var consumer = new BatchConsumer<byte[]>(
                client,
                body -> job(request, body),
                (body, execution) -> work(request, body, execution),
                (body, error) -> isDead.set(true));
        int done = consumer.consume(List.of(request.getInputStream().readAllBytes()))
                .done();
        sendDone(response, done == 1 && !isDead.get());
    }

    @RequestMapping("/**")
    void scripted(HttpServletRequest request, HttpServletResponse response) throws IOException {
        Execution execution = Execution.current().orElse(null);
        byte[] body = request.getInputStream().readAllBytes();
        Json script = Json.parse(callDriver("/effect", Json.write(report(request, body, execution))));
        Json checkpoint = script.get("checkpoint");
        if (!checkpoint.isNull()) {
            execution.checkpoint(new Checkpoint(
                    checkpoint.get("name").text(), checkpoint.get("data").text().getBytes(UTF_8)));
        }
        if (!script.get("fate").isNull()) {
            execution.setDisposition(script.get("fate").constant(Disposition.class));
        }
        failIf(script.get("throw"));
        if (script.get("chunks").isNull()) {
            Responses.send(response, Wire.envelope(script));
            return;
        }
        response.setStatus(script.get("status").integer());
        Wire.headers(script.get("headers")).forEach(header -> response.addHeader(header.name(), header.value()));
        for (Json chunk : script.get("chunks").list(each -> each)) {
            if (!chunk.get("wait").isNull()) {
                callDriver(chunk.get("wait").text(), null);
            }
            response.getOutputStream().write(chunk.get("base64").bytes());
            response.flushBuffer();
        }
        failIf(script.get("break"));
    }

    private Reservation job(HttpServletRequest request, byte[] body) {
        return Reservation.of(request.getHeader("idempotency-key"), Fingerprint.of(body))
                .withTenant(mounts.tenant(request))
                .withEndpoint("POST " + request.getRequestURI())
                .withRepeatable("true".equals(request.getHeader("conformance-repeatable")));
    }

    private Envelope work(HttpServletRequest request, byte[] body, Execution execution) throws IOException {
        Json script = Json.parse(callDriver("/effect", Json.write(report(request, body, execution))));
        execution.setDisposition(script.get("fate").orNull(fate -> fate.constant(Disposition.class)));
        if ("own".equals(script.get("not_now").value())) {
            releaseAndThrow(execution);
        } else if ("inner".equals(script.get("not_now").value())) {
            client.run(job(request, body).withKey(execution.key() + "-inner"), ScriptedController::releaseAndThrow);
        }
        failIf(script.get("throw"));
        return Envelope.of(204);
    }

    private static Envelope bareResult(HttpServletRequest request) {
        int length = Math.max(request.getIntHeader("conformance-padding"), 0);
        int status = Math.max(request.getIntHeader("conformance-status"), 201);
        return Envelope.json(status, "{\"padding\":\"" + PADDING.substring(0, length) + "\"}");
    }

    private static Envelope releaseAndThrow(Execution execution) {
        execution.setDisposition(Disposition.RELEASED);
        throw new IllegalStateException("the script does nothing now");
    }

    private static void sendDone(HttpServletResponse response, boolean isDone) throws IOException {
        Responses.send(response, Envelope.json(200, "{\"done\":" + isDone + "}"));
    }

    private static Map<String, Object> report(HttpServletRequest request, byte[] body, Execution execution) {
        String query = request.getQueryString();
        var report = Json.object("pid", ProcessHandle.current().pid(), "method", request.getMethod());
        report.put("case", request.getHeader("conformance-case"));
        report.put("target", request.getRequestURI() + (query == null ? "" : "?" + query));
        report.put("body_sha256", Bytes.hex(Bytes.sha256().digest(body)));
        report.put("execution", execution == null ? null : describe(execution));
        return report;
    }

    private static Map<String, Object> describe(Execution execution) {
        var facts = Json.object("tenant", execution.tenant(), "key", execution.key(), "attempt", execution.attempt());
        facts.put("possible_duplicate", execution.isPossibleDuplicate());
        facts.put("fencing_token", execution.fencingToken().toString());
        facts.put("propagated", execution.headers("next"));
        facts.put(
                "checkpoint",
                execution
                        .previousCheckpoint()
                        .map(last -> Map.of("name", last.name(), "data", new String(last.data(), UTF_8)))
                        .orElse(null));
        return facts;
    }

    private byte[] callDriver(String path, byte[] body) throws IOException {
        var connection = (HttpURLConnection) URI.create(driver + path).toURL().openConnection(Proxy.NO_PROXY);
        connection.setReadTimeout(DRIVER_LIMIT_MS);
        if (body != null) {
            connection.setDoOutput(true);
            // A streamed request is never sent twice.
            connection.setFixedLengthStreamingMode(body.length);
            connection.getOutputStream().write(body);
        }
        try (InputStream in = connection.getInputStream()) {
            return in.readAllBytes();
        }
    }

    private static void failIf(Json flag) {
        if (Boolean.TRUE.equals(flag.value())) {
            throw new IllegalStateException("the script fails here");
        }
    }
}
