//! Governance: the reports of `holdfast governance`, with downloads. A report reads days of traffic, so the page does
//! not refresh itself.

use holdfast_client::proto::v1;
use http::StatusCode;
use maud::{Html, html};

use crate::base::humanize::shell_word;
use crate::reports::governance::Document;
use crate::reports::governance::document::{Cell, Outcome, Table};
use crate::reports::governance::render::{self, Format, readable};
use crate::serving::api::governance::document;
use crate::serving::console::layout::{Download, Page, Refusal};
use crate::serving::console::visit::{Visit, link};
use crate::serving::console::widgets::{Column, Level, badge, grid, name, time, user};

/// A tab of the page.
struct Report {
    /// Its subcommand.
    kind: &'static str,
    name: &'static str,
    question: &'static str,
    /// The parameters that it takes, which are also flags of the subcommand.
    filters: &'static [&'static str],
}

/// A table with more columns needs the whole width of a wide screen.
const DENSE_COLUMNS: usize = 7;
/// A text of up to this many ASCII characters without a blank is not broken.
const WORD_BYTES: usize = 20;

const SCOPE: &[&str] = &["tenant", "endpoint"];
const REPORTS: [Report; 5] = [
    Report {
        kind: "maturity",
        name: "Maturity",
        question: "Which level is reached, and what does the next one lack?",
        filters: SCOPE,
    },
    Report {
        kind: "inventory",
        name: "Inventory",
        question: "Which endpoints change something, and do their requests have keys?",
        filters: SCOPE,
    },
    Report {
        kind: "check",
        name: "Checklist",
        question: "Which endpoints may run twice, and what mends that?",
        filters: SCOPE,
    },
    Report {
        kind: "report",
        name: "Quarter",
        question: "Is it better than in the quarter before?",
        filters: &["tenant", "endpoint", "quarter"],
    },
    Report { kind: "due", name: "Reviews", question: "Which review is due?", filters: &[] },
];

/// The formats of downloads, with the extension of the file and the media type.
const DOWNLOADS: [(&str, Format, &str); 3] = [
    ("md", Format::Markdown, "text/markdown; charset=utf-8"),
    ("json", Format::Json, "application/json"),
    ("csv", Format::Csv, "text/csv; charset=utf-8; header=present"),
];

pub(super) async fn page(visit: &Visit<'_>) -> Result<Page, Refusal> {
    let wanted = visit.params.get("report");
    let report = REPORTS.iter().find(|report| wanted.is_empty() || report.kind == wanted);
    let report = report.ok_or_else(|| Refusal::new(StatusCode::NOT_FOUND, "There is no such report."))?;
    let filters: Vec<(&str, &str)> = report.filters.iter().map(|name| (*name, visit.params.get(name).trim())).collect();
    let value =
        |name: &str| filters.iter().find(|(filter, _)| *filter == name).map_or("", |(_, value)| value).to_owned();
    let request = v1::GetReportRequest {
        kind: report.kind.to_owned(),
        tenant: value("tenant"),
        endpoint: value("endpoint"),
        quarter: value("quarter"),
        ..v1::GetReportRequest::default()
    };
    let given = filters.iter().filter(|(_, value)| !value.is_empty());
    let flags: String = given.map(|(name, value)| format!(" --{name} {}", shell_word(value))).collect();
    let command = format!("holdfast governance {}{flags}", report.kind);
    let section = Page::of_section("governance", report.question, command, visit.now_unix_ms);
    let page = Page { read_at: None, controls: controls(visit, report, &filters), ..section };
    Ok(match document(&visit.console.services, &request).await.map_err(Refusal::from) {
        Ok(document) if visit.params.get("download").is_empty() => Page { body: body(visit, &document), ..page },
        Ok(document) => Page { download: Some(download(visit, document).await?), ..page },
        Err(refusal) => Page { status: refusal.status, body: refusal.notice(), ..page },
    })
}

