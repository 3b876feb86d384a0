//! Compares what a bank or warehouse did with what the store recorded. Pure: `cli/reconcile` reads the files and makes
//! the calls. See docs/guides/reconciliation.md.
//!
//! | module | contents |
//! |---|---|
//! | [`rows`] | the rows of a CSV file, as people and spreadsheets save it |
//! | [`effects`] | the effects file, and the period that it declares complete |
//! | `cells` | a value of a row, by its name or its path into JSON |
//! | `selection` | the rows of an export that are effects |
//! | `timeline` | whether an export reaches the loss of the cluster |
//! | `review` | the problems of a file, and the warnings about it |
//! | [`key_forms`] | the stored key of a row, and keys that cannot be the stored ones |
//! | [`record`] | what the store knows of a key |
//! | [`decide`] | the finding and the action for a key |
//! | [`lookalikes`] | keys that may be other keys, changed on their way into the file |
//! | [`plan`] | the plan file |
//! | [`step`] | whether a line of a plan still holds, and the next call for it |
//! | [`sealing`] | whether all keys of a file may be sealed, and the next call for each |
//! | [`summary`] | the reports |
//!
//! A released key runs again, so every doubt ends in `look`.

mod cells;
pub(crate) mod decide;
pub(crate) mod effects;
#[cfg(test)]
mod export_tests;
pub(crate) mod key_forms;
pub(crate) mod lookalikes;
pub(crate) mod plan;
pub(crate) mod record;
pub(crate) mod review;
pub(crate) mod rows;
pub(crate) mod sealing;
pub(crate) mod selection;
mod skipped_effects;
pub(crate) mod step;
pub(crate) mod summary;
#[cfg(test)]
mod tests;
pub(crate) mod timeline;

use std::fmt;

use chrono::{DateTime, SecondsFormat, Utc};

/// A line of a file that cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {number}: {why}")]
pub(crate) struct BadLine {
    /// Its number, from 1.
    pub number: u64,
    /// What is wrong, and what to do.
    pub why: String,
}

/// A period, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Period {
    /// Its first moment.
    pub from_ms: u64,
    /// The first moment after it.
    pub to_ms: u64,
}

impl Period {
    /// Parses two times in RFC 3339. Each needs its offset: a bank's day is rarely that of UTC.
    ///
    /// # Errors
    /// If a text is no such time, or the period is empty.
    pub(crate) fn parse(from: &str, to: &str) -> Result<Self, String> {
        let unix_ms = |text: &str| {
            let time = DateTime::parse_from_rfc3339(text).ok();
            time.and_then(|time| u64::try_from(time.timestamp_millis()).ok()).ok_or_else(|| {
                format!("{text:?} is no time with an offset: write 2026-11-24T00:00:00Z or 2026-11-24T00:00:00+01:00")
            })
        };
        let period = Self { from_ms: unix_ms(from)?, to_ms: unix_ms(to)? };
        if period.from_ms >= period.to_ms {
            return Err(format!("the period begins at {from} and ends at {to}: write the earlier time first"));
        }
        Ok(period)
    }
}

impl fmt::Display for Period {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {}", rfc3339(self.from_ms), rfc3339(self.to_ms))
    }
}

fn rfc3339(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms).ok().and_then(DateTime::from_timestamp_millis);
    time.unwrap_or(DateTime::<Utc>::MAX_UTC).to_rfc3339_opts(SecondsFormat::AutoSi, true)
}
