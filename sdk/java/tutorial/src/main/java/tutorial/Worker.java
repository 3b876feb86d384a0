package tutorial;

import static java.util.concurrent.TimeUnit.SECONDS;

import holdfast.Claim;
import holdfast.Envelope;
import holdfast.HoldfastClient;
import holdfast.KeyRecord.State;
import holdfast.KeySummary;
import holdfast.NotExecutedException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse.BodyHandlers;
import java.util.Map;
import tools.jackson.databind.JsonNode;
import tools.jackson.databind.json.JsonMapper;

/** Asks the bank about each held key, and records the answer. */
public class Worker {
    private static final JsonMapper JSON = new JsonMapper();
    private static final HttpClient HTTP = HttpClient.newHttpClient();

    public static void main(String[] args) {
        try (var client =
                HoldfastClient.builder("127.0.0.1:7400").tenant("shop").build()) {
            for (KeySummary held : client.listKeys(State.OUTCOME_UNKNOWN, "POST /charges")) {
                // Closing a claim without a verdict leaves the key held.
                try (Claim claim = client.claim(held.key(), "bank-check").orElse(null)) {
                    if (claim != null) {
                        System.out.println(claim.key() + ": " + resolve(claim, askBank(claim)));
                    }
                } catch (NotExecutedException limited) {
                    System.err.println(held.key() + ": skipped, " + limited.outcome());
                }
            }
        }
    }

    static String resolve(Claim claim, JsonNode answer) {
        String state = answer.path("state").stringValue("unknown");
        if (state.equals("charged") && answer.path("charge").isString()) {
            claim.complete(Envelope.json(201, JSON.writeValueAsString(Map.of("charge", answer.get("charge")))));
            return "charged";
        }
        if (state.equals("cancelled")) {
            return claim.resolveNotExecuted("cancelled") ? "not charged" : "taken over";
        }
        return "unknown, stays held";
    }

    static JsonNode askBank(Claim claim) {
        String token = claim.fencingToken().toString();
        var request = HttpRequest.newBuilder(URI.create("http://127.0.0.1:8082/inquiries"))
                .header("content-type", "application/json")
                .POST(BodyPublishers.ofString(
                        JSON.writeValueAsString(Map.of("reference", claim.key(), "token", token))));
        try {
            var response =
                    HTTP.sendAsync(request.build(), BodyHandlers.ofString()).get(5, SECONDS);
            return response.statusCode() == 200 ? JSON.readTree(response.body()) : JSON.missingNode();
        } catch (Exception unreachableOrUnreadable) {
            return JSON.missingNode();
        }
    }
}
