//! To do: keys in doubt, unknown outcomes and open conflicts, oldest first.

use holdfast_client::proto::v1;
use maud::{Html, html};

use crate::base::{humanize, limits};
use crate::serving::api::conflicts;
use crate::serving::console::layout::{Page, Refusal};
use crate::serving::console::visit::{Visit, link};
use crate::serving::console::widgets::Column::{Number, Optional, Text};
use crate::serving::console::widgets::{
    Level, badge, cell, count, duration, endpoint_link, key_link, name, runbook_link, table, time, user,
};

pub(super) async fn page(visit: &Visit<'_>) -> Result<Page, Refusal> {
    let mut command = "holdfast ctl key list TENANT --state outcome_unknown".to_owned();
    let doubt = super::doubt::section(visit).await;
    let mut body = html! { (doubt) (unknown_outcomes(visit)) };
    if !visit.region.is_single_region() {
        command.push_str("; holdfast ctl conflicts");
        let conflicts = open_conflicts(visit).await?;
        body = html! { (body) (conflicts) };
    }
    Ok(Page { body, ..Page::of_section("todo", "Which requests wait for a decision?", command, visit.now_unix_ms) })
}

/// How a form names a key, with the grant that the operator saw, and the revision of an outcome to correct. None of the
/// parts has a space.
pub(in crate::serving::console) fn selection_value(
    fencing: &str,
    revision: Option<u32>,
    tenant: &str,
    key: &str,
) -> String {
    let revision = revision.map(|revision| format!("@{revision}")).unwrap_or_default();
    format!("{fencing}{revision} {tenant} {key}")
}

/// A moment, and how long ago it was, in steps that do not change the page at every refresh.
fn since(visit: &Visit<'_>, unix_ms: u64) -> Html {
    let age_ms = visit.now_unix_ms.saturating_sub(unix_ms);
    html! { @if age_ms < 120_000 { "just now" } @else { (duration(age_ms)) " ago" } div.hint { (time(unix_ms)) } }
}

/// The held keys of each endpoint, from counts that the node keeps as it applies them.
fn unknown_outcomes(visit: &Visit<'_>) -> Html {
    let held = visit.region.key_queries().held();
    let total: u64 = held.iter().map(|one| one.keys).sum();
    let (shown, pager) = visit.window("from", &held);
    let rows = shown.iter().map(|one| {
        let (tenant, endpoint) = (one.tenant.as_str(), one.endpoint.as_str());
        let list = link("keys", &[("tenant", tenant), ("endpoint", endpoint), ("state", "outcome_unknown")]);
        [
            html! { (endpoint_link(tenant, endpoint)) div.hint { (name(tenant)) } },
            count(one.keys),
            since(visit, one.oldest.unix_ms()),
            html! { a href=(list) aria-label={ "Show the keys of " (endpoint) " of " (tenant) } { "Show the keys" } },
        ]
    });
    html! {
        h2 { "Unknown outcomes" @if total > 0 { " " (badge(Level::Urgent, humanize::count(total))) } }
        (visit.console.last_run.report())
        @if total > 0 {
            p.hint {
                "The service did not report whether these requests ran. Their retries are refused until they are resolved. "
                (runbook_link("unknown-outcomes", "Runbook"))
            }
        }
        (table([Text("Endpoint"), Number("Held keys"), Text("Oldest request"), Text("Action")], rows, "No outcome is unknown."))
        (pager)
    }
}

async fn open_conflicts(visit: &Visit<'_>) -> Result<Html, Refusal> {
    let after = visit.params.get("after").to_owned();
    let mut open = visit.read(move |region| conflicts::oldest(region, &after, limits::CONSOLE_ROWS + 1)).await?;
    let has_more = open.len() > limits::CONSOLE_ROWS;
    open.truncate(limits::CONSOLE_ROWS);
    let rows = open.iter().map(|conflict| {
        let v1::Conflict { id, tenant, key, endpoint, worker, .. } = conflict;
        let action = |path, text| html! { a href=(link(path, &[("id", id)])) aria-label={ (text) " the conflict of " (key) } { (text) } };
        [
            html! { (key_link(tenant, key)) div.hint { (name(tenant)) } },
            html! { @if !endpoint.is_empty() { (endpoint_link(tenant, endpoint)) } },
            since(visit, conflict.found_at_unix_ms),
            if worker.is_empty() { cell("not taken") } else { user(worker) },
            html! { @if visit.may_act() { span.links { (action("take-conflict", "Take")) (action("close-conflict", "Close")) } } },
        ]
    });
    let columns = [Text("Key"), Text("Endpoint"), Text("Found"), Text("Taken by"), Optional("Action")];
    let total = visit.sample.conflicts.unwrap_or_default();
    Ok(html! {
        h2 {
            "Conflicts"
            @if total > 0 { " " (badge(Level::Warning, html! { (humanize::count(total as u64)) @if total >= limits::MAX_COUNTED_CONFLICTS { " or more" } })) }
        }
        @if !open.is_empty() {
            p.hint { "These requests ran twice, or may have. The second effect has to be undone. " (runbook_link("conflicts", "Runbook")) }
        }
        (table(columns, rows, "No conflict is open."))
        p.pager {
            @if !visit.params.get("after").is_empty() { a href=(visit.link_with("after", "")) { "Oldest conflicts" } }
            @if let Some(last) = open.last().filter(|_| has_more) { a href=(visit.link_with("after", &conflicts::cursor_after(last))) { "Later conflicts" } }
        }
    })
}
