//! The plan: a CSV file that people read and edit, also in a spreadsheet. Rows that begin with `# ` stand before its
//! header and bind it to a cluster, a tenant and an endpoint.
//!
//! A text that a spreadsheet would evaluate or change gets a `'` before it, as does one that begins with `'`. Reading
//! removes one `'`.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::cells::require_decoded;
use super::decide::Coverage;
use super::effects::{RESPONSE_BODY, RESPONSE_STATUS, Response, excerpt};
use super::record::Grant;
use super::rows::{Item, Row, Rows};
use super::{BadLine, Period, lookalikes, rfc3339};
use crate::base::ids::{EndpointName, IdempotencyKey, TenantId};
use crate::base::time::Span;

const FIRST_ROW: &str = "# holdfast plan";
const VERSION: &str = "1";
/// Stands between the ids in the column `effects`.
pub(super) const EFFECT_SEPARATOR: &str = " | ";
const COLUMNS: [&str; 9] =
    ["action", "key", "finding", "state", "grant", "effects", RESPONSE_STATUS, RESPONSE_BODY, "reason"];

/// What is to be done about a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Action {
    /// Record that it ran.
    Complete,
    /// Record that it did not run, so that a retry runs.
    Release,
    /// People or their program undo its further effects.
    Compensate,
    /// People have to find out more.
    Look,
}

/// How file and store disagree on a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Finding {
    /// It has several effects.
    RanTwice,
    /// It has an effect, and a record without a response.
    Unrecorded,
    /// It has an effect, and no record under the endpoint.
    UnknownKey,
    /// It has a record, and no effect in the file.
    NoEffect,
}

/// What a plan was made for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Binding {
    /// The id of the cluster.
    pub cluster: String,
    /// The tenant.
    pub tenant: TenantId,
    /// The endpoint.
    pub endpoint: EndpointName,
    /// What the effects file proved.
    pub coverage: Coverage,
}

/// A line of a plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Line {
    /// What is to be done.
    pub action: Action,
    /// The key.
    pub key: String,
    /// What was found.
    pub finding: Finding,
    /// The key's state then, for people.
    pub state: String,
    /// Its grant then. The line holds only as long as there is no later one.
    pub grant: Option<Grant>,
    /// The ids of its effects.
    pub effects: String,
    /// The response to complete it with.
    pub response: Option<Response>,
    /// Why, for people.
    pub reason: String,
}

/// Reads the lines of a plan.
#[derive(Debug)]
pub(crate) struct PlanFile {
    rows: Rows,
    settings: BTreeMap<String, Row>,
    columns: Option<[Option<usize>; 9]>,
}

impl Action {
    /// The word in plans and reports.
    #[must_use]
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Complete => "complete",
            Self::Release => "release",
            Self::Compensate => "compensate",
            Self::Look => "look",
        }
    }
}

impl Finding {
    /// The word in plans and reports.
    #[must_use]
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::RanTwice => "ran_twice",
            Self::Unrecorded => "unrecorded",
            Self::UnknownKey => "unknown_key",
            Self::NoEffect => "no_effect",
        }
    }
}

impl Binding {
    /// The text of a plan before its lines.
    #[must_use]
    pub(crate) fn head(&self) -> String {
        let Coverage { complete, margin } = self.coverage;
        let times = complete.map(|period| [period.from_ms, period.to_ms].map(rfc3339));
        let [from, to] = times.unwrap_or_default();
        let rows = [
            csv_row(&[FIRST_ROW, VERSION]),
            csv_row(&["# cluster", &self.cluster]),
            csv_row(&["# tenant", self.tenant.as_str()]),
            csv_row(&["# endpoint", self.endpoint.as_str()]),
            csv_row(&["# complete", &from, &to]),
            csv_row(&["# margin", &margin.map(String::from).unwrap_or_default()]),
            csv_row(&COLUMNS),
        ];
        // With the mark, spreadsheets read the file as UTF-8.
        format!("\u{feff}{}", rows.concat())
    }
}

impl Line {
    /// Whether the key has had an effect, and applying the line leaves it without a response.
    #[must_use]
    pub(crate) const fn leaves_unprotected(&self) -> bool {
        matches!((self.action, self.finding), (Action::Look, Finding::Unrecorded | Finding::UnknownKey))
    }

    /// The line as a row of the plan, with its line end.
    #[must_use]
    pub(crate) fn to_csv(&self) -> String {
        // Without the letter, a spreadsheet would save 1.10 as 1.1.
        let grant = self.grant.map(|grant| format!("g{}.{}", grant.epoch, grant.sequence)).unwrap_or_default();
        let (status, body) = match &self.response {
            Some(Response::Known { status, body }) => (status.to_string(), body.as_str()),
            Some(Response::Lost { .. }) | None => (String::new(), ""),
        };
        let (action, finding) = (self.action.as_str(), self.finding.as_str());
        csv_row(&[action, &self.key, finding, &self.state, &grant, &self.effects, &status, body, &self.reason])
    }

