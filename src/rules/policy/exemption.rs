//! Exemptions from the rows of the checklist, which `governance` computes.
//!
//! A policy file parses the same at any time, since every node parses the stored text again. So the end of an exemption
//! is compared with the date only when files are applied, and when the checklist is computed.

use std::fmt;

use chrono::{DateTime, Months, NaiveDate};

use crate::base::limits;
use crate::rules::policy::set::{PolicyError, PolicySet};

/// A row of an endpoint's checklist.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ChecklistRow {
    /// A key is required.
    Key,
    /// The retention covers the time for which callers retry.
    Retention,
    /// The fingerprint covers the right parts of a request.
    Payload,
    /// Retries get the first response.
    Replay,
    /// A key that is reused for another request is refused.
    Conflicts,
    /// The endpoint is observed and has an owner.
    Owner,
}

/// Waives a row of the checklist for a limited time.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Exemption {
    /// Why the row does not have to pass
    #[schemars(length(min = 1, max = limits::MAX_REASON_BYTES))]
    pub reason: String,

    /// The last day on which the exemption holds, in UTC; at most a year away
    #[schemars(with = "String", extend("format" = "date"))]
    pub until: Date,
}

/// A day in UTC, such as `2027-03-31`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Date(NaiveDate);

/// Whether an exemption holds at some time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Validity {
    /// It holds.
    Valid,
    /// Its last day is over.
    Ended,
    /// Its last day is more than a year away.
    TooLong,
}

impl ChecklistRow {
    /// All rows, in display order.
    pub(crate) const ALL: [Self; 6] =
        [Self::Key, Self::Retention, Self::Payload, Self::Replay, Self::Conflicts, Self::Owner];

    /// The name in policy files and reports.
    #[must_use]
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Key => "key",
            Self::Retention => "retention",
            Self::Payload => "payload",
            Self::Replay => "replay",
            Self::Conflicts => "conflicts",
            Self::Owner => "owner",
        }
    }
}

impl Exemption {
    /// Whether it holds at this time.
    #[must_use]
    pub(crate) fn validity(&self, now_unix_ms: u64) -> Validity {
        let today = Date::of(now_unix_ms);
        match self.until {
            until if until < today => Validity::Ended,
            until if until > today.latest_end() => Validity::TooLong,
            _ => Validity::Valid,
        }
    }
}

impl Date {
    /// The day of a moment.
    #[must_use]
    pub(crate) fn of(unix_ms: u64) -> Self {
        let time = i64::try_from(unix_ms).ok().and_then(DateTime::from_timestamp_millis);
        Self(time.map_or(NaiveDate::MAX, |time| time.date_naive()))
    }

    /// The latest end of an exemption that is applied on this day.
    fn latest_end(self) -> Self {
        Self(self.0.checked_add_months(Months::new(limits::MAX_EXEMPTION_MONTHS)).unwrap_or(NaiveDate::MAX))
    }
}

impl TryFrom<String> for Date {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        // The library also accepts blanks and fewer digits, which would make 27-03-31 a day of the year 27.
        let date = text.parse().ok().map(Self).filter(|date| date.to_string() == text);
        date.ok_or_else(|| format!("{text:?} is not a date: write year, month and day, such as 2027-03-31"))
    }
}

impl From<Date> for String {
    fn from(date: Date) -> Self {
        date.to_string()
    }
}

impl fmt::Display for Date {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Returns the policies if they may be applied at this time. Exemptions that have ended are accepted, so that they do
/// not block an urgent change or the return to an older revision.
///
/// # Errors
/// All exemptions that end more than a year away.
pub(crate) fn check_ends(set: PolicySet, now_unix_ms: u64) -> Result<PolicySet, Vec<PolicyError>> {
    let latest = Date::of(now_unix_ms).latest_end();
    let mut refusals = Vec::new();
    for (name, policy) in set.policies() {
        let exemptions = policy.document.exempt.iter().flatten();
        let too_long = exemptions.filter(|(_, exemption)| exemption.validity(now_unix_ms) == Validity::TooLong);
        refusals.extend(too_long.map(|(row, exemption)| PolicyError {
            file: policy.file.clone(),
            policy: Some(name.to_string()),
            field: Some(format!("exempt.{}.until", row.as_str())),
            why: format!("{} is more than a year away: write {latest} or earlier", exemption.until),
        }));
    }
    if refusals.is_empty() { Ok(set) } else { Err(refusals) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::policy::set::Source;

    /// 2026-12-26, at its last millisecond.
    const NOW_UNIX_MS: u64 = 20_814 * 86_400_000 - 1;

    fn parse(fields: &str) -> Result<PolicySet, String> {
        let text = format!("[policy.a]\nendpoints = [\"a\"]\nseverity = \"high\"\n{fields}");
        let set = PolicySet::parse(&[Source { name: "a.toml", text: &text }]);
        set.and_then(|set| check_ends(set, NOW_UNIX_MS)).map_err(|refusals| refusals[0].to_string())
    }

    fn until(date: &str) -> Result<PolicySet, String> {
        parse(&format!("[policy.a.exempt.key]\nreason = \"old terminals\"\nuntil = {date}\n"))
    }

    #[test]
    fn a_date_needs_no_quotes() {
        assert_eq!(until("2027-03-31").unwrap(), until("\"2027-03-31\"").unwrap());
    }

    #[test]
    fn an_exemption_holds_through_its_last_day_and_for_a_year_at_most() {
        let exemption = Exemption { reason: "r".to_owned(), until: Date::of(NOW_UNIX_MS) };
        assert_eq!(exemption.until.to_string(), "2026-12-26");
        assert_eq!(exemption.validity(NOW_UNIX_MS), Validity::Valid);
        assert_eq!(exemption.validity(NOW_UNIX_MS + 1), Validity::Ended);
        assert!(until("2020-01-01").is_ok() && until("2027-12-26").is_ok());
        assert_eq!(
            until("2027-12-27").unwrap_err(),
            "a.toml: policy a: exempt.key.until: 2027-12-27 is more than a year away: write 2027-12-26 or earlier"
        );
    }

    #[test]
    fn invalid_exemptions_are_refused() {
        for date in ["\"27-03-31\"", "\"2027-02-30\"", "\"31.03.2027\"", "\"\"", "2027-03-31T10:00:00Z"] {
            assert!(until(date).unwrap_err().contains("such as 2027-03-31"), "{date}");
        }
        for (fields, expected) in [
            ("exempt.key = { until = 2027-03-31 }", "missing field `reason`"),
            ("exempt.key = { reason = \"r\" }", "missing field `until`"),
            ("exempt.key = { reason = \" \", until = 2027-03-31 }", "exempt: the reason for key has 0 bytes"),
            ("exempt.keys = { reason = \"r\", until = 2027-03-31 }", "`key`"),
        ] {
            let refusal = parse(fields).unwrap_err();
            assert!(refusal.contains(expected), "{refusal}");
        }
    }

    /// The digest of a policy is that of this text, so fields that it does not use must not appear.
    #[test]
    fn a_policy_without_the_fields_of_governance_is_serialized_without_them() {
        let set = parse("").unwrap();
        let text = serde_json::to_string(&set.policies().values().next().unwrap().document).unwrap();
        assert!(!text.contains("exempt") && !text.contains("callers"), "{text}");
    }
}
