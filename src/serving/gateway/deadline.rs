//! Lengthens the deadline that a caller sends with a granted call.
//!
//! A service cancels a call at its deadline, possibly after its effect, and the outcome would be lost for the retry. So
//! the end of the caller's patience is treated like its hang-up: the call continues, and its response is stored.
//! A route has to choose that, because some services refuse long deadlines, or work for as long as they allow.

use std::time::Duration;

use http::{HeaderMap, HeaderValue};

use super::route::Route;

const GRPC: &str = "grpc-timeout";
const CONNECT: &str = "connect-timeout-ms";
/// The largest number that `grpc-timeout` may have.
const MAX_GRPC_NUMBER: u64 = 99_999_999;

/// Raises the deadline of a granted call if its route says so, and warns once if the route does not say.
pub(super) fn apply(route: &Route, headers: &mut HeaderMap) {
    let Some((name, value)) = extended(headers, route.settings.upstream_timeout.duration()) else { return };
    match route.settings.extend_deadline {
        Some(true) => {
            headers.insert(name, value);
        }
        None if route.record_short_deadline() => tracing::warn!(
            route = route.name,
            "a protected call has a deadline below upstream_timeout. If the service cancels a call at its deadline, the \
             outcome is lost, and the retry runs flagged or is held: set extend_deadline = true on the route, or false \
             if the service needs its callers' deadlines"
        ),
        None | Some(false) => {}
    }
}

/// The header that raises the deadline of gRPC, gRPC-Web or Connect to `least`. A call without one gets none, and a longer
/// one stays, since a stream may need it. An invalid one is left for the service to refuse.
fn extended(headers: &HeaderMap, least: Duration) -> Option<(&'static str, HeaderValue)> {
    let seconds = least.as_secs().saturating_add(u64::from(least.subsec_nanos() > 0)).min(MAX_GRPC_NUMBER);
    let is_shorter = |name: &str, parse: fn(&str) -> Option<Duration>| {
        headers.get(name).and_then(|value| parse(value.to_str().ok()?)).is_some_and(|sent| sent < least)
    };
    if is_shorter(GRPC, grpc_timeout) {
        return Some((GRPC, HeaderValue::try_from(format!("{seconds}S")).ok()?));
    }
    let millis = |text: &str| text.parse().ok().map(Duration::from_millis);
    is_shorter(CONNECT, millis).then(|| (CONNECT, HeaderValue::from(seconds.saturating_mul(1_000))))
}

/// Parses a number that is followed by the letter of its unit.
fn grpc_timeout(text: &str) -> Option<Duration> {
    let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit = match unit {
        "H" => Duration::from_secs(3_600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(number.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LEAST: Duration = Duration::from_secs(120);

    fn extended(name: &'static str, sent: &str) -> String {
        let mut headers = HeaderMap::new();
        headers.insert(name, sent.parse().unwrap());
        if let Some((name, value)) = super::extended(&headers, LEAST) {
            headers.insert(name, value);
        }
        assert_eq!(headers.len(), 1);
        headers[name].to_str().unwrap().to_owned()
    }

    #[test]
    fn only_a_shorter_deadline_changes() {
        for (sent, expected) in
            [("2S", "120S"), ("1999873u", "120S"), ("2M", "2M"), ("1H", "1H"), ("", ""), ("2s", "2s")]
        {
            assert_eq!(extended("grpc-timeout", sent), expected);
        }
        assert_eq!(
            [extended("connect-timeout-ms", "2000"), extended("connect-timeout-ms", "500000")],
            ["120000", "500000"]
        );
    }

    proptest! {
        #[test]
        fn no_valid_deadline_stays_short_or_is_shortened(sent in "[0-9]{1,8}[HMSmun]") {
            let (before, after) = (grpc_timeout(&sent).unwrap(), grpc_timeout(&extended("grpc-timeout", &sent)).unwrap());
            prop_assert!(after >= before.max(LEAST));
        }
    }
}
