//! A quarter of a year.

use std::fmt;

use crate::rules::traffic::Day;

/// A quarter of a year in UTC, such as `2026Q4`: the number of quarters since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Quarter(u32);

impl Quarter {
    /// The quarter of a day.
    #[must_use]
    pub(crate) fn of(day: Day) -> Self {
        use chrono::Datelike as _;
        let date = chrono::DateTime::from_timestamp(i64::from(day.0) * 86_400, 0).unwrap_or_default();
        Self((date.year_ce().1 - 1970) * 4 + date.month0() / 3)
    }

    /// The quarter before it.
    #[must_use]
    pub(crate) const fn previous(self) -> Self {
        Self(self.0.saturating_sub(1))
    }

    /// Its days.
    #[must_use]
    pub(crate) fn days(self) -> std::ops::Range<Day> {
        self.first_day()..Self(self.0 + 1).first_day()
    }

    fn first_day(self) -> Day {
        let date = chrono::NaiveDate::from_ymd_opt(1970 + (self.0 / 4).cast_signed(), self.0 % 4 * 3 + 1, 1);
        Day(date.map_or(u32::MAX, |date| date.to_epoch_days().unsigned_abs()))
    }
}

impl std::str::FromStr for Quarter {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let numbers =
            text.split_once(['Q', 'q']).and_then(|(year, n)| Some((year.parse::<u32>().ok()?, n.parse::<u32>().ok()?)));
        match numbers {
            Some((year @ 1971..=9999, number @ 1..=4)) => Ok(Self((year - 1970) * 4 + number - 1)),
            Some(_) | None => Err(format!("{text:?} is no quarter: write it like 2026Q4")),
        }
    }
}

impl fmt::Display for Quarter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}Q{}", 1970 + self.0 / 4, self.0 % 4 + 1)
    }
}