    fn parse([action, key, finding, state, grant, effects, status, body, reason]: [&str; 9]) -> Result<Self, String> {
        let actions = [Action::Complete, Action::Release, Action::Compensate, Action::Look];
        let findings = [Finding::RanTwice, Finding::Unrecorded, Finding::UnknownKey, Finding::NoEffect];
        let Some(action) = actions.into_iter().find(|known| known.as_str().eq_ignore_ascii_case(action)) else {
            return Err(format!("{} is no action: write complete, release, compensate or look", excerpt(action)));
        };
        let Some(finding) = findings.into_iter().find(|known| known.as_str() == finding) else {
            return Err(format!("{} is no finding: keep that column as it was", excerpt(finding)));
        };
        IdempotencyKey::parse(key).map_err(|error| format!("{} is no key: {error}", excerpt(key)))?;
        let parse_grant = || {
            let (epoch, sequence) = grant.strip_prefix('g')?.split_once('.')?;
            Some(Grant { epoch: epoch.parse().ok()?, sequence: sequence.parse().ok()? })
        };
        let (is_empty, parsed) = (grant.is_empty(), parse_grant());
        if !is_empty && parsed.is_none() {
            return Err(format!("{} is no grant: keep that column as it was", excerpt(grant)));
        }
        require_decoded(RESPONSE_BODY, body)?;
        let first = effects.split(EFFECT_SEPARATOR).next().filter(|id| !id.is_empty() && action == Action::Complete);
        let response = Response::parse(status, body)?.or_else(|| Some(Response::Lost { effect: first?.to_owned() }));
        if action == Action::Complete && response.is_none() {
            return Err(format!("`complete` needs a response: fill in {RESPONSE_STATUS}"));
        }
        if action == Action::Release && (finding != Finding::NoEffect || !effects.is_empty() || is_empty) {
            return Err("`release` is only for a key with a grant and without effects: write look".to_owned());
        }
        let [key, state, effects, reason] = [key, state, effects, reason].map(str::to_owned);
        Ok(Self { action, key, finding, state, grant: parsed, effects, response, reason })
    }
}

impl Default for PlanFile {
    fn default() -> Self {
        Self { rows: Rows::new(["action", "key"]), settings: BTreeMap::new(), columns: None }
    }
}

impl PlanFile {
    /// Takes the next line of the file. Returns the line of the plan that ends in it, and the number where it begins.
    ///
    /// # Errors
    /// If that line is invalid.
    pub(crate) fn push(&mut self, number: u64, line: &str) -> Result<Option<(u64, Line)>, BadLine> {
        match self.rows.push(number, line)? {
            None => Ok(None),
            Some(Item::Title(row)) => {
                self.settings.insert(row.cell(Some(0)).to_owned(), row);
                Ok(None)
            }
            Some(Item::Data(row)) if row.cell(Some(0)) == FIRST_ROW => {
                Err(row.bad("a second plan begins here: apply each plan by itself".to_owned()))
            }
            Some(Item::Data(row)) if row.cell(Some(0)).starts_with("# ") => Ok(None),
            Some(Item::Data(row)) => {
                let columns = self.columns.get_or_insert_with(|| COLUMNS.map(|name| self.rows.column(name)));
                let cells = columns.map(|column| unescape(row.cell(column)));
                let parsed = self.rows.check_width(&row).and_then(|()| Line::parse(cells));
                parsed.map(|line| Some((row.number, line))).map_err(|why| row.bad(why))
            }
        }
    }

    /// Ends the file, and returns what the plan was made for.
    ///
    /// # Errors
    /// If the file is no plan, or the rows before its header were changed.
    pub(crate) fn finish(self) -> Result<Binding, BadLine> {
        self.setting(FIRST_ROW, |version, _| match version {
            VERSION => Ok(()),
            other => Err(format!("the plan has version {}, and this program reads {VERSION}", excerpt(other))),
        })?;
        self.rows.finish()?;
        let period = |from: &str, to: &str| (!from.is_empty()).then(|| Period::parse(from, to)).transpose();
        Ok(Binding {
            cluster: self.setting("# cluster", |id, _| Ok(id.to_owned()))?,
            tenant: self.setting("# tenant", |name, _| TenantId::parse(name).map_err(|error| error.to_string()))?,
            endpoint: self
                .setting("# endpoint", |name, _| EndpointName::parse(name).map_err(|error| error.to_string()))?,
            coverage: Coverage {
                complete: self.setting("# complete", period)?,
                margin: self.setting("# margin", |span, _| (!span.is_empty()).then(|| margin(span)).transpose())?,
            },
        })
    }

    fn setting<T>(&self, name: &str, parse: impl FnOnce(&str, &str) -> Result<T, String>) -> Result<T, BadLine> {
        let why = format!("the row `{name}` is missing: apply a plan that `holdfast reconcile` wrote");
        let row = self.settings.get(name).ok_or(BadLine { number: 1, why })?;
        parse(unescape(row.cell(Some(1))), unescape(row.cell(Some(2)))).map_err(|why| row.bad(why))
    }
}

/// Parses the margin for late settlement.
///
/// # Errors
/// If the text is no duration, or is zero.
pub(crate) fn margin(text: &str) -> Result<Span, String> {
    let span: Span = text.parse()?;
    if span.ms() == 0 {
        return Err("a margin of zero allows for no late settlement: write for example 3d".to_owned());
    }
    Ok(span)
}

fn csv_row(cells: &[&str]) -> String {
    let mut row = cells.iter().map(|cell| escape(cell)).collect::<Vec<_>>().join(",");
    row.push_str("\r\n");
    row
}

fn escape(text: &str) -> Cow<'_, str> {
    let mut cell = Cow::Borrowed(text);
    if text.starts_with(['=', '+', '-', '@', '\t', '\r', '\'']) || lookalikes::is_fragile(text) {
        cell = format!("'{cell}").into();
    }
    // The other separators too, because spreadsheets may split at several.
    if text.contains([',', ';', '|', '\t', '"', '\r', '\n']) {
        cell = format!("\"{}\"", cell.replace('"', "\"\"")).into();
    }
    cell
}

fn unescape(cell: &str) -> &str {
    cell.strip_prefix('\'').unwrap_or(cell)
}
