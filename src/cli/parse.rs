//! Parses durations, rates, sizes, times, fencing tokens and headers from the command line. Errors name a valid form.

use std::time::Duration;

use holdfast_client::proto::v1;

use crate::base::time::Span;
use crate::base::{clock, humanize};

/// The longest duration that is accepted: no run needs more than a week.
const MAX_DURATION: Duration = Duration::from_secs(7 * 24 * 3_600);
/// The highest rate that is accepted, per second: beyond it, the client machine is the bottleneck.
const MAX_RATE: f64 = 10_000_000.0;

/// Parses a duration such as `500ms`, `10s`, `2m`, `1h` or `3d`. The unit is required.
///
/// # Errors
/// When the text is not a duration, or is over a week.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    let duration = Duration::from_millis(text.parse::<Span>()?.ms());
    if duration > MAX_DURATION {
        return Err(format!("{text} is over a week (7d)"));
    }
    Ok(duration)
}

/// Parses events per second, such as `5000`, `5000/s` or `0.5/s`.
///
/// # Errors
/// When the text is not a positive number, or is over ten million.
pub(crate) fn rate(text: &str) -> Result<f64, String> {
    let number: f64 = text
        .strip_suffix("/s")
        .unwrap_or(text)
        .parse()
        .map_err(|_| format!("{text:?} is not a rate: write cycles per second, such as 5000 or 0.5/s"))?;
    if number.is_finite() && number > 0.0 && number <= MAX_RATE {
        return Ok(number);
    }
    Err(format!("a rate of {text} is out of bounds: write more than 0 and at most {MAX_RATE} per second"))
}

/// Parses a fraction from 0 to 1.
///
/// # Errors
/// When the text is not such a number.
pub(crate) fn share(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(share) if (0.0..=1.0).contains(&share) => Ok(share),
        Ok(_) | Err(_) => Err(format!("{text:?} is not a share: write a number from 0 to 1, such as 0.2")),
    }
}

