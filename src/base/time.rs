//! Durations and log time. This module reads no clock: callers pass the readings of `clock`.

use core::time::Duration;
use std::fmt;
use std::str::FromStr;

/// Log time: milliseconds since the Unix epoch as a group's log counts them. It never goes back, and its jumps are
/// limited. It decides when records and lost epochs expire, never how long a lease runs. The times
/// that people see have this type too, but come from the leader's clock: log time is behind while a jump is not accepted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogTime(u64);

impl LogTime {
    /// Log time at `unix_ms` milliseconds since the Unix epoch.
    #[must_use]
    pub const fn from_unix_ms(unix_ms: u64) -> Self {
        Self(unix_ms)
    }

    /// Milliseconds since the Unix epoch.
    #[must_use]
    pub const fn unix_ms(self) -> u64 {
        self.0
    }

    /// This time plus a duration. Saturates at the largest value.
    #[must_use]
    pub const fn plus_ms(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms))
    }
}

impl fmt::Display for LogTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ms", self.0)
    }
}

/// A duration: a whole number and its unit, such as `500ms`, `30s`, `2m`, `1h` or `7d`. Each field has its own bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, schemars::JsonSchema)]
#[serde(into = "String")]
#[schemars(try_from = "String", extend("pattern" = "^[0-9]+(ms|s|m|h|d)$"))]
pub struct Span(u64);

/// The units with their lengths in milliseconds, longest first.
const UNITS: [(&str, u64); 5] = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];

impl Span {
    /// Creates a duration from milliseconds.
    #[must_use]
    pub(crate) const fn from_ms(ms: u64) -> Self {
        Self(ms)
    }

    /// The duration in milliseconds.
    #[must_use]
    pub const fn ms(self) -> u64 {
        self.0
    }

    /// The duration in the type of the standard library.
    #[must_use]
    pub const fn duration(self) -> Duration {
        Duration::from_millis(self.0)
    }
}

impl FromStr for Span {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
        let (number, unit) = text.split_at(digits);
        if unit.is_empty() && !number.is_empty() {
            return Err(format!("{text} has no unit: write {text}s or {text}ms"));
        }
        let Some((_, ms_each)) = UNITS.into_iter().find(|(name, _)| *name == unit) else {
            return Err(format!("{unit:?} is not a unit of time: write for example 500ms, 10s, 2m, 1h or 7d"));
        };
        let number: u64 = number
            .parse()
            .map_err(|_| format!("{text:?} has no whole number before its unit: write for example 10s"))?;
        Ok(Self(number.saturating_mul(ms_each)))
    }
}

impl<'de> serde::Deserialize<'de> for Span {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_str(SpanVisitor)
    }
}

/// Deserializes a duration from its text.
struct SpanVisitor;

impl serde::de::Visitor<'_> for SpanVisitor {
    type Value = Span;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a duration with its unit, in quotes, such as \"30s\"")
    }

    fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Span, E> {
        text.parse().map_err(E::custom)
    }
}

impl From<Span> for String {
    fn from(span: Span) -> Self {
        span.to_string()
    }
}

impl fmt::Display for Span {
    /// Uses the longest unit in which the duration is a whole number.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let whole = UNITS.into_iter().find(|(_, ms_each)| self.0 >= *ms_each && self.0.is_multiple_of(*ms_each));
        let (unit, ms_each) = whole.unwrap_or(("ms", 1));
        write!(f, "{}{unit}", self.0 / ms_each)
    }
}

/// The effect of a clock reading on log time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Advance {
    /// The new log time.
    pub(crate) to: LogTime,
    /// Whether the clock is too far ahead for log time to follow it before an operator accepts the jump.
    pub(crate) is_clock_ahead: bool,
}

/// Advances log time to a clock reading, which is in milliseconds since the Unix epoch. The first reading of a new log
/// is always accepted; later ones may be ahead by at most [`crate::base::limits::MAX_CLOCK_JUMP_MS`], unless `accepted`.
///
/// A clock that is further ahead counts without `lead_ms`, the size of its jump. Log time then advances by what elapses,
/// so that personal data still expires, and the jump itself expires nothing.
pub(crate) fn advance(log_time: LogTime, clock_unix_ms: u64, lead_ms: u64, accepted: bool) -> Advance {
    let is_near = |unix_ms: &u64| unix_ms.saturating_sub(log_time.unix_ms()) <= crate::base::limits::MAX_CLOCK_JUMP_MS;
    let is_clock_ahead = !is_near(&clock_unix_ms) && log_time != LogTime::default() && !accepted;
    let reading =
        if is_clock_ahead { Some(clock_unix_ms.saturating_sub(lead_ms)).filter(is_near) } else { Some(clock_unix_ms) };
    Advance { to: log_time.max(LogTime::from_unix_ms(reading.unwrap_or_default())), is_clock_ahead }
}

/// The size of a jump that is not accepted, as this clock reading shows it. A clock that is a little slower does not lower
/// it: otherwise log time would gain the difference each time a faster leader follows a slower one.
pub(crate) fn next_lead(lead_ms: u64, log_time: LogTime, clock_unix_ms: u64) -> u64 {
    let shown = clock_unix_ms.saturating_sub(log_time.unix_ms());
    if lead_ms.saturating_sub(shown) > crate::base::limits::MAX_CLOCK_JUMP_MS { shown } else { shown.max(lead_ms) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaders_with_different_clocks_gain_no_log_time() {
        let (mut log_time, mut lead_ms) = (LogTime(1), 0);
        for clock in [9_000_000, 8_000_000, 9_000_000, 8_000_000, 9_000_005] {
            log_time = advance(log_time, clock, lead_ms, false).to;
            lead_ms = next_lead(lead_ms, log_time, clock);
        }
        assert_eq!(log_time, LogTime(6));
    }

    #[test]
    fn a_span_parses_what_it_displays() {
        for text in ["0ms", "1ms", "1500ms", "30s", "90s", "2m", "1h", "25h", "7d"] {
            assert_eq!(text.parse::<Span>().map(|span| span.to_string()), Ok(text.to_owned()));
        }
        assert_eq!("72h".parse::<Span>().map(|span| span.to_string()), Ok("3d".to_owned()));
        assert_eq!("18446744073709551615d".parse(), Ok(Span::from_ms(u64::MAX)));
    }

    #[test]
    fn log_time_never_goes_back_and_skips_no_jump_unless_it_is_accepted() {
        const NOON: u64 = 1_000_000_000;
        const HOUR: u64 = 3_600_000;
        for (log_time, clock, lead_ms, accepted, to, is_clock_ahead) in [
            (0, NOON, 0, false, NOON, false),
            (NOON, 999, 0, false, NOON, false),
            (NOON, NOON + HOUR, 0, false, NOON + HOUR, false),
            (NOON, NOON + HOUR + 1, 0, false, NOON, true),
            (NOON, NOON + HOUR + 1, 0, true, NOON + HOUR + 1, false),
            // After a jump of two hours: time elapses, the clock jumps again, goes back a little, or is corrected.
            (NOON, NOON + 2 * HOUR + 7, 2 * HOUR, false, NOON + 7, true),
            (NOON, NOON + 4 * HOUR, 2 * HOUR, false, NOON, true),
            (NOON, NOON + 2 * HOUR - 7, 2 * HOUR, false, NOON, true),
            (NOON, NOON + 7, 2 * HOUR, false, NOON + 7, false),
        ] {
            let expected = Advance { to: LogTime(to), is_clock_ahead };
            assert_eq!(advance(LogTime(log_time), clock, lead_ms, accepted), expected, "{clock} {lead_ms}");
        }
    }
}
