package tutorial;

import holdfast.Execution;
import holdfast.servlet.IdempotencyFilter;
import holdfast.spring.HoldfastCustomizer;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.http.ResponseEntity;
import org.springframework.http.client.BufferingClientHttpRequestFactory;
import org.springframework.http.client.JdkClientHttpRequestFactory;
import org.springframework.util.Assert;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestClient;

/** Charges each order once. The starter protects every POST, with the settings in application.properties. */
@RestController
@SpringBootApplication
public class Shop {
    record Order(int cents) {}

    record Payment(String reference, String token, int cents) {}

    record Charge(String charge) {}

    // This client never repeats a POST. Buffering gives the request a Content-Length.
    private final RestClient bank = RestClient.builder()
            .requestFactory(new BufferingClientHttpRequestFactory(new JdkClientHttpRequestFactory()))
            .baseUrl("http://127.0.0.1:8082")
            .build();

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
        // Any other answer throws, which is a 500: the outcome is unknown.
        Assert.state(answer.getStatusCode().value() == 201 && answer.getBody().charge() != null, "no charge confirmed");
        return ResponseEntity.status(201).body(answer.getBody());
    }

    public static void main(String[] args) {
        SpringApplication.run(Shop.class, args);
        System.out.println("the shop listens on 127.0.0.1:8080");
    }
}
