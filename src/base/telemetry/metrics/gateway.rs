//! Metrics of a gateway, and its page. They are not on the page of a node, and those of a node are not on this one.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use super::catalog::Kind::{Counter as CounterKind, Gauge, Histogram as HistogramKind};
use super::catalog::{LATENCIES, Metric};
use super::exposition::Page;
use super::instruments::{Counter, Histogram};
use super::label_sets::{LABEL_SET_LIMITS, LabelSets};
use super::{process, security, spans};

super::catalog::table! {
    "Requests" {
        REQUESTS = CounterKind, "holdfast_gateway_requests_total" ["route" "verdict"]
            "Requests that had a route, by verdict: that of the layer, passed for requests that the layer does not handle, the code of the gateway's own response, or caller-gone. The number of label sets is limited.";
        CLIENT_REQUESTS = CounterKind, "holdfast_gateway_client_requests_total" ["client_version" "verdict"]
            "The same requests, by the first word of the client's User-Agent, or of the policy's client_header. The number of label sets is limited.";
        REFUSED = CounterKind, "holdfast_gateway_refused_total" ["code"]
            "Requests that were refused before they had a route, by code.";
        DURATION = HistogramKind(LATENCIES), "holdfast_gateway_request_duration_seconds" []
            "Duration of requests that had a route, from the head of the request to the head of the response.";
        IN_FLIGHT = Gauge, "holdfast_gateway_in_flight" []
            "Requests that wait for the head of their response.";
        HELD_BYTES = Gauge, "holdfast_gateway_held_bytes" []
            "Bytes in memory of the bodies of protected requests and of their responses. Each of the two may use max_held_bytes; requests beyond that are counted with the verdict gateway-overloaded.";
        TUNNELS = Gauge, "holdfast_gateway_tunnels" []
            "WebSockets that are open or being opened. The maximum is max_tunnels.";
        OBSERVED = CounterKind, "holdfast_gateway_observed_total" ["endpoint" "verdict"]
            "Requests in the stage observe, by endpoint and by the verdict that they would have got; unseen if the limit of observed requests was reached, or if the service did not read the request.";
        RETRY_SUCCEEDED = CounterKind, "holdfast_gateway_retry_success_after_timeout_total" []
            "Responses for keys whose earlier call at this gateway ended without one, because the caller disconnected, the upstream timed out or the connection broke. The last 16,384 such keys are remembered.";
    }
    "Upstreams" {
        TRIES = CounterKind, "holdfast_gateway_upstream_tries_total" ["route" "try"]
            "Requests that were sent to an upstream, for the first time or again.";
        FAILURES = CounterKind, "holdfast_gateway_upstream_failures_total" ["route" "failure"]
            "Tries that failed: unsent (nothing was written or processed), broken (the connection broke), timed-out, answered (with a 502, 503 or 504 that may be tried again), or request (the client's body ended early).";
        DEFECTS = CounterKind, "holdfast_gateway_response_defects_total" ["route" "defect"]
            "Responses that violate HTTP and were forwarded all the same: folded (a header over several lines, joined), spaced-name (whitespace before a colon, removed), invalid-line (a line that is not a header, removed), two-lengths (a Content-Length beside chunks, removed), or unreadable (only the status and some headers are kept).";
        EXHAUSTED = CounterKind, "holdfast_gateway_retry_budget_exhausted_total" ["route"]
            "Failed tries that were not sent again because the route's retry budget was used up.";
        UPSTREAM_IN_FLIGHT = Gauge, "holdfast_gateway_upstream_in_flight" ["route"]
            "Requests and responses of an upstream that are in progress.";
        UPSTREAM_SERVES = Gauge, "holdfast_gateway_upstream_serves" ["route" "address"]
            "1 for an address that gets requests, 0 for one that refused connections or is unhealthy.";
    }
    "Store" {
        STORE_REACHABLE = Gauge, "holdfast_gateway_store_reachable" []
            "1 if the last request for the store's policies succeeded, else 0.";
        POLICY_REVISION = Gauge, "holdfast_gateway_policy_revision" []
            "Revision of the store's policies that the gateway applies. Not shown while it has none.";
    }
}

