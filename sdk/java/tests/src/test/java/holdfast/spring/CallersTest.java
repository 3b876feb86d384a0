package holdfast.spring;

import static org.assertj.core.api.Assertions.assertThat;

import com.nimbusds.jose.jwk.source.ImmutableSecret;
import holdfast.Envelope;
import holdfast.HoldfastClient;
import holdfast.internal.Json;
import holdfast.internal.Logged;
import holdfast.junit.HoldfastExtension;
import holdfast.servlet.IdempotencyFilter;
import holdfast.support.ProtectedServlet;
import holdfast.support.ScriptedServer;
import jakarta.servlet.Filter;
import java.nio.file.Path;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.atomic.AtomicInteger;
import javax.crypto.SecretKey;
import javax.crypto.spec.SecretKeySpec;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.api.io.TempDir;
import org.springframework.security.authentication.ProviderManager;
import org.springframework.security.oauth2.jose.jws.MacAlgorithm;
import org.springframework.security.oauth2.jwt.JwsHeader;
import org.springframework.security.oauth2.jwt.JwtClaimsSet;
import org.springframework.security.oauth2.jwt.JwtEncoderParameters;
import org.springframework.security.oauth2.jwt.NimbusJwtDecoder;
import org.springframework.security.oauth2.jwt.NimbusJwtEncoder;
import org.springframework.security.oauth2.server.resource.authentication.JwtAuthenticationProvider;
import org.springframework.security.oauth2.server.resource.web.authentication.BearerTokenAuthenticationFilter;
import org.springframework.security.web.DefaultSecurityFilterChain;
import org.springframework.security.web.FilterChainProxy;
import org.springframework.security.web.authentication.AnonymousAuthenticationFilter;
import org.springframework.security.web.servletapi.SecurityContextHolderAwareRequestFilter;

/** Who gets the response of a key, behind the filters with which Spring Security verifies a JWT. */
@ExtendWith(HoldfastExtension.class)
class CallersTest {
    private static final SecretKey SECRET = new SecretKeySpec(new byte[32], "HmacSHA256");

    @RegisterExtension
    final Logged logged = new Logged();

    @TempDir
    Path folder;

    private final AtomicInteger runs = new AtomicInteger();

    @Test
    void aUserGetsItsReplayWithARenewedTokenAndOthersHaveKeysOfTheirOwn(HoldfastClient client) throws Exception {
        try (var service = serve(IdempotencyFilter.builder(client))) {
            assertThat(post(service, "sub", "ada")).isEqualTo("executed 1");
            assertThat(post(service, "sub", "ada")).isEqualTo("replayed 1");
            assertThat(post(service, "sub", "bob")).isEqualTo("executed 2");
            assertThat(post(service)).isEqualTo("executed 3");
        }
    }

    @Test
    void aUserWhoActsForTwoAccountsIsRefusedForTheSecond(HoldfastClient client) throws Exception {
        try (var service = serve(IdempotencyFilter.builder(client))) {
            assertThat(post(service, "sub", "ada", "org_id", "acme")).isEqualTo("executed 1");
            assertThat(post(service, "sub", "ada", "org_id", "acme")).isEqualTo("replayed 1");
            assertThat(post(service, "sub", "ada", "org_id", "other")).isEqualTo("other-caller");
        }
    }

    @Test
    void theOptionNamesTheCallerAndChangesNoKey(HoldfastClient client) throws Exception {
        var named = IdempotencyFilter.builder(client)
                .endpoint(request -> "named")
                .caller(request -> request.getHeader("x-auth-token").split("-")[0]);
        try (var service = serve(named);
                var unnamed = serve(IdempotencyFilter.builder(client).endpoint(request -> "named"))) {
            assertThat(send(service, "x-auth-token", "ada-1")).isEqualTo("executed 1");
            assertThat(send(service, "x-auth-token", "ada-2")).isEqualTo("replayed 1");
            assertThat(send(unnamed, "x-auth-token", "ada-1")).isEqualTo("replayed 1");
            assertThat(send(unnamed, "x-auth-token", "ada-2")).isEqualTo("other-caller");
            assertThat(send(service, "x-auth-token", "bob-1")).isEqualTo("other-caller");
            assertThat(send(service, "x-auth-token", "-1")).isEqualTo("other-caller");
            assertThat(logged.text())
                    .containsOnlyOnce("belongs to another caller")
                    .contains("x-auth-token")
                    .doesNotContain("ada-");
        }
    }

    @Test
    void aQuestionOfTheStoreIsAnsweredOnceWithTheSameNonce() throws Exception {
        var question = Envelope.json(200, "{\"outcome\":\"other_caller\",\"digest_fields\":[\"x-auth-token\"]}");
        try (var node = new ScriptedServer(
                        request -> request.target().equals("/v1/reserve") ? question : request.forward());
                var client = HoldfastClient.builder(node.url()).build();
                var service = serve(IdempotencyFilter.builder(client))) {
            assertThat(send(service, "x-auth-token", "ada")).isEqualTo("other-caller");
            List<Json> reserves = node.received("/v1/reserve").stream()
                    .map(request -> Json.parse(request.body()))
                    .toList();
            assertThat(reserves)
                    .extracting(
                            reserve -> reserve.get("sender").get("joint_digest").isNull())
                    .containsExactly(true, false);
            assertThat(reserves.get(1).get("nonce")).isEqualTo(reserves.get(0).get("nonce"));
        }
    }

    private ProtectedServlet serve(IdempotencyFilter.Builder filter) throws Exception {
        var verifier = new JwtAuthenticationProvider(
                NimbusJwtDecoder.withSecretKey(SECRET).build());
        var principal = new SecurityContextHolderAwareRequestFilter();
        principal.afterPropertiesSet();
        Filter security = new FilterChainProxy(new DefaultSecurityFilterChain(
                request -> true,
                new BearerTokenAuthenticationFilter(new ProviderManager(verifier)),
                principal,
                new AnonymousAuthenticationFilter("anonymous")));
        return new ProtectedServlet(
                folder,
                (request, response) -> response.getWriter().print(runs.incrementAndGet()),
                security,
                filter.build());
    }

    /** Takes the names and values of the claims of a new token. Without any, the caller is anonymous. */
    private static String post(ProtectedServlet service, Object... claims) throws Exception {
        if (claims.length == 0) {
            return send(service);
        }
        Map<String, Object> members = Json.object(claims);
        var all = JwtClaimsSet.builder().id(UUID.randomUUID().toString()).claims(set -> set.putAll(members));
        var parameters =
                JwtEncoderParameters.from(JwsHeader.with(MacAlgorithm.HS256).build(), all.build());
        String token = new NimbusJwtEncoder(new ImmutableSecret<>(SECRET))
                .encode(parameters)
                .getTokenValue();
        return send(service, "authorization", "Bearer " + token);
    }

    private static String send(ProtectedServlet service, String... headers) throws Exception {
        Envelope response = service.post("/", "k", new byte[1], headers);
        return response.header("idempotency-status")
                .map(status -> status + " " + response.text())
                .orElseGet(() -> Json.parse(response.body()).get("code").text());
    }
}
