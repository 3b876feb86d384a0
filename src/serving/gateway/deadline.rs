//! Lengthens the deadline that a caller sends with a granted call.
//!
//! A service cancels a call at its deadline, possibly after its effect, and the outcome would be lost for the retry. So
//! the end of the caller's patience is treated like its hang-up: the call continues, and its response is stored.

use std::time::Duration;

use http::{HeaderMap, HeaderValue};

/// The largest number that `grpc-timeout` may have.
const MAX_GRPC_NUMBER: u64 = 99_999_999;

/// Raises the deadline of gRPC, gRPC-Web or Connect to `least`. A call without one gets none, and a longer one stays, since
/// a stream may need it. An invalid one is left for the service to refuse.
pub(super) fn extend_to(headers: &mut HeaderMap, least: Duration) {
    let seconds = least.as_secs().saturating_add(u64::from(least.subsec_nanos() > 0)).min(MAX_GRPC_NUMBER);
    let is_shorter = |value: &HeaderValue, parse: fn(&str) -> Option<Duration>| {
        value.to_str().ok().and_then(parse).is_some_and(|sent| sent < least)
    };
    if let Some(value) = headers.get_mut("grpc-timeout").filter(|value| is_shorter(value, grpc_timeout)) {
        *value = HeaderValue::try_from(format!("{seconds}S")).expect("digits and a letter are a header value");
    }
    let millis = |text: &str| text.parse().ok().map(Duration::from_millis);
    if let Some(value) = headers.get_mut("connect-timeout-ms").filter(|value| is_shorter(value, millis)) {
        *value = HeaderValue::from(seconds.saturating_mul(1_000));
    }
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
        extend_to(&mut headers, LEAST);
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
