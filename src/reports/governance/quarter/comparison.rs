//! Sets a quarter beside the one before it.

use crate::reports::governance::Evidence;
use crate::reports::governance::document::{Cell, Table};
use crate::reports::governance::judgement::Share;
use crate::reports::governance::subject::{Subject, counts_of};
use crate::rules::traffic::{Counts, TrafficSummary};

/// The days with reports that each quarter needs for a trend, and this one for a shorter retention.
pub(super) const MIN_TREND_DAYS: u32 = 30;
/// The word in place of what there is too little data for.
pub(super) const NOT_ENOUGH: &str = "not enough";
/// A share is steady if it changes by less than this part of itself, or by less than `STEADY_POINTS`.
const STEADY_PART: f64 = 0.1;
const STEADY_POINTS: f64 = 0.01;

/// The endpoints of two quarters.
pub(super) struct Comparison<'a> {
    /// Each endpoint, with its counts of the quarter before.
    pub(super) endpoints: Vec<(Subject<'a>, &'a Counts)>,
    /// Whether this quarter has enough days with reports.
    pub(super) has_enough_days: bool,
    /// Whether both have.
    pub(super) has_trends: bool,
}

/// A share in both quarters. Less is better.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Shares {
    pub(super) now: Share,
    pub(super) before: Share,
}

/// The answer to one of the four questions.
pub(super) struct Answer {
    /// Its name in reports. Never changes.
    pub(super) question: &'static str,
    /// What `shares` are.
    pub(super) measure: &'static str,
    pub(super) shares: Shares,
    pub(super) text: String,
    /// The details.
    pub(super) tables: Vec<Table>,
}

impl<'a> Comparison<'a> {
    /// Adds to the sorted endpoints of today those that only the quarter before had.
    pub(super) fn new(evidence: &'a Evidence, mut subjects: Vec<Subject<'a>>, before: &'a TrafficSummary) -> Self {
        let gone = before.endpoints.keys().filter(|id| subjects.binary_search_by(|known| known.id.cmp(id)).is_err());
        let gone = Subject::select(evidence, gone.cloned());
        subjects.extend(gone);
        let with_before = |subject: Subject<'a>| {
            let counts = counts_of(before, &subject.id);
            (subject, counts)
        };
        let has_enough_days = evidence.traffic.days_with_reports >= MIN_TREND_DAYS;
        let has_trends = has_enough_days && before.days_with_reports >= MIN_TREND_DAYS;
        Self { endpoints: subjects.into_iter().map(with_before).collect(), has_enough_days, has_trends }
    }

    /// A share of each endpoint's counts.
    pub(super) fn shares(&self, share: fn(&Counts) -> Share) -> impl Iterator<Item = (&Subject<'a>, Shares)> {
        let endpoints = self.endpoints.iter();
        endpoints.map(move |(subject, before)| (subject, Shares { now: share(subject.counts), before: share(before) }))
    }

    /// The cells `percent`, `before_percent`, `change_points` and `trend`.
    pub(super) fn cells(&self, shares: Shares) -> [Cell; 4] {
        let (change, trend) = match shares.now.percent().zip(shares.before.percent()).filter(|_| self.has_trends) {
            None => (Cell::Empty, NOT_ENOUGH),
            Some((now, before)) => {
                let is_steady = (now - before).abs() < STEADY_POINTS.max(before * STEADY_PART);
                let direction = if now > before { "rising" } else { "falling" };
                (Cell::Percent(now - before), if is_steady { "steady" } else { direction })
            }
        };
        [shares.now.cell(), shares.before.cell(), change, Cell::text(trend)]
    }
}

impl Shares {
    pub(super) const fn plus(self, more: Self) -> Self {
        Self { now: self.now.plus(more.now), before: self.before.plus(more.before) }
    }

    /// The sum of the shares of endpoints or clients.
    pub(super) fn total<T>(all: &[(T, Self)]) -> Self {
        all.iter().fold(Self::default(), |sum, (_, shares)| sum.plus(*shares))
    }

    /// Keeps those that have a part in either quarter, the largest first.
    pub(super) fn rank<T>(all: &mut Vec<(T, Self)>) {
        all.retain(|(_, shares)| shares.now.part > 0 || shares.before.part > 0);
        all.sort_by_key(|(_, shares)| std::cmp::Reverse(shares.now.part));
    }
}
