//! To do: keys in doubt, unknown outcomes, kept events, unfinished sagas and open conflicts, oldest first.

use holdfast_client::proto::v1;
use maud::{Html, html};

use crate::base::{humanize, limits};
use crate::rules::reservation::held::{self, HeldEndpoint};
use crate::serving::api::conflicts;
use crate::serving::console::layout::{Page, Refusal};
use crate::serving::console::visit::{Visit, link};
use crate::serving::console::widgets::Column::{Number, Optional, Text};
use crate::serving::console::widgets::{
    Level, badge, cell, count, duration, endpoint_link, key_link, name, runbook_link, table, time, user,
};

pub(super) async fn page(visit: &Visit<'_>) -> Result<Page, Refusal> {
    let mut command = "holdfast ctl key list TENANT --state unresolved".to_owned();
    let doubt = super::doubt::section(visit).await;
    let mut body = html! { (doubt) (unknown_outcomes(visit)) (kept_events(visit)) (unfinished_sagas(visit)) };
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

/// The held keys and stored failures of each endpoint, from counts that the node keeps as it applies them.
fn unknown_outcomes(visit: &Visit<'_>) -> Html {
    let keys = visit.region.key_queries();
    let (unknown, left_to_checks) = (keys.unknown_outcomes(), keys.left_to_checks());
    let endpoints = unknown.endpoints();
    let total = held::total(&endpoints);
    let (shown, pager) = visit.window("from", &endpoints);
    let rows = shown.iter().map(|one| {
        let failures = unknown.failures.iter().find(|of| (&of.tenant, &of.endpoint) == (&one.tenant, &one.endpoint));
        let failures = failures.map_or(0, |of| of.keys);
        let [endpoint, _, oldest, action] = endpoint_row(visit, one, "unresolved");
        [endpoint, count(one.keys - failures), count(failures), oldest, action]
    });
    let columns =
        [Text("Endpoint"), Number("Held keys"), Number("Stored failures"), Text("Oldest request"), Text("Action")];
    let level = if unknown.held.is_empty() { Level::Warning } else { Level::Urgent };
    html! {
        h2 { "Unknown outcomes" @if total > 0 { " " (badge(level, humanize::count(total))) } }
        (visit.console.last_run.report())
        @if total > 0 {
            p.hint {
                "These requests may or may not have run. Their retries do not run until they are resolved. "
                (runbook_link("unknown-outcomes", "Runbook"))
            }
        }
        (table(columns, rows, if left_to_checks > 0 { "No key waits for a person." } else { "No outcome is unknown." }))
        (pager)
        @if left_to_checks > 0 { p.hint { "Checks are being asked about " (humanize::counted(left_to_checks, "held key")) "." } }
    }
}

/// The events of webhooks that have not run. Most clusters have none, and no section.
fn kept_events(visit: &Visit<'_>) -> Html {
    let kept = visit.region.key_queries().kept();
    let total: u64 = kept.iter().map(|one| one.keys).sum();
    let (shown, pager) = visit.window("events_from", &kept);
    let rows = shown.iter().map(|one| endpoint_row(visit, one, "kept"));
    html! {
        @if total > 0 {
            h2 { "Kept events " (badge(Level::Warning, humanize::count(total))) }
            p.hint {
                "The store has a delivery of these webhooks until they have run. If their sender has stopped, "
                code { "holdfast ctl key redeliver" } " sends those that are not held. "
                (runbook_link("unknown-outcomes", "Runbook"))
            }
            (table([Text("Endpoint"), Number("Events"), Text("Oldest event"), Text("Action")], rows, ""))
            (pager)
        }
    }
}

/// The sagas that no attempt continues. Held ones are among the unknown outcomes.
fn unfinished_sagas(visit: &Visit<'_>) -> Html {
    let sagas = visit.region.key_queries().suspended();
    let total: u64 = sagas.iter().map(|one| one.keys).sum();
    let (shown, pager) = visit.window("sagas_from", &sagas);
    let rows = shown.iter().map(|one| endpoint_row(visit, one, "unfinished"));
    html! {
        @if total > 0 {
            h2 { "Unfinished sagas " (badge(Level::Warning, humanize::count(total))) }
            p.hint {
                "Their work is done in part. A retry or a worker continues them, and until then their keys do not expire. "
                (runbook_link("unknown-outcomes", "Runbook"))
            }
            (table([Text("Endpoint"), Number("Sagas"), Text("Oldest request"), Text("Action")], rows, ""))
            (pager)
        }
    }
}

/// The keys of an endpoint that are listed under `state`.
fn endpoint_row(visit: &Visit<'_>, counted: &HeldEndpoint, state: &str) -> [Html; 4] {
    let (tenant, endpoint) = (counted.tenant.as_str(), counted.endpoint.as_str());
    let list = link("keys", &[("tenant", tenant), ("endpoint", endpoint), ("state", state)]);
    let show = if state == "kept" { "Show the events" } else { "Show the keys" };
    [
        html! { (endpoint_link(tenant, endpoint)) div.hint { (name(tenant)) } },
        count(counted.keys),
        since(visit, counted.oldest.unix_ms()),
        html! { a href=(list) aria-label={ (show) " of " (endpoint) " of " (tenant) } { (show) } },
    ]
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
