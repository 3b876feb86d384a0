//! To do: keys in doubt, unknown outcomes and open conflicts, oldest first.

use holdfast_client::proto::v1;
use maud::{Markup, html};

use crate::base::ids::TenantId;
use crate::base::{humanize, limits};
use crate::region::queries::backlog::{Backlog, place};
use crate::rules::reservation::summary::KeySummary;
use crate::serving::api::conflicts;
use crate::serving::console::layout::{Page, Refusal};
use crate::serving::console::visit::{Visit, link};
use crate::serving::console::widgets::Column::{Optional, Text};
use crate::serving::console::widgets::{
    Level, badge, cell, duration, endpoint_link, key_link, name, notice, runbook_link, table, time, user,
};

pub(super) async fn page(visit: &Visit<'_>) -> Result<Page, Refusal> {
    let backlog = visit.console.backlog.latest();
    let mut command = "holdfast ctl key list TENANT --state outcome_unknown".to_owned();
    let mut body = super::doubt::section(visit).await;
    body.0.push_str(&unknown_outcomes(visit, &backlog).0);
    if !visit.region.is_single_region() {
        command.push_str("; holdfast ctl conflicts");
        body.0.push_str(&open_conflicts(visit).await?.0);
    }
    let read_at = if backlog.at_unix_ms == 0 { visit.now_unix_ms } else { backlog.at_unix_ms };
    Ok(Page { body, ..Page::of_section("todo", "Which requests wait for a decision?", command, read_at) })
}

/// How a form names a key, with the grant that the operator saw. None of the parts has a space.
pub(in crate::serving::console) fn selection_value(fencing: &str, tenant: &str, key: &str) -> String {
    format!("{fencing} {tenant} {key}")
}

/// A moment, and how long ago it was, in steps that do not change the page at every refresh.
fn since(visit: &Visit<'_>, unix_ms: u64) -> Markup {
    let age_ms = visit.now_unix_ms.saturating_sub(unix_ms);
    html! { @if age_ms < 120_000 { "just now" } @else { (duration(age_ms)) " ago" } div.hint { (time(unix_ms)) } }
}

/// The keys from the cursor on, and the links to the others. The cursor is a key, because the list shrinks while it is read.
fn window<'a>(visit: &Visit<'_>, backlog: &'a Backlog) -> (&'a [(TenantId, KeySummary)], Markup) {
    let all = &backlog.oldest;
    let parts = <[&str; 3]>::try_from(visit.params.get("from").splitn(3, ' ').collect::<Vec<_>>()).ok();
    let from = parts.and_then(|[unix_ms, tenant, key]| Some((unix_ms.parse().ok()?, tenant, key)));
    let start = all.partition_point(|key| Some(place(key)) < from);
    let end = all.len().min(start + limits::CONSOLE_ROWS);
    let links = html! {
        p.pager {
            @if from.is_some() { a href=(visit.link_with("from", "")) { "Oldest" } }
            @if let Some((unix_ms, tenant, key)) = all.get(end).map(place) {
                a href=(visit.link_with("from", &format!("{unix_ms} {tenant} {key}"))) { "Next" }
            }
        }
    };
    (all.get(start..end).unwrap_or_default(), links)
}

fn unknown_outcomes(visit: &Visit<'_>, backlog: &Backlog) -> Markup {
    let (keys, pager) = window(visit, backlog);
    let rows = keys.iter().map(|(tenant, summary)| {
        let (tenant, key) = (tenant.as_str(), summary.key.as_str());
        let value = selection_value(&summary.token.to_string(), tenant, key);
        [
            html! { @if visit.may_act() { input type="checkbox" name="key" value=(value) aria-label={ "Select " (key) }; } },
            html! { (key_link(tenant, key)) div.hint { (name(tenant)) } },
            endpoint_link(tenant, &summary.endpoint),
            since(visit, summary.changed_at.unix_ms()),
            html! { @if let Some(step) = &summary.checkpoint_name { (name(step)) } },
            html! { @if visit.may_act() { a href=(link("resolve", &[("key", &value)])) aria-label={ "Resolve " (key) } { "Resolve" } } },
        ]
    });
    let columns = [
        Optional("Select"),
        Text("Key"),
        Text("Endpoint"),
        Text("Unknown since"),
        Optional("Checkpoint"),
        Optional("Action"),
    ];
    let if_empty = match backlog.total {
        0 if backlog.is_complete => "No outcome is unknown.",
        0 => "",
        _ => "No later key is listed.",
    };
    html! {
        h2 { "Unknown outcomes" @if backlog.total > 0 { " " (badge(Level::Urgent, humanize::count(backlog.total as u64))) } }
        @if backlog.total > 0 {
            p.hint {
                "The service did not report whether these requests ran. Their retries are refused until they are resolved. "
                (runbook_link("unknown-outcomes", "Runbook"))
            }
        }
        @if !backlog.is_complete { (notice(Level::Warning, "This node has not read all keys. There may be more, also older ones.")) }
        form method="post" action="/console/resolve" {
            input type="hidden" name="token" value=(visit.viewer.form_token);
            (table(columns, rows, if_empty))
            @if visit.may_act() && !keys.is_empty() {
                p.buttons { button.primary { "Resolve the selected keys" } button.select-all type="button" { "Select all" } }
            }
        }
        (pager)
        @if backlog.total > backlog.oldest.len() {
            p.hint { "The oldest " (humanize::count(backlog.oldest.len() as u64)) " are listed. Others follow as these are resolved." }
        }
    }
}

async fn open_conflicts(visit: &Visit<'_>) -> Result<Markup, Refusal> {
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