/// Parses a size in bytes: a whole number with or without a unit, such as `10GiB` or `65536`.
///
/// # Errors
/// When the text is not a size, or overflows.
pub(crate) fn size(text: &str) -> Result<u64, String> {
    const UNITS: [(&str, u64); 5] = [("", 1), ("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30), ("TiB", 1 << 40)];
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let each = UNITS.into_iter().find(|(name, _)| *name == unit).map(|(_, each)| each);
    let (Ok(number), Some(each)) = (number.parse::<u64>(), each) else {
        return Err(format!(
            "{text:?} is not a size: write a whole number, with KiB, MiB, GiB, TiB or no unit, such as 10GiB"
        ));
    };
    number.checked_mul(each).ok_or_else(|| format!("{text} is too large"))
}

/// Parses a duration that counts back from now, or a time with its zone, into milliseconds since the Unix epoch.
pub(crate) fn since(text: &str) -> Result<u64, String> {
    humanize::parse_moment(text, clock::wall_unix_ms())
}

/// Parses a fencing token `<epoch>.<sequence>`, such as `1.42`.
///
/// # Errors
/// When the text is not a fencing token.
pub(crate) fn fencing(text: &str) -> Result<v1::FencingToken, String> {
    let parsed = text.split_once('.').and_then(|(epoch, sequence)| Some((epoch.parse().ok()?, sequence.parse().ok()?)));
    let Some((epoch, sequence)) = parsed else {
        return Err(format!("{text:?} is not a fencing token: write <epoch>.<sequence>, such as 1.42"));
    };
    Ok(v1::FencingToken { epoch, sequence })
}

/// Parses a header `name:value`. Blanks around the value are removed.
///
/// # Errors
/// When there is no colon, or no name before it.
pub(crate) fn header(text: &str) -> Result<v1::Header, String> {
    match text.split_once(':') {
        Some((name, value)) if !name.is_empty() => {
            Ok(v1::Header { name: name.to_owned(), value: value.trim_matches([' ', '\t']).as_bytes().to_vec().into() })
        }
        Some(_) | None => {
            Err(format!("{text:?} is not a header: write name:value, such as content-type:application/json"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::output;

    #[test]
    fn durations() {
        let good =
            [("0s", 0), ("500ms", 500), ("10s", 10_000), ("2m", 120_000), ("168h", 604_800_000), ("3d", 259_200_000)];
        for (text, ms) in good {
            assert_eq!(duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        let bad = [
            ("10", "10s or 10ms"),
            ("", "is not a unit of time"),
            ("s", "no whole number"),
            ("1.5s", "is not a unit of time"),
            ("-1s", "is not a unit of time"),
            ("10 s", "is not a unit of time"),
            ("3w", "is not a unit of time"),
            ("8d", "over a week"),
            ("169h", "over a week"),
            ("99999999999999999999h", "no whole number"),
            ("18446744073709551615h", "over a week"),
        ];
        for (text, expected) in bad {
            let message = duration(text).err().unwrap_or_default();
            assert!(message.contains(expected), "{text}: {message}");
        }
    }

    #[test]
    fn rates_and_shares() {
        assert_eq!(rate("5000"), Ok(5_000.0));
        assert_eq!(rate("0.5/s"), Ok(0.5));
        for bad in ["0", "-1", "inf", "NaN", "1e9", "", "/s", "5/m"] {
            assert!(rate(bad).is_err(), "{bad}");
        }
        assert_eq!(share("0"), Ok(0.0));
        assert_eq!(share("1"), Ok(1.0));
        for bad in ["1.01", "-0.1", "NaN", "x"] {
            assert!(share(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn sizes() {
        let good =
            [("0", 0), ("65536", 65_536), ("1KiB", 1_024), ("3MiB", 3 << 20), ("10GiB", 10 << 30), ("2TiB", 2 << 40)];
        for (text, bytes) in good {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
        for bad in ["", "GiB", "1GB", "1gib", "1.5GiB", "-1", "1 GiB", "+1", "16777216TiB", "99999999999999999999"] {
            assert!(size(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn points_in_time() {
        let good = [
            ("1970-01-01", "1970-01-01T00:00:00.000Z"),
            ("2024-02-29", "2024-02-29T00:00:00.000Z"),
            ("2026-11-24T08:09:10Z", "2026-11-24T08:09:10.000Z"),
            ("2026-11-24 08:09:10+01:00", "2026-11-24T07:09:10.000Z"),
            ("9999-12-31T23:59:59Z", "9999-12-31T23:59:59.000Z"),
        ];
        for (text, expected) in good {
            assert_eq!(since(text).map(output::rfc3339).as_deref(), Ok(expected), "{text}");
        }
        let bad = [
            "",
            "2026",
            "2026-11",
            "2026-13-01",
            "2026-00-01",
            "2026-02-29",
            "2026-04-31",
            "2026-11-00",
            "1969-12-31",
            "2026-11-24T08:00:00",
            "2026-11-24T24:00:00Z",
            "2026-11-24T08:00Z",
            "2026-11-24T",
            "2026-11-+4",
            "yesterday",
            "2",
            "2w",
            "2026-11-99999999999999999999",
        ];
        for text in bad {
            assert!(since(text).is_err(), "{text}: {:?}", since(text));
        }
        let (before, hour_ago) = (clock::wall_unix_ms(), since("1h").unwrap_or_default());
        assert!((before - 3_600_000..=clock::wall_unix_ms() - 3_600_000).contains(&hour_ago));
        assert_eq!([since("99999999d"), since("99999999d ago")], [Ok(0), Ok(0)]);
    }

    #[test]
    fn tokens_and_headers() {
        assert_eq!(fencing("1.42"), Ok(v1::FencingToken { epoch: 1, sequence: 42 }));
        for bad in ["1", "1.", ".1", "a.1", "1.2.3", "-1.2"] {
            assert!(fencing(bad).is_err(), "{bad}");
        }
        let parsed = header("x-at: 10:30 ");
        assert_eq!(parsed, Ok(v1::Header { name: "x-at".to_owned(), value: (&b"10:30"[..]).into() }));
        assert!(header("x-at").is_err() && header(":x").is_err());
    }
}
