//! The traffic of a period, as reports read it.

use std::collections::BTreeMap;
use std::ops::Range;

use super::Counts;
use crate::base::ids::{EndpointName, TenantId};
use crate::base::limits;

/// A day in UTC, counted from 1970-01-01.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Day(pub u32);

impl Day {
    /// The length of a day.
    pub(crate) const MS: u64 = 86_400_000;

    /// The day of a moment.
    #[must_use]
    pub fn of(unix_ms: u64) -> Self {
        Self(u32::try_from(unix_ms / Self::MS).unwrap_or(u32::MAX))
    }

    /// Its first moment.
    #[must_use]
    pub(crate) const fn start_unix_ms(self) -> u64 {
        self.0 as u64 * Self::MS
    }

    /// The `count` days that end with this one.
    #[must_use]
    pub(crate) const fn last_days(self, count: u32) -> Range<Self> {
        let end = self.0.saturating_add(1);
        Self(end.saturating_sub(count))..Self(end)
    }
}

/// An endpoint of a tenant.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EndpointId {
    /// `None` if the requests had no tenant, or if it is not known.
    pub tenant: Option<TenantId>,
    /// The name of the endpoint.
    pub endpoint: EndpointName,
}

/// A reporter that became silent without a last report: what it counted after this one is missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Gap {
    /// Its program, such as `holdfast-gateway/0.3.0`.
    pub program: String,
    /// Log time of its latest report.
    pub last_report_unix_ms: u64,
    /// How often it reported.
    pub period_ms: u32,
}

/// The sums of some days.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TrafficSummary {
    /// The days that were read.
    pub days: Range<Day>,
    /// On how many of them a report arrived.
    pub days_with_reports: u32,
    /// The counts of each endpoint.
    pub endpoints: BTreeMap<EndpointId, Counts>,
    /// The counts of all endpoints beyond the limit.
    pub other: Counts,
    /// The reporters that became silent on these days, oldest first.
    pub gaps: Vec<Gap>,
}

impl TrafficSummary {
    /// Adds the counts of an endpoint. Those of `None`, and of a new endpoint beyond the limit, go to `other`.
    pub(crate) fn add(&mut self, endpoint: Option<EndpointId>, counts: &Counts) {
        let has_room = self.endpoints.len() < limits::MAX_TRAFFIC_ENDPOINTS as usize;
        let sum = match endpoint.filter(|id| has_room || self.endpoints.contains_key(id)) {
            Some(id) => self.endpoints.entry(id).or_default(),
            None => &mut self.other,
        };
        sum.add(counts, limits::MAX_SUMMARY_CLIENT_VERSIONS);
    }
}
