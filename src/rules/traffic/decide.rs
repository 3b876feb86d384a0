//! Decides what a report changes. It reads one row for each of its endpoints, and scans only to remove old rows.

use std::ops::Range;

use super::{Counts, Day, EndpointId, Report, Reporter};
use crate::base::ids::ReporterId;
use crate::base::limits;
use crate::base::time::LogTime;

/// The stored rows. Each method fails if a row cannot be read. `None` in place of an endpoint stands for all endpoints
/// beyond the limit.
pub trait TrafficRows {
    /// Why a row cannot be read.
    type Error;

    /// The state. The default before the first report.
    fn traffic_state(&self) -> Result<TrafficState, Self::Error>;

    /// A reporter.
    fn reporter(&self, id: &ReporterId) -> Result<Option<Reporter>, Self::Error>;

    /// The `limit` reporters that expire first, with [`Reporter::expires_on`].
    fn expiring_reporters(&self, limit: usize) -> Result<Vec<(Day, ReporterId)>, Self::Error>;

    /// The counts of an endpoint on a day.
    fn counts(&self, day: Day, endpoint: Option<&EndpointId>) -> Result<Option<Counts>, Self::Error>;

    /// The first `limit` endpoints that have counts on these days, ordered by day.
    fn endpoints(&self, days: Range<Day>, limit: usize) -> Result<Vec<(Day, Option<EndpointId>)>, Self::Error>;
}

/// What the limits need to know of all other rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrafficState {
    /// No earlier day has counts.
    pub first_day: Day,
    /// The day of the latest report.
    pub last_day: Day,
    /// The number of endpoints that have counts on that day.
    pub endpoints: u32,
    /// The number of reporters.
    pub reporters: u32,
}

/// A change of the stored rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TrafficWrite {
    /// Replaces the state.
    State(TrafficState),
    /// Replaces the counts of an endpoint on a day.
    Counts(Day, Option<EndpointId>, Box<Counts>),
    /// Removes them.
    CountsRemoved(Day, Option<EndpointId>),
    /// Replaces a reporter.
    Reporter {
        /// Its name.
        id: ReporterId,
        /// What is stored from now on.
        reporter: Reporter,
        /// When the replaced one would have expired.
        previous_expiry: Option<Day>,
    },
    /// Removes the reporter that expires on this day.
    ReporterRemoved(Day, ReporterId),
}

/// Adds a report to the counts of the day of `now`, and removes a bounded number of expired rows. A report whose number
/// is not above the latest one of its reporter changes nothing.
///
/// # Errors
/// If a row cannot be read.
pub fn decide<R: TrafficRows>(rows: &R, report: &Report, now: LogTime) -> Result<Vec<TrafficWrite>, R::Error> {
    let previous = rows.reporter(&report.reporter)?;
    if previous.as_ref().is_some_and(|previous| report.sequence <= previous.sequence) {
        return Ok(Vec::new());
    }
    let mut decision = Decision { rows, state: rows.traffic_state()?, writes: Vec::new() };
    // Never an earlier day: the global group that inherits the rows has a log time of its own.
    let today = Day::of(now.unix_ms());
    if today > decision.state.last_day {
        decision.state = TrafficState { last_day: today, endpoints: 0, ..decision.state };
    }
    decision.add_counts(report)?;
    decision.remove_expired_counts()?;
    if previous.is_none() {
        decision.admit_reporter()?;
    }
    let Report { reporter: id, program, sequence, period_ms, is_last, endpoints: _ } = report;
    let reporter = Reporter {
        program: program.clone(),
        sequence: *sequence,
        period_ms: *period_ms,
        is_finished: *is_last,
        reported_at: now,
    };
    let previous_expiry = previous.as_ref().map(Reporter::expires_on);
    let Decision { state, mut writes, .. } = decision;
    writes.extend([TrafficWrite::Reporter { id: id.clone(), reporter, previous_expiry }, TrafficWrite::State(state)]);
    Ok(writes)
}

/// A decision in progress. `rows` does not show its writes.
struct Decision<'a, R> {
    rows: &'a R,
    state: TrafficState,
    writes: Vec<TrafficWrite>,
}

impl<R: TrafficRows> Decision<'_, R> {
    fn add_counts(&mut self, report: &Report) -> Result<(), R::Error> {
        let today = self.state.last_day;
        let mut beyond_limit: Vec<&Counts> = report.endpoints.get(&None).into_iter().collect();
        for (id, counts) in report.endpoints.iter().filter_map(|(id, counts)| Some((id.as_ref()?, counts))) {
            let mut sum = match self.rows.counts(today, Some(id))? {
                Some(stored) => stored,
                None if self.state.endpoints < limits::MAX_TRAFFIC_ENDPOINTS => {
                    self.state.endpoints += 1;
                    Counts::default()
                }
                None => {
                    beyond_limit.push(counts);
                    continue;
                }
            };
            sum.add(counts, limits::MAX_DAILY_CLIENT_VERSIONS);
            self.writes.push(TrafficWrite::Counts(today, Some(id.clone()), Box::new(sum)));
        }
        // The row is also written without counts: it shows that a report arrived on this day.
        let other = self.rows.counts(today, None)?;
        if other.is_none() || !beyond_limit.is_empty() {
            let mut sum = other.unwrap_or_default();
            beyond_limit.into_iter().for_each(|counts| sum.add(counts, limits::MAX_DAILY_CLIENT_VERSIONS));
            self.writes.push(TrafficWrite::Counts(today, None, Box::new(sum)));
        }
        Ok(())
    }

    fn remove_expired_counts(&mut self) -> Result<(), R::Error> {
        let first_kept = self.state.last_day.last_days(limits::TRAFFIC_DAYS).start;
        if self.state.first_day >= first_kept {
            return Ok(());
        }
        let expired = self.rows.endpoints(self.state.first_day..first_kept, limits::TRAFFIC_ROWS_PER_REMOVAL)?;
        self.state.first_day = expired.get(limits::TRAFFIC_ROWS_PER_REMOVAL - 1).map_or(first_kept, |(day, _)| *day);
        self.writes.extend(expired.into_iter().map(|(day, id)| TrafficWrite::CountsRemoved(day, id)));
        Ok(())
    }

    /// Counts a new reporter, and removes expired ones. At the limit it removes the one that expires first: a finished
    /// reporter, else the oldest gap.
    fn admit_reporter(&mut self) -> Result<(), R::Error> {
        self.state.reporters = self.state.reporters.saturating_add(1);
        for (expiry, id) in self.rows.expiring_reporters(limits::REPORTERS_PER_REMOVAL)? {
            if expiry <= self.state.last_day || self.state.reporters > limits::MAX_REPORTERS {
                self.state.reporters = self.state.reporters.saturating_sub(1);
                self.writes.push(TrafficWrite::ReporterRemoved(expiry, id));
            }
        }
        Ok(())
    }
}
