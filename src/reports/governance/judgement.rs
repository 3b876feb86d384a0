//! The result of one requirement, and the shares that requirements compare.

use std::fmt;
use std::iter::Sum;

use super::Evidence;
use super::document::{Cell, Outcome};
use super::remedy::{self, Remedy};
use super::render::readable;
use super::subject::{Subject, amount};
use crate::base::humanize;
use crate::base::time::Span;

/// The age up to which a read of the metrics counts as scraping: many periods of any scraper.
const SCRAPE_AGE: Span = Span::from_ms(3_600_000);

/// Whether a requirement holds, and why.
#[derive(Clone, Debug)]
pub(super) struct Judgement {
    pub(super) outcome: Outcome,
    pub(super) evidence: String,
    /// What makes it pass; `None` if it does.
    pub(super) remedy: Option<Remedy>,
}

/// A part of a number of things.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Share {
    pub(super) part: u64,
    pub(super) whole: u64,
}

impl Judgement {
    pub(super) fn pass(evidence: impl Into<String>) -> Self {
        Self { outcome: Outcome::Pass, evidence: evidence.into(), remedy: None }
    }

    pub(super) fn fail(evidence: impl Into<String>, remedy: Remedy) -> Self {
        Self { outcome: Outcome::Fail, evidence: evidence.into(), remedy: Some(remedy) }
    }

    pub(super) fn not_measured(evidence: impl Into<String>, remedy: Remedy) -> Self {
        Self { outcome: Outcome::NotMeasured, evidence: evidence.into(), remedy: Some(remedy) }
    }

    /// The result where no request was reported.
    pub(super) fn unreported() -> Self {
        Self::not_measured("no request was reported", remedy::report_traffic())
    }

    /// Joins the results of endpoints, which are called `noun`: the worst one, with the number of others that do not
    /// pass. Without an endpoint nothing is measured, and `if_none` helps.
    pub(super) fn of_all<'a, 'b: 'a>(
        results: impl Iterator<Item = (&'a Subject<'b>, Self)>,
        noun: &str,
        if_none: impl FnOnce() -> Remedy,
    ) -> Self {
        let results: Vec<(&Subject<'_>, Self)> = results.collect();
        let (count, open) = (results.len() as u64, results.iter().filter(|(_, result)| !result.is_met()).count());
        // Among equal results, the endpoint with the worst severity is the example.
        let worst = results.into_iter().min_by_key(|(subject, result)| (result.outcome, subject.contract.severity));
        match worst {
            None => Self::not_measured(format!("no {noun} is known"), if_none()),
            Some(_) if open == 0 => Self::pass(format!("holds for {}", amount(count, noun))),
            Some((subject, result)) => {
                let more =
                    if open > 1 { format!(" (and {})", amount(open as u64 - 1, "more endpoint")) } else { "".into() };
                Self { evidence: format!("{}: {}{more}", subject.label(), result.evidence), ..result }
            }
        }
    }

    /// Whether the metrics of the answering node are scraped.
    pub(super) fn of_scraping(evidence: &Evidence) -> Self {
        let remedy = || {
            let command = "holdfast ctl token create prometheus --role viewer --expires 90d";
            Remedy::new("let Prometheus scrape every node: docs/guides/monitoring.md", command)
        };
        match evidence.scraped_at_unix_ms.map(|at| evidence.now_unix_ms.saturating_sub(at)) {
            None => Self::not_measured("the metrics of this node were not read since it started", remedy()),
            Some(age_ms) if age_ms > SCRAPE_AGE.ms() => {
                Self::fail(format!("the metrics of this node were not read in the last {SCRAPE_AGE}"), remedy())
            }
            Some(_) => Self::pass(format!("the metrics of this node were read in the last {SCRAPE_AGE}")),
        }
    }

    /// Whether the requirement holds or is waived.
    pub(super) fn is_met(&self) -> bool {
        self.outcome >= Outcome::Exempt
    }

    /// The cells `outcome`, `evidence`, `fix` and `command`.
    pub(super) fn into_cells(self) -> [Cell; 4] {
        let (fix, command) = match self.remedy {
            Some(Remedy { fix, command }) => (Cell::Text(fix), Cell::Command(command)),
            None => (Cell::Empty, Cell::Empty),
        };
        [Cell::Outcome(self.outcome), Cell::Text(self.evidence), fix, command]
    }
}

impl Share {
    /// Whether the part is at least this percentage of the whole.
    pub(super) fn reaches(self, percent: u8) -> bool {
        u128::from(self.part) * 100 >= u128::from(self.whole) * u128::from(percent)
    }

    /// The percentage; `None` if the whole is zero.
    pub(super) fn percent(self) -> Option<f64> {
        (self.whole > 0).then(|| 100.0 * self.part as f64 / self.whole as f64)
    }

    pub(super) fn cell(self) -> Cell {
        Cell::share(self.part, self.whole)
    }

    pub(super) const fn plus(self, more: Self) -> Self {
        Self { part: self.part.saturating_add(more.part), whole: self.whole.saturating_add(more.whole) }
    }
}

impl Sum for Share {
    fn sum<I: Iterator<Item = Self>>(shares: I) -> Self {
        shares.fold(Self::default(), Self::plus)
    }
}

impl fmt::Display for Share {
    /// Formats a share of requests, such as `5 of 1,000 requests (0.5 %)`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} ({})", humanize::count(self.part), amount(self.whole, "request"), readable(&self.cell()))
    }
}
