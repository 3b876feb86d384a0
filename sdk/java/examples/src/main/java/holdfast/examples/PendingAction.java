package holdfast.examples;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.DataInputStream;
import java.io.DataOutputStream;
import java.io.File;
import java.io.FileInputStream;
import java.io.FileOutputStream;
import java.io.IOException;
import java.util.UUID;
import java.util.regex.Pattern;
import okhttp3.MediaType;
import okhttp3.OkHttpClient;
import okhttp3.Request;
import okhttp3.RequestBody;
import okhttp3.Response;

/**
 * An action of the user in an Android app, such as a payment, from before its first send until its final answer. It
 * needs only OkHttp.
 *
 * <p>Keep one object for each action's file, in {@code getNoBackupFilesDir()}: a restored backup would send the action
 * again. Call {@link #begin} at the user's tap. Call {@link #send} after that, at each start of the app, and after a
 * growing pause while it returns {@code PENDING}, as a worker of WorkManager does. Both block.
 */
public final class PendingAction {
    /** Keep it below the time for which the service keeps keys. After that it would execute the action again. */
    private static final long MAX_AGE_MS = 23 * 60 * 60 * 1000;

    private static final MediaType JSON = MediaType.get("application/json");
    private static final Pattern OPEN_PROBLEM = Pattern.compile("\"code\"\\s*:\\s*\"(outcome-unknown|in-progress)\"");

    private final File file;
    private final OkHttpClient http;

    /** What is left of the action after a send. */
    public enum State {
        NONE,
        /** It may have been executed. Do not show a failure. */
        PENDING,
        /** It is no longer sent. Look up whether it was executed, then call {@link #forget}. */
        TOO_OLD
    }

    /** Saves or shows the final answer, which may be an error. After a crash it can get the same one again. */
    public interface Receiver {
        void accept(int status, String body);
    }

    /** Add credentials in an interceptor of the client, so that they are current and stay out of the file. */
    public PendingAction(File file, OkHttpClient http) {
        this.file = file;
        this.http = http;
    }

    /** Stores the action with a new key. Returns false if one is pending, which keeps its own key and body. */
    public synchronized boolean begin(String url, String json) throws IOException {
        if (file.exists()) {
            return false;
        }
        // A crash during the write must not leave half an action.
        File draft = new File(file.getPath() + ".new");
        try (FileOutputStream stream = new FileOutputStream(draft)) {
            DataOutputStream out = new DataOutputStream(stream);
            byte[] body = json.getBytes(UTF_8);
            out.writeLong(System.currentTimeMillis());
            out.writeUTF(UUID.randomUUID().toString());
            out.writeUTF(url);
            out.writeInt(body.length);
            out.write(body);
            stream.getFD().sync();
        }
        if (!draft.renameTo(file)) {
            throw new IOException("the action was not stored in " + file);
        }
        return true;
    }

    /** Sends the pending action, if there is one. Throws only if the file fails. */
    public synchronized State send(Receiver receiver) throws IOException {
        if (!file.exists()) {
            return State.NONE;
        }
        Request.Builder request = new Request.Builder();
        try (DataInputStream in = new DataInputStream(new FileInputStream(file))) {
            if (System.currentTimeMillis() - in.readLong() > MAX_AGE_MS) {
                return State.TOO_OLD;
            }
            // OkHttp silently sends a request again if its connection breaks. The key is part of the request, so that
            // send has it too. A network interceptor that makes keys would give each send a new one.
            request.header("Idempotency-Key", in.readUTF()).url(in.readUTF());
            byte[] body = new byte[in.readInt()];
            in.readFully(body);
            request.post(RequestBody.create(body, JSON));
        }
        try (Response response = http.newCall(request.build()).execute()) {
            String body = response.body().string();
            if (!isFinal(response, body)) {
                return State.PENDING;
            }
            receiver.accept(response.code(), body);
        } catch (IOException noAnswer) {
            return State.PENDING;
        }
        forget();
        return State.NONE;
    }

    public synchronized void forget() throws IOException {
        if (!file.delete() && file.exists()) {
            throw new IOException("the action was not removed from " + file);
        }
    }

    /** An answer is not final while it invites a retry, or leaves open whether the action was executed. */
    private static boolean isFinal(Response response, String body) {
        int status = response.code();
        String keyStatus = response.header("Idempotency-Status");
        // These refuse the caller, so they say nothing about an earlier send. The user signs in, and the retry runs.
        if (status == 401 || status == 407) {
            return false;
        }
        if ("executed".equals(keyStatus) || "true".equals(response.header("Idempotent-Replayed"))) {
            return true;
        }
        // A 403 that is not stored may refuse the caller too.
        if (status == 403 || status >= 500 || "unknown".equals(keyStatus) || invitesRetry(response)) {
            return false;
        }
        return (status != 409 && status != 423) || !OPEN_PROBLEM.matcher(body).find();
    }

    private static boolean invitesRetry(Response response) {
        int status = response.code();
        String advice = response.header("Stripe-Should-Retry");
        if ("true".equals(advice) || "false".equals(advice)) {
            return advice.equals("true");
        }
        return status == 409 || status == 423
                ? response.header("Retry-After") != null
                : status == 408 || status == 425 || status == 429;
    }
}
