package holdfast.servlet;

import static holdfast.support.Waiting.eventually;
import static java.util.concurrent.TimeUnit.SECONDS;
import static org.assertj.core.api.Assertions.assertThat;

import holdfast.Disposition;
import holdfast.Envelope;
import holdfast.Execution;
import holdfast.HoldfastClient;
import holdfast.HoldfastListener;
import holdfast.KeyRecord;
import holdfast.junit.DevStore;
import holdfast.support.Jobs;
import holdfast.support.Policies;
import holdfast.support.ProtectedServlet;
import holdfast.support.Upload;
import holdfast.support.Waiting;
import jakarta.servlet.AsyncContext;
import jakarta.servlet.Filter;
import jakarta.servlet.ReadListener;
import jakarta.servlet.ServletInputStream;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletRequestWrapper;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.nio.file.Path;
import java.time.Duration;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

/** A body that breaks or stalls behind the part that the filter compares. */
class UploadTest {
    private static final int LENGTH = 1000;
    private static final int FIRST = 100;
    private static DevStore store;

    @TempDir
    Path folder;

    private final String key = UUID.randomUUID().toString();
    private final CompletableFuture<Execution> started = new CompletableFuture<>();
    private final CompletableFuture<String> verdict = new CompletableFuture<>();
    private final AtomicInteger extensions = new AtomicInteger();
    private final HoldfastClient client = HoldfastClient.builder(store.address())
            .listener(new HoldfastListener() {
                @Override
                public void onCall(String call, String result, Duration duration) {
                    extensions.addAndGet(call.equals("extend") ? 1 : 0);
                }

                @Override
                public void onVerdict(String endpoint, String reported) {
                    verdict.complete(reported);
                }
            })
            .build();
    private final IdempotencyFilter.Builder filter =
            IdempotencyFilter.builder(client).maxRequestBytes(16);

    @BeforeAll
    static void start() throws Exception {
        store = Policies.storeWith("""
                [policy.payouts]
                endpoints = ["POST /critical"]
                severity = "critical"
                """);
    }

    @AfterAll
    static void stop() {
        store.close();
    }

    @AfterEach
    void close() {
        client.close();
    }

    @ParameterizedTest
    @CsvSource({
        "/blocking, DEFAULT, POLICY",
        "/blocking, DEFAULT, RELEASE",
        "/blocking, STRIPE, POLICY",
        "/listener, DEFAULT, POLICY"
    })
    void theRetryOfABrokenBodyRunsFlagged(String path, Profile profile, OnFailure onFailure) throws Exception {
        filter.repeatable().profile(profile).onFailure(onFailure).lease(Duration.ofHours(1));
        try (var service = serve(this::importAll)) {
            breakOff(service, path);
            Envelope retry = service.post(path, key, new byte[LENGTH], "content-type", Upload.TYPE);
            assertThat(retry.status() + " " + retry.text()).isEqualTo("201 flagged=true");
        }
    }

    @Test
    void underHoldTheLeaseOfABrokenBodyRunsOut() throws Exception {
        try (var service = serve(this::importAll)) {
            assertThat(breakOff(service, "/critical")).isEqualTo("unknown");
            assertThat(await(started).remaining()).isGreaterThan(Duration.ofMillis(50));
        }
    }

    @Test
    void theStageObserveReportsTheSameEnding() throws Exception {
        filter.stage(Stage.OBSERVE);
        try (var service = serve(this::importAll)) {
            assertThat(breakOff(service, "/blocking")).isEqualTo("observed-unknown");
        }
    }

    @Test
    void aDispositionOfTheApplicationWins() throws Exception {
        try (var service = serve((request, response) -> {
            Execution.current().orElseThrow().setDisposition(Disposition.STORED);
            importAll(request, response);
        })) {
            assertThat(breakOff(service, "/blocking")).isEqualTo("executed");
        }
    }

    @Test
    void aBreakThatTheApplicationDoesNotReadChangesNothing() throws Exception {
        try (var service = serve((request, response) -> {
            started.complete(null);
            request.getInputStream().readNBytes(new byte[FIRST], 0, FIRST);
        })) {
            assertThat(breakOff(service, "/blocking")).isEqualTo("executed");
        }
    }

