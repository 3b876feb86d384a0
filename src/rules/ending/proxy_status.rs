//! Reads whether a proxy states that it has never connected to the service (RFC 9209).
//!
//! Only the gateway asks. Behind middleware a handler has run, and has got such a header from another service.

/// The errors that end a request before it is written. Envoy also reports `connection_timeout` after it has reset a
/// request, and `destination_unavailable` after its last retry, so those two prove nothing.
const BEFORE_CONNECTION: [&str; 7] = [
    "connection_refused",
    "destination_ip_prohibited",
    "destination_ip_unroutable",
    "destination_not_found",
    "dns_error",
    "dns_timeout",
    "tls_certificate_error",
];

/// Whether the service has not got the request of a response with this status and these lines of `Proxy-Status`.
pub(crate) fn is_unsent<'a>(status: u16, lines: impl Iterator<Item = &'a [u8]>) -> bool {
    if status < 500 {
        return false;
    }
    let lines = Vec::from_iter(lines.map(String::from_utf8_lossy));
    let members = lines.iter().flat_map(|line| split(line, ','));
    let mut errors = members.filter_map(|member| Some((parameter(member, "error")?, parameter(member, "details"))));
    let is_before = |(error, details): (&str, Option<&str>)| {
        let details = details.unwrap_or_default();
        // Envoy's flag for its last retry. An earlier try may have reached the service.
        let has_retried = details.split([' ', ',', '"']).any(|word| word == "URX");
        let has_no_address = error == "destination_unavailable" && details.starts_with("\"no_healthy_upstream");
        (BEFORE_CONNECTION.contains(&error) || has_no_address) && !has_retried
    };
    errors.next().is_some_and(is_before) && errors.all(is_before)
}

fn parameter<'a>(member: &'a str, name: &str) -> Option<&'a str> {
    split(member, ';').skip(1).filter_map(|one| one.trim().strip_prefix(name)?.strip_prefix('=')).last()
}

/// Splits at a separator outside of quotes.
fn split(text: &str, separator: char) -> impl Iterator<Item = &str> {
    let (mut is_quoted, mut is_escaped) = (false, false);
    text.split(move |next| {
        is_quoted ^= next == '"' && !is_escaped;
        is_escaped = is_quoted && next == '\\' && !is_escaped;
        next == separator && !is_quoted
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Envoy's lines are built as in its `ProxyStatusUtils`.
    #[test]
    fn only_an_error_before_the_connection_shows_that_nothing_was_sent() {
        let is = |status, line: &str| is_unsent(status, line.split('\n').map(str::as_bytes));
        for line in [
            "nginx; error=connection_refused",
            "inner;error=dns_error, outer; received-status=502",
            r#"envoy; error=connection_refused; details="upstream_reset_before_response_started{a,b}; UF""#,
            r#"envoy; error=destination_unavailable; details="no_healthy_upstream; UH""#,
        ] {
            assert!(is(502, line) && is(503, line) && !is(200, line) && !is(404, line), "{line}");
        }
        for line in [
            "",
            "edge",
            "error=connection_refused",
            "edge; error=connection_refused_late",
            "edge; error=connection_terminated",
            "edge; error=http_response_timeout",
            "inner; error=connection_refused, outer; error=connection_terminated",
            "inner; error=connection_terminated\nouter; error=connection_refused",
            r#"edge; details="a \"; error=connection_refused; b""#,
            r#"envoy; error=connection_timeout; details="upstream_reset_before_response_started{local_reset}; LR""#,
            r#"envoy; error=destination_unavailable; details="via_upstream; URX""#,
            r#"envoy; error=connection_refused; details="upstream_reset_before_response_started{a}; UF,URX""#,
        ] {
            assert!(!is(503, line), "{line}");
        }
    }
}