/// Gauges of a route.
#[derive(Debug)]
pub(crate) struct RouteGauges {
    /// Name of the route.
    pub route: String,
    /// Number of its requests in flight.
    pub in_flight: usize,
    /// Its addresses, and whether each gets requests.
    pub addresses: Vec<(String, bool)>,
}

/// Current values of the gauges.
#[derive(Debug)]
pub(crate) struct GatewayGauges {
    /// All routes.
    pub routes: Vec<RouteGauges>,
    /// Bytes of request and response bodies in memory.
    pub held_bytes: usize,
    /// Number of open WebSockets.
    pub tunnels: usize,
    /// Whether the store answered the last request for policies.
    pub store_reachable: bool,
    /// Revision of the policies, if the gateway has any.
    pub policy_revision: Option<u32>,
}

static REQUEST_DURATIONS: Histogram = Histogram::new(LATENCIES);
static REQUESTS_IN_FLIGHT: AtomicI64 = AtomicI64::new(0);
static RETRY_SUCCESSES: Counter = Counter::new();

/// Label sets with two labels. The first one has the role that the tenant has in metrics of a node.
type LabelPairs = LazyLock<LabelSets<2, 1>>;

static BY_ROUTE: LabelPairs = LazyLock::new(|| LabelSets::new(&REQUESTS, [true, false], LABEL_SET_LIMITS));
static BY_CLIENT: LabelPairs = LazyLock::new(|| LabelSets::new(&CLIENT_REQUESTS, [true, false], LABEL_SET_LIMITS));
static BY_TRY: LabelPairs = LazyLock::new(|| LabelSets::new(&TRIES, [true, false], LABEL_SET_LIMITS));
static BY_FAILURE: LabelPairs = LazyLock::new(|| LabelSets::new(&FAILURES, [true, false], LABEL_SET_LIMITS));
static BY_DEFECT: LabelPairs = LazyLock::new(|| LabelSets::new(&DEFECTS, [true, false], LABEL_SET_LIMITS));
static BY_OBSERVED: LabelPairs = LazyLock::new(|| LabelSets::new(&OBSERVED, [true, false], LABEL_SET_LIMITS));
static BY_EXHAUSTED: LazyLock<LabelSets<1, 1>> = LazyLock::new(|| LabelSets::new(&EXHAUSTED, [true], LABEL_SET_LIMITS));
static BY_CODE: LazyLock<LabelSets<1, 1>> = LazyLock::new(|| LabelSets::new(&REFUSED, [false], LABEL_SET_LIMITS));

/// Changes the number of requests in flight that have a route: 1 or -1.
pub(crate) fn add_gateway_in_flight(more: i64) {
    REQUESTS_IN_FLIGHT.fetch_add(more, Ordering::Relaxed);
}

/// Counts a request with a route, by its verdict.
pub(crate) fn count_gateway_request(route: &str, client_version: &str, verdict: &str, took: Duration) {
    REQUEST_DURATIONS.observe_duration(took);
    BY_ROUTE.increment([route, verdict]);
    BY_CLIENT.increment([client_version, verdict]);
}

/// Counts a request that was refused before it had a route.
pub(crate) fn count_gateway_refusal(code: &str) {
    BY_CODE.increment([code]);
}

/// Counts a request in the stage `observe`, by the verdict that it would have got.
pub(crate) fn count_gateway_observed(endpoint: &str, verdict: &str) {
    BY_OBSERVED.increment([endpoint, verdict]);
}

/// Counts a response for a key whose earlier call got none.
pub(crate) fn count_gateway_retry_success() {
    RETRY_SUCCESSES.increment();
}

