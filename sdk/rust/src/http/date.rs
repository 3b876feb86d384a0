//! Dates in headers: writes RFC 3339, reads IMF-fixdate (RFC 9110 section 5.6.7).

use chrono::{DateTime, NaiveDateTime, SecondsFormat, Utc};

/// Formats milliseconds since the Unix epoch as RFC 3339 in UTC, truncated to whole seconds.
pub(super) fn rfc3339(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms).ok().and_then(DateTime::from_timestamp_millis);
    time.unwrap_or(DateTime::<Utc>::MAX_UTC).to_rfc3339_opts(SecondsFormat::Secs, true)
}

/// Parses an IMF-fixdate, such as `Sun, 06 Nov 1994 08:49:37 GMT`, into milliseconds since the Unix epoch. `None` for
/// other formats, and for dates before that epoch.
pub(crate) fn imf_fixdate(text: &str) -> Option<u64> {
    const FORMAT: &str = "%a, %d %b %Y %H:%M:%S GMT";
    // The parser alone would also take other letter cases and widths, which the other SDKs refuse.
    let time =
        NaiveDateTime::parse_from_str(text, FORMAT).ok().filter(|time| time.format(FORMAT).to_string() == text)?;
    u64::try_from(time.and_utc().timestamp_millis()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_dates() {
        for (unix_ms, written) in [
            (0, "1970-01-01T00:00:00Z"),
            (784_111_777_999, "1994-11-06T08:49:37Z"),
            (951_782_400_000, "2000-02-29T00:00:00Z"),
            (1_709_164_800_000, "2024-02-29T00:00:00Z"),
            (4_102_444_799_000, "2099-12-31T23:59:59Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00Z"),
        ] {
            assert_eq!(rfc3339(unix_ms), written);
        }
        assert_eq!(imf_fixdate("Sun, 06 Nov 1994 08:49:37 GMT"), Some(784_111_777_000));
        assert_eq!(imf_fixdate("Thu, 01 Jan 1970 00:00:00 GMT"), Some(0));
    }

    #[test]
    fn invalid_dates_are_none() {
        for text in [
            "",
            "Sun, 06 Nov 1994 08:49:37",
            "Mon, 06 Nov 1994 08:49:37 GMT",
            "Sun, 6 Nov 1994 08:49:37 GMT",
            "Sun, 06 nov 1994 08:49:37 GMT",
            "Sunday, 06-Nov-94 08:49:37 GMT",
            "Sun, 06 Nov 1994 24:00:00 GMT",
            "Sun, 06 Nov 1994 08:49:37 UTC",
            "Thu, 30 Feb 2023 00:00:00 GMT",
            "Wed, 31 Dec 1969 23:59:59 GMT",
            "Thu, 00 Jan 1970 00:00:00 GMT",
            "1994-11-06T08:49:37Z",
        ] {
            assert_eq!(imf_fixdate(text), None, "{text}");
        }
    }
}
