package tutorial;

import com.standardwebhooks.Webhook;
import com.standardwebhooks.exceptions.EmptyWebhookSecretException;
import com.standardwebhooks.exceptions.WebhookVerificationException;
import holdfast.Execution;
import holdfast.servlet.IdempotencyFilter;
import holdfast.spring.HoldfastCustomizer;
import java.util.Map;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.http.HttpStatus;
import org.springframework.http.ResponseEntity;
import org.springframework.http.client.BufferingClientHttpRequestFactory;
import org.springframework.http.client.JdkClientHttpRequestFactory;
import org.springframework.util.Assert;
import org.springframework.util.MultiValueMap;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.RequestHeader;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestClient;
import org.springframework.web.server.ResponseStatusException;
import tools.jackson.databind.JsonNode;
import tools.jackson.databind.json.JsonMapper;

/** Charges each order once. The starter protects every POST with a key, as application.properties says. */
@RestController
@SpringBootApplication
public class Shop {
    record Order(int cents) {}

    record Payment(String reference, String token, int cents) {}

    record Charge(String charge) {}

    record Inquiry(String state, String charge) {}

    private final Webhook webhook;

    // This client never repeats a POST. Buffering gives the request a Content-Length.
    private final RestClient bank = RestClient.builder()
            .requestFactory(new BufferingClientHttpRequestFactory(new JdkClientHttpRequestFactory()))
            .baseUrl("http://127.0.0.1:8082")
            .build();

    Shop() throws EmptyWebhookSecretException {
        webhook = new Webhook(System.getenv("CHECK_SECRET"));
    }

    @Bean
    HoldfastCustomizer<IdempotencyFilter.Builder> keysPerUser() {
        // A real service takes the user from its authentication.
        return filter -> filter.scope(request -> request.getHeader("x-user-id"));
    }

    @PostMapping("/charges")
    ResponseEntity<Charge> charge(@RequestBody Order order) {
        Execution execution = Execution.current().orElseThrow();
        var payment = new Payment(execution.key(), execution.fencingToken().toString(), order.cents());
        var answer = bank.post().uri("/charges").body(payment).retrieve().toEntity(Charge.class);
        // Any other answer throws, which is a 500: the key is held until the check answers.
        Assert.state(answer.getStatusCode().value() == 201 && answer.getBody().charge() != null, "no charge confirmed");
        return ResponseEntity.status(201).body(answer.getBody());
    }

    /** Tells the store whether a held key has charged. */
    @PostMapping("/check")
    Map<String, Object> check(@RequestBody String body, @RequestHeader MultiValueMap<String, String> headers)
            throws WebhookVerificationException {
        webhook.verify(body, headers);
        JsonNode question = JsonMapper.shared().readTree(body);
        var asked = Map.of("reference", question.get("key"), "token", question.get("fencing_token"));
        Inquiry found = bank.post().uri("/inquiries").body(asked).retrieve().body(Inquiry.class);
        var response = Map.of("status", 201, "body", new Charge(found.charge()));
        return switch (found.state()) {
            case "charged" -> Map.of("verdict", "executed", "response", response);
            case "cancelled" -> Map.of("verdict", "not_executed");
            default -> throw new ResponseStatusException(HttpStatus.SERVICE_UNAVAILABLE);
        };
    }

    public static void main(String[] args) {
        SpringApplication.run(Shop.class, args);
        System.out.println("the shop listens on 127.0.0.1:8080");
    }
}