/// Counts a request that was sent to an upstream.
pub(crate) fn count_upstream_try(route: &str, again: bool) {
    BY_TRY.increment([route, if again { "again" } else { "first" }]);
}

/// Counts a failed try.
pub(crate) fn count_upstream_failure(route: &str, failure: &str) {
    BY_FAILURE.increment([route, failure]);
}

/// Counts a defect in a response.
pub(crate) fn count_response_defect(route: &str, defect: &str) {
    BY_DEFECT.increment([route, defect]);
}

/// Counts a retry that was not made because the retry budget was exhausted.
pub(crate) fn count_retry_budget_exhausted(route: &str) {
    BY_EXHAUSTED.increment([route]);
}

/// Writes the page of a gateway.
pub(crate) fn write_gateway(page: &mut Page, gauges: &GatewayGauges) {
    for sets in [&BY_ROUTE, &BY_CLIENT, &BY_TRY, &BY_FAILURE, &BY_DEFECT, &BY_OBSERVED] {
        sets.write(page);
    }
    for sets in [&BY_CODE, &BY_EXHAUSTED] {
        sets.write(page);
    }
    page.metric(&DURATION).histogram(&[], &REQUEST_DURATIONS);
    page.single_sample(&IN_FLIGHT, REQUESTS_IN_FLIGHT.load(Ordering::Relaxed));
    page.single_sample(&HELD_BYTES, gauges.held_bytes);
    page.single_sample(&TUNNELS, gauges.tunnels);
    page.single_sample(&RETRY_SUCCEEDED, RETRY_SUCCESSES.get());
    let mut samples = page.metric(&UPSTREAM_IN_FLIGHT);
    for RouteGauges { route, in_flight, .. } in &gauges.routes {
        samples.value(&[route], in_flight);
    }
    let mut samples = page.metric(&UPSTREAM_SERVES);
    for RouteGauges { route, addresses, .. } in &gauges.routes {
        for (address, serves) in addresses {
            samples.value(&[route, address], u8::from(*serves));
        }
    }
    page.single_sample(&STORE_REACHABLE, u8::from(gauges.store_reachable));
    let mut samples = page.metric(&POLICY_REVISION);
    if let Some(revision) = gauges.policy_revision {
        samples.value(&[], revision);
    }
    security::write_tls(page);
    spans::write(page);
    process::write(page);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_of_a_gateway_has_every_metric_of_its_table_once() {
        count_gateway_request("POST /a", "acme/1", "executed", Duration::from_millis(3));
        count_gateway_refusal("route-unknown");
        count_upstream_try("POST /a", false);
        count_upstream_failure("POST /a", "unsent");
        count_response_defect("POST /a", "folded");
        count_retry_budget_exhausted("POST /a");
        count_gateway_observed("POST /a", "executed");
        let mut page = Page::default();
        let addresses = vec![("127.0.0.1:1".to_owned(), false)];
        let gauges = GatewayGauges {
            routes: vec![RouteGauges { route: "POST /a".to_owned(), in_flight: 2, addresses }],
            held_bytes: 3,
            tunnels: 1,
            store_reachable: true,
            policy_revision: Some(7),
        };
        write_gateway(&mut page, &gauges);
        let text = page.finish();
        for metric in SECTIONS.iter().flat_map(|section| section.metrics) {
            assert_eq!(text.matches(&format!("# TYPE {} ", metric.name)).count(), 1, "{}", metric.name);
            let name = if metric.kind.name() == "histogram" {
                format!("\n{}_count", metric.name)
            } else {
                format!("\n{}", metric.name)
            };
            assert!(text.contains(&name), "{} has no sample", metric.name);
        }
        assert!(
            text.contains("holdfast_gateway_upstream_serves{route=\"POST /a\",address=\"127.0.0.1:1\"} 0\n"),
            "{text}"
        );
    }
}
