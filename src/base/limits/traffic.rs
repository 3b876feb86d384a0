//! Limits of reported traffic, each with its unit and its reason.

use std::ops::RangeInclusive;

/// Days of reported traffic that are kept: four quarters, and a month to review them.
pub(crate) const TRAFFIC_DAYS: u32 = 400;
/// Pairs of tenant and endpoint in the traffic of a day, and in a summary. Clients choose these names.
pub(crate) const MAX_TRAFFIC_ENDPOINTS: u32 = 10_000;
/// Client versions of an endpoint on one day, which keeps its row under the size of a blob.
pub(crate) const MAX_DAILY_CLIENT_VERSIONS: usize = 16;
/// Client versions of an endpoint in a summary: those of a quarter with a release every other day.
pub(crate) const MAX_SUMMARY_CLIENT_VERSIONS: usize = 64;
/// Verdicts in the traffic of an endpoint. The layer has fewer.
pub(crate) const MAX_TRAFFIC_VERDICTS: usize = 32;
/// Endpoints in one report. Keys of partition 0 wait while it is applied.
pub(crate) const MAX_REPORT_ENDPOINTS: usize = 200;
/// Expired rows of traffic that one report removes: more than it can add.
pub(crate) const TRAFFIC_ROWS_PER_REMOVAL: usize = 256;
/// Rows of traffic that are read at a time when a cluster gets its second region: usually one log entry.
pub(crate) const TRAFFIC_ROWS_PER_COPY: usize = 1_000;
/// How often a reporter reports, in milliseconds. A kill loses the counts of at most one period.
pub(crate) const REPORT_PERIOD_MS: RangeInclusive<u32> = 100..=60_000;
/// Periods after which a silent reporter is a gap. One report that fails and is sent again makes none.
pub(crate) const SILENT_PERIODS: u64 = 3;
/// Fewest bytes of a reporter's name: enough for random names to differ.
pub(crate) const MIN_REPORTER_BYTES: usize = 16;
/// Most bytes of a reporter's name.
pub(crate) const MAX_REPORTER_BYTES: usize = 64;
/// Reporters that are kept: running ones, gaps and finished ones. Each summary reads all of them.
pub(crate) const MAX_REPORTERS: u32 = 20_000;
/// Expired reporters that a new one removes: more than it adds.
pub(crate) const REPORTERS_PER_REMOVAL: usize = 8;
/// Days from that of a reporter's last report to its expiry. For at least 24 hours, a copy of the report counts once.
pub(crate) const FINISHED_REPORTER_DAYS: u32 = 2;
/// All pauses of one read of traffic, in milliseconds. A larger read goes on without them, so that its report ends in time.
pub(crate) const MAX_TRAFFIC_PAUSES_MS: u64 = 20_000;
/// Missed policies that a node remembers. It sends them to every other node each second, and a status shows fewer.
pub(crate) const MAX_MISSED_POLICIES: usize = 16;
/// How long a policy is reported after the last call that missed it, in milliseconds: an operator has time to look.
pub(crate) const MISSED_POLICY_MS: u64 = 3_600_000;
