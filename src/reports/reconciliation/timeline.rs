//! Checks by the times of its rows that an export reaches the loss of the cluster. Yesterday's export seals without an
//! error, and protects none of the lost requests.

use chrono::{DateTime, FixedOffset, NaiveDateTime};

use super::effects::excerpt;
use super::rows::column_name;
use super::{Period, rfc3339};
use crate::base::humanize::duration;
use crate::base::limits;

/// The forms of a time, each with its resolution in milliseconds. Day and month with slashes are ambiguous, and absent.
const FORMATS: [(&str, u64); 13] = [
    ("%Y-%m-%dT%H:%M:%S%.f", 1_000),
    ("%Y-%m-%d %H:%M:%S%.f", 1_000),
    ("%Y/%m/%d %H:%M:%S", 1_000),
    ("%d.%m.%Y %H:%M:%S", 1_000),
    ("%d %B %Y %H:%M:%S", 1_000),
    ("%d-%B-%Y %H:%M:%S", 1_000),
    ("%B %d, %Y %H:%M:%S", 1_000),
    ("%d %B %Y %H:%M", 60_000),
    ("%d-%B-%Y %H:%M", 60_000),
    ("%B %d, %Y %H:%M", 60_000),
    ("%Y-%m-%dT%H:%M", 60_000),
    ("%Y-%m-%d %H:%M", 60_000),
    ("%d.%m.%Y %H:%M", 60_000),
];

/// The times of the rows so far.
#[derive(Debug)]
pub(crate) struct Timeline {
    pub(super) column: String,
    /// The offset of times that have none.
    offset: Option<FixedOffset>,
    lost_at_ms: u64,
    first_ms: u64,
    last_ms: u64,
    resolution_ms: u64,
    rows: u64,
}

impl Timeline {
    pub(crate) fn new(column: &str, offset: Option<FixedOffset>, lost_at_ms: u64) -> Self {
        let column = column_name(column);
        let is_utc = column.trim_end_matches(')').ends_with("utc");
        let offset = offset.or(FixedOffset::east_opt(0).filter(|_| is_utc));
        Self { column, offset, lost_at_ms, first_ms: u64::MAX, last_ms: 0, resolution_ms: 0, rows: 0 }
    }

    /// Notes the time of a row. Refuses one in the future, with which any file would pass.
    pub(super) fn add(&mut self, text: &str, now_ms: u64) -> Result<(), String> {
        let bad = |why: &str| format!("`{}` is {}, which {why}", self.column, excerpt(text));
        let (unix_ms, resolution_ms) = parse(text, self.offset).map_err(bad)?;
        if unix_ms > now_ms.saturating_add(limits::TARGET_CLOCK_SKEW_MS) {
            return Err(bad("is in the future: check --time-column and --time-offset"));
        }
        self.first_ms = self.first_ms.min(unix_ms);
        (self.last_ms, self.resolution_ms) = (self.last_ms, self.resolution_ms).max((unix_ms, resolution_ms));
        self.rows += 1;
        Ok(())
    }

    pub(super) fn note(&self) -> Option<String> {
        (self.rows > 0).then(|| format!("The rows are from {} to {}.", rfc3339(self.first_ms), rfc3339(self.last_ms)))
    }

    /// Why the file seems to end before the loss. `complete` is the period that it declares.
    pub(super) fn shortfall(&self, complete: Option<Period>) -> Option<String> {
        // Even a complete file has its last row before the loss. A fixed tolerance would hide thousands of rows of a
        // busy endpoint, so it follows the file's own pace.
        let interval_ms = self.last_ms.saturating_sub(self.first_ms) / self.rows.saturating_sub(1).max(1);
        let tolerance_ms = (interval_ms * limits::MAX_QUIET_INTERVALS).min(limits::TARGET_CLOCK_SKEW_MS);
        let gap_ms = self.lost_at_ms.saturating_sub(self.last_ms);
        let is_declared = complete.is_some_and(|period| period.to_ms >= self.lost_at_ms);
        (gap_ms > tolerance_ms + self.resolution_ms && !is_declared).then(|| {
            format!(
                "The file ends {} before the loss, so later requests can run again: export it again. If the provider \
                 did nothing in that time, set --lost-at {}.",
                duration(gap_ms),
                rfc3339(self.last_ms)
            )
        })
    }
}

/// Returns a time since the Unix epoch and its resolution, both in milliseconds.
fn parse(text: &str, offset: Option<FixedOffset>) -> Result<(u64, u64), &'static str> {
    const NO_TIME: &str = "is no time: set --time-column to one with 2026-11-24 08:00:00, RFC 3339 or Unix times";
    match (text.parse::<u64>(), text.len()) {
        (Ok(seconds), 10) => return Ok((seconds * 1_000, 1_000)),
        (Ok(unix_ms), 13) => return Ok((unix_ms, 1_000)),
        _ => {}
    }
    let (local, zone, resolution_ms) = FORMATS
        .iter()
        .find_map(|(format, resolution_ms)| {
            let (local, zone) = NaiveDateTime::parse_and_remainder(text, format).ok()?;
            Some((local, zone.trim(), *resolution_ms))
        })
        .ok_or(NO_TIME)?;
    let offset = match zone {
        // Read as UTC, the times of a bank in the east would hide that its file ends hours too early.
        "" => Some(offset.ok_or("has no offset from UTC: set --time-offset, such as +00:00")?),
        "UTC" | "GMT" => FixedOffset::east_opt(0),
        _ => DateTime::parse_from_str(&format!("0 {zone}"), "%s %#z").ok().map(|time| *time.offset()),
    };
    let time = offset.and_then(|offset| local.and_local_timezone(offset).single()).ok_or(NO_TIME)?;
    Ok((u64::try_from(time.timestamp_millis()).map_err(|_| NO_TIME)?, resolution_ms))
}