fn controls(visit: &Visit<'_>, current: &Report, filters: &[(&str, &str)]) -> Html {
    let scope = SCOPE.iter().map(|name| (*name, visit.params.get(name))).filter(|(_, value)| !value.is_empty());
    html! {
        nav.tabs aria-label="Reports" {
            @for report in &REPORTS {
                @let params: Vec<_> = [("report", report.kind)].into_iter().chain(scope.clone()).collect();
                a href=(link("governance", &params)) aria-current=[(report.kind == current.kind).then_some("page")] { (report.name) }
            }
        }
        @if !filters.is_empty() {
            form.search action="/console/governance" {
                input type="hidden" name="report" value=(current.kind);
                @for (name, value) in filters {
                    label.filter {
                        span { (name) }
                        input name=(name) value=(value) placeholder=(if *name == "quarter" { "such as 2026Q4" } else { "all" })
                            spellcheck="false" autocapitalize="off";
                    }
                }
                button.primary { "Show" }
            }
        }
    }
}

fn body(visit: &Visit<'_>, document: &Document) -> Html {
    html! {
        div.explanation { @for note in &document.notes { p { (user(note)) } } }
        p.links {
            span.hint { "Figures of " (time(document.made_at_unix_ms)) }
            a href=(visit.link_with("download", "md")) { "Download as Markdown" }
            a href=(visit.link_with("download", "json")) { "Download as JSON" }
        }
        @for table in &document.tables { (section(visit, table)) }
    }
}

fn section(visit: &Visit<'_>, table: &Table) -> Html {
    let (rows, pager) = visit.window(&format!("from_{}", table.id), &table.rows);
    let columns = table.columns.iter().enumerate().map(|(at, column)| match table.has_numbers_in(at) {
        true => Column::Number(column.title),
        false => Column::Optional(column.title),
    });
    let cells = |row: &Vec<Cell>| table.columns.iter().zip(row).map(|(column, value)| cell(column.id, value)).collect();
    let rows: Vec<Vec<Html>> = rows.iter().map(cells).collect();
    let csv = format!("{}&table={}", visit.link_with("download", "csv"), table.id);
    html! {
        h2 { (table.title) }
        div.explanation { @for note in &table.notes { p { (user(note)) } } }
        div.report.dense[table.columns.len() > DENSE_COLUMNS] {
            (grid(&columns.collect::<Vec<_>>(), &rows, if table.notes.is_empty() { "None." } else { "" }))
        }
        (pager)
        @if !rows.is_empty() { p.links { a href=(csv) aria-label={ "Download as CSV: " (table.title) } { "Download as CSV" } } }
    }
}

fn cell(column: &str, cell: &Cell) -> Html {
    match cell {
        Cell::Text(text) if matches!(column, "tenant" | "endpoint" | "client_version") => name(text),
        Cell::Text(text) if text.len() <= WORD_BYTES && text.bytes().all(|byte| byte.is_ascii_graphic()) => {
            html! { (text) }
        }
        Cell::Text(text) => user(text),
        Cell::Command(command) => html! { code { (command) } },
        Cell::Time(unix_ms) => time(*unix_ms),
        Cell::Outcome(outcome) => badge(level(*outcome), outcome.as_str()),
        Cell::Empty | Cell::Name { .. } | Cell::Count(_) | Cell::Bytes(_) | Cell::Percent(_) | Cell::Duration(_) => {
            html! { (readable(cell)) }
        }
    }
}

const fn level(outcome: Outcome) -> Level {
    match outcome {
        Outcome::Fail => Level::Urgent,
        Outcome::NotMeasured => Level::Warning,
        Outcome::Exempt => Level::Neutral,
        Outcome::Pass => Level::Good,
    }
}

async fn download(visit: &Visit<'_>, document: Document) -> Result<Download, Refusal> {
    let refuse = |why: String| Refusal::new(StatusCode::BAD_REQUEST, why);
    let wanted = DOWNLOADS.into_iter().find(|(extension, ..)| *extension == visit.params.get("download"));
    let (extension, format, media_type) =
        wanted.ok_or_else(|| refuse("The formats are md, json and csv.".to_owned()))?;
    let table = Some(visit.params.get("table").to_owned()).filter(|id| !id.is_empty());
    // Used only if the report has a table of this name.
    let suffix = table.as_ref().map(|id| format!("-{id}")).unwrap_or_default();
    let file_name = format!("holdfast-{}{suffix}.{extension}", document.kind);
    let text = visit.read(move |_| Ok(render::render(&document, format, table.as_deref()))).await?.map_err(refuse)?;
    Ok(Download { file_name, media_type, text })
}
