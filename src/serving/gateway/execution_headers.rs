//! Headers that describe the execution to the upstream, so that it can refuse outdated attempts, detect an earlier one,
//! and take part in traces.

use holdfast_client::client::FencingToken;
use holdfast_client::http::FENCING_TOKEN;
use holdfast_client::layer::{CorrelationId, Execution};
use http::header::CONNECTION;
use http::{HeaderMap, HeaderName, HeaderValue};

use super::route::Route;
use super::route_keys::{RouteKeys, UpstreamKey};

const KEY: HeaderName = HeaderName::from_static("idempotency-key");
const STORED_KEY: HeaderName = HeaderName::from_static("holdfast-key");
const ATTEMPT: HeaderName = HeaderName::from_static("holdfast-attempt");
const POSSIBLE_DUPLICATE: HeaderName = HeaderName::from_static("holdfast-possible-duplicate");
const CORRELATION_ID: HeaderName = HeaderName::from_static("correlation-id");
const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

/// Adds the headers of an execution. `random` provides correlation and trace identifiers if the client sent none.
pub(super) fn add_execution_headers(headers: &mut HeaderMap, execution: &Execution, random: [u8; 24]) {
    let info = ExecutionInfo {
        key: execution.key(),
        fencing: execution.fencing(),
        attempt: execution.attempt(),
        possible_duplicate: execution.possible_duplicate(),
    };
    info.write(headers, random);
}

/// The correlation id that [`add_execution_headers`] makes of `random`. It is also the id of the trace.
pub(super) fn correlation_id(random: [u8; 24]) -> CorrelationId {
    CorrelationId(format!("{:032x}", number(random.split_at(16).0)))
}

fn number(bytes: &[u8]) -> u128 {
    bytes.iter().fold(0, |number, byte| (number << 8) | u128::from(*byte))
}

/// Sets `Idempotency-Key` as the route says, after [`add_execution_headers`].
pub(super) fn set_idempotency_key(headers: &mut HeaderMap, route: &Route, has_body: bool) {
    let was_sent = headers.contains_key(KEY);
    let keeps_sent =
        route.settings.upstream_key == Some(UpstreamKey::Sent) || was_sent && route.keys == RouteKeys::default();
    if let Some(stored) = headers.get(STORED_KEY).cloned().filter(|_| !keeps_sent) {
        headers.insert(KEY, stored);
    }
    if has_body || route.settings.upstream_idempotent {
        return;
    }
    // Go, and so Traefik, sends a request with one of these headers and without a body again if its connection breaks. So
    // they are marked as headers that a proxy has to remove (RFC 9110 section 7.6.1). HTTP/2 has no such mark.
    for name in [KEY, HeaderName::from_static("x-idempotency-key")] {
        if route.settings.http2 {
            headers.remove(name);
        } else if headers.contains_key(&name) {
            headers.append(CONNECTION, HeaderValue::from_name(name));
        }
    }
}

/// The data of an execution that the headers contain.
struct ExecutionInfo<'a> {
    key: &'a str,
    fencing: FencingToken,
    attempt: u32,
    possible_duplicate: bool,
}

impl ExecutionInfo<'_> {
    fn write(&self, headers: &mut HeaderMap, random: [u8; 24]) {
        let mut put = |name: HeaderName, value: String| {
            if let Ok(value) = HeaderValue::try_from(value) {
                headers.insert(name, value);
            }
        };
        put(STORED_KEY, format!("\"{}\"", self.key.replace('\\', "\\\\").replace('"', "\\\"")));
        put(FENCING_TOKEN, self.fencing.to_string());
        put(ATTEMPT, self.attempt.to_string());
        if self.possible_duplicate {
            put(POSSIBLE_DUPLICATE, "true".to_owned());
        }
        let (CorrelationId(trace), span) = (correlation_id(random), number(random.split_at(16).1));
        // W3C Trace Context: version 00, not sampled. Values of the client are kept.
        let made = [(TRACEPARENT, format!("00-{trace}-{span:016x}-00")), (CORRELATION_ID, trace)];
        for (name, value) in made {
            if !headers.contains_key(&name)
                && let Ok(value) = HeaderValue::try_from(value)
            {
                headers.insert(name, value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers_after(possible_duplicate: bool, before: &[(&'static str, &'static str)]) -> String {
        let mut headers: HeaderMap = before
            .iter()
            .map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)))
            .collect();
        let fencing = FencingToken { epoch: 3, sequence: 9 };
        let info = ExecutionInfo { key: "k-1", fencing, attempt: 2, possible_duplicate };
        info.write(&mut headers, std::array::from_fn(|at| u8::try_from(at).unwrap_or_default()));
        let mut lines: Vec<String> = headers
            .iter()
            .map(|(name, value)| format!("{name}: {}", value.to_str().expect("ASCII header value")))
            .collect();
        lines.sort();
        lines.join(" | ")
    }

    #[test]
    fn an_upstream_gets_the_headers_of_its_execution() {
        assert_eq!(
            headers_after(true, &[("holdfast-attempt", "77")]),
            "correlation-id: 000102030405060708090a0b0c0d0e0f | holdfast-attempt: 2 | holdfast-fencing-token: 3.9 | \
             holdfast-key: \"k-1\" | holdfast-possible-duplicate: true | \
             traceparent: 00-000102030405060708090a0b0c0d0e0f-1011121314151617-00"
        );
    }

    #[test]
    fn headers_of_the_client_are_kept() {
        let client = [("idempotency-key", "k-1"), ("correlation-id", "order-7"), ("traceparent", "00-a-b-01")];
        assert_eq!(
            headers_after(false, &client),
            "correlation-id: order-7 | holdfast-attempt: 2 | holdfast-fencing-token: 3.9 | holdfast-key: \"k-1\" | \
             idempotency-key: k-1 | traceparent: 00-a-b-01"
        );
    }
}