    @Test
    void aLimitOfTheApplicationIsStored() throws Exception {
        Filter limit = (request, response, chain) -> chain.doFilter(limited((HttpServletRequest) request), response);
        ProtectedServlet.Handler refuses = (request, response) -> {
            try {
                request.getInputStream().readAllBytes();
            } catch (IOException e) {
                response.setStatus(413);
            }
        };
        try (var service = new ProtectedServlet(folder, refuses, limit, filter.build())) {
            assertThat(service.post("/", key, new byte[20_000]).status()).isEqualTo(413);
            assertThat(await(verdict)).isEqualTo("executed");
        }
    }

    /** Otherwise its retry would run, and the rest of the first body would have a second effect without a flag. */
    @ParameterizedTest
    @CsvSource({"/blocking", "/listener"})
    void aPausedBodyKeepsItsLease(String path) throws Exception {
        filter.lease(Duration.ofSeconds(2)).requestLimit(Duration.ofMillis(500));
        try (var service = serve(this::importAll);
                var upload = begin(service, path)) {
            eventually("the lease is extended", () -> extensions.get() > 3 || state() != KeyRecord.State.HELD);
            assertThat(state()).isEqualTo(KeyRecord.State.HELD);
            upload.send(LENGTH - FIRST);
            assertThat(upload.response()).contains("HTTP/1.1 201", "idempotency-status: executed");
        }
    }

    private ProtectedServlet serve(ProtectedServlet.Handler handler) throws Exception {
        return new ProtectedServlet(folder, handler, filter.build());
    }

    private Upload begin(ProtectedServlet service, String path) throws Exception {
        var upload = new Upload(service.port(), path, key, LENGTH, FIRST);
        await(started);
        return upload;
    }

    /** Returns the verdict. */
    private String breakOff(ProtectedServlet service, String path) throws Exception {
        try (var upload = begin(service, path)) {
            upload.breakOff();
            return await(verdict);
        }
    }

    private KeyRecord.State state() {
        return Jobs.state(client, key);
    }

    /** Answers 400 for a body that it cannot read, as frameworks do. */
    private void importAll(HttpServletRequest request, HttpServletResponse response) throws IOException {
        Execution execution = Execution.current().orElse(null);
        started.complete(execution);
        if (request.getRequestURI().equals("/listener")) {
            importWithListener(request.startAsync(), execution);
            return;
        }
        try {
            request.getInputStream().readAllBytes();
            confirm(response, execution);
        } catch (IOException e) {
            response.setStatus(400);
        }
    }

    private static void importWithListener(AsyncContext context, Execution execution) throws IOException {
        ServletInputStream in = context.getRequest().getInputStream();
        var response = (HttpServletResponse) context.getResponse();
        in.setReadListener(new ReadListener() {
            @Override
            public void onDataAvailable() throws IOException {
                while (!in.isFinished() && in.isReady()) {
                    in.read(new byte[LENGTH]);
                }
            }

            @Override
            public void onAllDataRead() throws IOException {
                confirm(response, execution);
                context.complete();
            }

            @Override
            public void onError(Throwable error) {
                response.setStatus(400);
                context.complete();
            }
        });
    }

    private static void confirm(HttpServletResponse response, Execution execution) throws IOException {
        response.setStatus(201);
        response.getWriter().print("flagged=" + execution.isPossibleDuplicate());
    }

    /** Its stream throws after 10,000 bytes, as that of a filter against large requests does. */
    private static HttpServletRequest limited(HttpServletRequest request) throws IOException {
        ServletInputStream source = request.getInputStream();
        var stream = new ServletInputStream() {
            private int count;

            @Override
            public int read() throws IOException {
                if (++count > 10_000) {
                    throw new IOException("the body is too large");
                }
                return source.read();
            }

            @Override
            public boolean isFinished() {
                return source.isFinished();
            }

            @Override
            public boolean isReady() {
                return source.isReady();
            }

            @Override
            public void setReadListener(ReadListener listener) {
                source.setReadListener(listener);
            }
        };
        return new HttpServletRequestWrapper(request) {
            @Override
            public ServletInputStream getInputStream() {
                return stream;
            }
        };
    }

    private static <T> T await(CompletableFuture<T> event) throws Exception {
        return event.get(Waiting.LIMIT.toSeconds(), SECONDS);
    }
}
