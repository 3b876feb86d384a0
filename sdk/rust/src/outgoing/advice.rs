//! What a response says about sending its request again.

use std::time::Duration;

use http::header::RETRY_AFTER;
use http::{HeaderMap, StatusCode};

use crate::http::{imf_fixdate, single_header};

/// How long to wait at least before a resend; `None` if the response invites none.
pub(super) fn retry_delay(status: StatusCode, headers: &HeaderMap, now_unix_ms: u64) -> Option<Duration> {
    let invites_retry = match (status.as_u16(), single_header(headers, "stripe-should-retry")) {
        (..400, _) | (_, Some("false")) => false,
        (_, Some("true")) => true,
        _ if is_stored(headers) => false,
        // A 409 or 423 of the application is an answer. That of a key in progress says when to come back.
        (409 | 423, _) => headers.contains_key(RETRY_AFTER),
        (status, _) => matches!(status, 408 | 425 | 429 | 500 | 502..=504),
    };
    let requested = single_header(headers, RETRY_AFTER.as_str()).unwrap_or_default().trim();
    let until_date = || Some(Duration::from_millis(imf_fixdate(requested)?.saturating_sub(now_unix_ms)));
    invites_retry.then(|| requested.parse().ok().map(Duration::from_secs).or_else(until_date).unwrap_or_default())
}

/// Whether the response leaves open if its request was executed.
pub(super) fn is_open(status: StatusCode, headers: &HeaderMap) -> bool {
    // `outcome-unknown` has this header, and no status of its own.
    let is_held = status == StatusCode::CONFLICT && headers.contains_key("stripe-should-retry");
    let is_in_progress = matches!(status.as_u16(), 409 | 423) && headers.contains_key(RETRY_AFTER);
    // A stored failure is no answer either: under a new key its work could happen twice.
    let is_failure = status.is_server_error() || status == StatusCode::REQUEST_TIMEOUT;
    // A provider's 402 that the service passes on is a failure too. The first header says that it is stored, the
    // second that its key is held.
    let is_unknown =
        headers.contains_key("idempotency-outcome") || single_header(headers, "idempotency-status") == Some("unknown");
    is_in_progress || is_failure || is_unknown || is_held
}

/// Every resend gets the same response.
pub(super) fn is_stored(headers: &HeaderMap) -> bool {
    single_header(headers, "idempotent-replayed") == Some("true")
        || single_header(headers, "idempotency-status") == Some("executed")
}

#[cfg(test)]
mod tests {
    use http::HeaderName;

    use super::*;

    #[test]
    fn the_first_rule_that_applies_decides() {
        for (status, lines, seconds) in [
            (201, "stripe-should-retry: true", None),
            (400, "stripe-should-retry: true", Some(0)),
            (503, "stripe-should-retry: false", None),
            (500, "idempotent-replayed: true", None),
            (500, "idempotency-status: executed", None),
            (409, "", None),
            (409, "retry-after: 2", Some(2)),
            (429, "retry-after: Thu, 01 Jan 1970 00:00:09 GMT", Some(8)),
            (504, "retry-after: soon", Some(0)),
            (501, "", None),
        ] {
            let line =
                lines.split_once(": ").map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap()));
            let delay = retry_delay(StatusCode::from_u16(status).unwrap(), &line.into_iter().collect(), 1_000);
            assert_eq!(delay, seconds.map(Duration::from_secs), "{status} {lines}");
        }
    }

    #[test]
    fn a_response_whose_key_is_held_is_open_with_any_status() {
        for status in [StatusCode::UNAUTHORIZED, StatusCode::PAYMENT_REQUIRED, StatusCode::FORBIDDEN] {
            for (value, expected) in [("unknown", true), ("executed", false)] {
                let line = (HeaderName::from_static("idempotency-status"), value.parse().unwrap());
                assert_eq!(is_open(status, &HeaderMap::from_iter([line])), expected, "{status} {value}");
            }
        }
    }
}
