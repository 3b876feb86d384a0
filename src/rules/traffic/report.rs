//! A report, and what is kept of its reporter.

use std::collections::BTreeMap;

use super::{Counts, Day, EndpointId, Gap};
use crate::base::ids::ReporterId;
use crate::base::limits;
use crate::base::time::LogTime;

/// What one process has counted since its previous report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The run of the process.
    pub reporter: ReporterId,
    /// Its program, such as `holdfast-gateway/0.3.0`.
    pub program: String,
    /// The number of the report, from 1.
    pub sequence: u64,
    /// How often the reporter reports.
    pub period_ms: u32,
    /// Whether the reporter shuts down.
    pub is_last: bool,
    /// The counts of each endpoint. `None` stands for all endpoints beyond a limit.
    pub endpoints: BTreeMap<Option<EndpointId>, Counts>,
}

/// A reporter, as its latest report describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reporter {
    /// Its program.
    pub program: String,
    /// The number of the report.
    pub sequence: u64,
    /// How often it reports.
    pub period_ms: u32,
    /// Whether it has shut down.
    pub is_finished: bool,
    /// When the report was applied.
    pub reported_at: LogTime,
}

impl Report {
    /// An upper bound of its size in a log entry, in bytes.
    #[must_use]
    pub(crate) fn weight(&self) -> usize {
        let names: usize = self.endpoints.values().map(|counts| counts.verdicts.len() + counts.clients.len()).sum();
        512 * (1 + self.endpoints.len()) + 128 * names
    }
}

impl Reporter {
    /// The day from which it may be removed. Until it has finished it may be a gap, which is kept as long as counts.
    #[must_use]
    pub(crate) fn expires_on(&self) -> Day {
        let days = if self.is_finished { limits::FINISHED_REPORTER_DAYS } else { limits::TRAFFIC_DAYS };
        Day(Day::of(self.reported_at.unix_ms()).0.saturating_add(days))
    }

    /// The gap that it has left, if it is silent at this time and has not finished.
    #[must_use]
    pub(crate) fn into_gap(self, now_unix_ms: u64) -> Option<Gap> {
        let Self { program, period_ms, is_finished, reported_at, sequence: _ } = self;
        let silent_from = reported_at.plus_ms(u64::from(period_ms) * limits::SILENT_PERIODS);
        let is_gap = !is_finished && now_unix_ms >= silent_from.unix_ms();
        is_gap.then_some(Gap { program, last_report_unix_ms: reported_at.unix_ms(), period_ms })
    }
}
