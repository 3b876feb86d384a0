//! A validated request for a report, and which evidence and which function answer it.

use std::collections::BTreeMap;
use std::ops::Range;

use holdfast_client::proto::v1;

use crate::base::ids::EndpointName;
use crate::base::{clock, humanize, limits};
use crate::region::Region;
use crate::reports::governance::evidence::{Listed, Scope};
use crate::reports::governance::quarter::{self, Quarter};
use crate::reports::governance::{Document, Evidence, cadence, checklist, draft, inventory, maturity};
use crate::rules::traffic::{Day, OTHER};
use crate::serving::api::decode;
use crate::serving::api::error::{ApiError, Code};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Inventory,
    Check,
    Maturity,
    Quarter(Quarter),
    Due,
    Draft,
}

/// A request for a report.
#[derive(Debug)]
pub(super) struct Query {
    kind: Kind,
    scope: Scope,
    days: Range<Day>,
    listed: BTreeMap<EndpointName, Listed>,
}

impl Query {
    pub(super) fn parse(request: &v1::GetReportRequest) -> Result<Self, ApiError> {
        let today = Day::of(clock::wall_unix_ms());
        let count = request.days.unwrap_or(limits::DEFAULT_REPORT_DAYS);
        if !limits::REPORT_DAYS.contains(&count) {
            let (least, most) = (limits::REPORT_DAYS.start(), limits::REPORT_DAYS.end());
            return Err(invalid("days", format!("days is {count}: send {least} to {most}")));
        }
        let quarter = given(&request.quarter).map(str::parse::<Quarter>).transpose();
        let quarter = quarter.map_err(|detail| invalid("quarter", detail))?.unwrap_or_else(|| Quarter::of(today));
        let (kind, days) = match request.kind.as_str() {
            "inventory" => (Kind::Inventory, today.last_days(count)),
            "check" => (Kind::Check, today.last_days(count)),
            "maturity" => (Kind::Maturity, today.last_days(count)),
            "policies" => (Kind::Draft, today.last_days(count)),
            "report" => (Kind::Quarter(quarter), quarter.days()),
            "due" => (Kind::Due, today.last_days(0)),
            other => {
                let detail = format!("{other:?} is no report: use inventory, check, maturity, report, due or policies");
                return Err(invalid("kind", detail));
            }
        };
        let tenant = given(&request.tenant).map(decode::tenant).transpose()?;
        let endpoint = given(&request.endpoint).map(decode::endpoint).transpose()?;
        Ok(Self { kind, scope: Scope { tenant, endpoint }, days, listed: parse_listed(&request.listed)? })
    }

    /// Whether it asks for a policy file, which is no document.
    pub(super) fn is_draft(&self) -> bool {
        self.kind == Kind::Draft
    }

    /// Drafts a policy file. Blocks.
    pub(super) fn draft(self, region: &Region) -> Result<String, ApiError> {
        let (evidence, omission) = self.evidence(region)?;
        Ok(omission.map(|note| format!("# {note}\n")).unwrap_or_default() + &draft::policies(&evidence))
    }

    /// Computes the report. Blocks.
    pub(super) fn document(self, region: &Region) -> Result<Document, ApiError> {
        let kind = self.kind;
        let (evidence, omission) = self.evidence(region)?;
        let mut document = match kind {
            Kind::Inventory => inventory::report(&evidence),
            Kind::Check => checklist::report(&evidence),
            Kind::Maturity => maturity::report(&evidence),
            Kind::Quarter(quarter) => {
                quarter::report(&evidence, quarter, &region.traffic().summary(quarter.previous().days())?)
            }
            Kind::Due => return Ok(cadence::report(&evidence)),
            Kind::Draft => return Err(invalid("kind", "a draft of policies has no tables".to_owned())),
        };
        document.notes.extend(omission);
        Ok(document)
    }

    /// The evidence, and a sentence on what it omits.
    fn evidence(self, region: &Region) -> Result<(Evidence, Option<String>), ApiError> {
        let (evidence, is_complete) = region.reports().evidence(self.scope, self.days)?;
        let omission = (!is_complete).then(|| {
            let most = humanize::count(limits::MAX_STORED_ENDPOINTS as u64);
            format!(
                "More than {most} endpoints have stored keys, and those of the last tenants are omitted: use --tenant."
            )
        });
        Ok((Evidence { listed: self.listed, ..evidence }, omission))
    }
}

pub(super) const fn invalid(field: &'static str, detail: String) -> ApiError {
    ApiError::Input { code: Code::InputInvalid, field, detail }
}

fn given(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

/// Parses the endpoints from files. Entries with the same name add up.
fn parse_listed(entries: &[v1::ListedEndpoint]) -> Result<BTreeMap<EndpointName, Listed>, ApiError> {
    let count = entries.iter().filter(|entry| entry.endpoint != OTHER).count();
    if count > limits::MAX_LISTED_ENDPOINTS {
        let most = limits::MAX_LISTED_ENDPOINTS;
        return Err(invalid("listed", format!("{count} endpoints are listed: send {most}, and the rest as {OTHER:?}")));
    }
    let mut listed: BTreeMap<EndpointName, Listed> = BTreeMap::new();
    for entry in entries {
        let sum = listed.entry(decode::endpoint(&entry.endpoint)?).or_default();
        sum.in_openapi |= entry.in_openapi;
        sum.logged_requests = sum.logged_requests.saturating_add(entry.logged_requests);
    }
    Ok(listed)
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    fn inventory() -> v1::GetReportRequest {
        v1::GetReportRequest { kind: "inventory".to_owned(), ..v1::GetReportRequest::default() }
    }

    /// An inventory with as many endpoints of the greatest length, and the others.
    fn listing(count: usize) -> v1::GetReportRequest {
        let names = (0..count).map(|number| format!("{number:0width$}", width = limits::MAX_ENDPOINT_BYTES));
        let entry = |endpoint| v1::ListedEndpoint { endpoint, in_openapi: true, logged_requests: u64::MAX };
        v1::GetReportRequest { listed: names.chain([OTHER.to_owned()]).map(entry).collect(), ..inventory() }
    }

    #[test]
    fn an_invalid_query_names_its_field() {
        for (field, request) in [
            ("kind", v1::GetReportRequest::default()),
            ("days", v1::GetReportRequest { days: Some(0), ..inventory() }),
            ("days", v1::GetReportRequest { days: Some(401), ..inventory() }),
            ("quarter", v1::GetReportRequest { quarter: "2026Q5".to_owned(), ..inventory() }),
            ("tenant", v1::GetReportRequest { tenant: "a/b".to_owned(), ..inventory() }),
            ("endpoint", v1::GetReportRequest { endpoint: "\n".to_owned(), ..inventory() }),
            ("listed", listing(limits::MAX_LISTED_ENDPOINTS + 1)),
        ] {
            assert_eq!(Query::parse(&request).err().and_then(|error| error.field()), Some(field));
        }
    }

    #[test]
    fn the_largest_query_fits_one_message() {
        let request = listing(limits::MAX_LISTED_ENDPOINTS);
        assert!(request.encoded_len() < limits::MAX_REPORT_REQUEST_BYTES);
        assert_eq!(Query::parse(&request).unwrap().listed.len(), limits::MAX_LISTED_ENDPOINTS + 1);
    }
}
