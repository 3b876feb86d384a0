package holdfast.spring;

import java.io.FilterInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.util.concurrent.atomic.AtomicBoolean;
import org.springframework.http.HttpHeaders;
import org.springframework.http.HttpStatusCode;
import org.springframework.http.client.ClientHttpResponse;

/** Reports a body that breaks off. Its caller has then seen a failure, and may make the call again. */
final class WatchedResponse implements ClientHttpResponse {
    private final ClientHttpResponse response;
    private final Runnable onBreak;
    private final AtomicBoolean isBroken = new AtomicBoolean();

    private interface Step<T> {
        T run() throws IOException;
    }

    WatchedResponse(ClientHttpResponse response, Runnable onBreak) {
        this.response = response;
        this.onBreak = onBreak;
    }

    @Override
    public HttpStatusCode getStatusCode() throws IOException {
        return response.getStatusCode();
    }

    @Override
    public String getStatusText() throws IOException {
        return response.getStatusText();
    }

    @Override
    public HttpHeaders getHeaders() {
        return response.getHeaders();
    }

    @Override
    public InputStream getBody() throws IOException {
        return new FilterInputStream(watch(response::getBody)) {
            @Override
            public int read() throws IOException {
                return watch(in::read);
            }

            @Override
            public int read(byte[] into, int offset, int length) throws IOException {
                return watch(() -> in.read(into, offset, length));
            }
        };
    }

    @Override
    public void close() {
        response.close();
    }

    private <T> T watch(Step<T> step) throws IOException {
        try {
            return step.run();
        } catch (IOException e) {
            if (!isBroken.getAndSet(true)) {
                onBreak.run();
            }
            throw e;
        }
    }
}
