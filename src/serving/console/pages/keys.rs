//! Keys: the search, and the state, the grants and the history of one key. Its response, the path of its
//! request and its checkpoint's data stay hidden.

use holdfast_client::http::is_outcome_mark;
use holdfast_client::proto::v1;
use http::StatusCode;
use maud::{Html, html};

use super::{doubt, key_list, selection_value};
use crate::base::clock;
use crate::base::humanize::{self, shell_word};
use crate::base::ids::key_in_scope;
use crate::rules::policy::response_filter::WITHHELD;
use crate::serving::api::decode;
use crate::serving::api::error::ApiError;
use crate::serving::api::queries::{UNDATED, check_note};
use crate::serving::console::layout::{Page, Refusal};
use crate::serving::console::sampler::PEER_TIMEOUT;
use crate::serving::console::visit::{Visit, link};
use crate::serving::console::widgets::Column::{Optional, Text};
use crate::serving::console::widgets::{
    Level, cell, counted, duration, endpoint_link, facts, fencing, key_state, name, notice, runbook_link, state_badge,
    table, time, user,
};

pub(super) async fn page(visit: &Visit<'_>) -> Page {
    let (tenant, key) = (visit.params.get("tenant").trim(), visit.params.get("key").trim());
    let scope = visit.params.get("scope").trim();
    let controls = html! {
        form.search action="/console/keys" {
            label { "Tenant" input name="tenant" value=(tenant) required spellcheck="false" autocapitalize="off"; }
            label.wide { "Idempotency key" input name="key" value=(key) placeholder="all" spellcheck="false" autocapitalize="off"; }
            label { "Scope of that key" input name="scope" value=(scope) placeholder="none" spellcheck="false" autocapitalize="off"; }
            @if key.is_empty() { (key_list::filters(visit)) }
            button.primary { "Look up" }
        }
    };
    let key = &key_in_scope(key, scope);
    let word = |text: &str, placeholder: &str| if text.is_empty() { placeholder.to_owned() } else { shell_word(text) };
    let command = format!("holdfast ctl key show {} {}", word(tenant, "TENANT"), word(key, "KEY"));
    let page = Page { controls, ..Page::of_section("keys", "What became of this key?", command, visit.now_unix_ms) };
    if key.is_empty() {
        let listed =
            if tenant.is_empty() { key_list::tenants(visit).await } else { key_list::keys(visit, tenant).await };
        let (status, body) =
            listed.map_or_else(|refusal| (refusal.status, refusal.notice()), |body| (page.status, body));
        // A list is not refreshed: each one may read thousands of records.
        return Page { status, body, command: key_list::command(visit), read_at: None, ..page };
    }
    let in_doubt = doubt::among(visit, &[(tenant, key.as_str())]).await.pop();
    let shown = match lookup(visit, tenant, key).await {
        Ok(found) if found.record.is_none() => Ok(absent(visit, tenant, scope).await),
        found => found.map(|found| record(visit, (tenant, key), &found, in_doubt.is_some())),
    };
    if let Some(listed) = &in_doubt {
        let known = shown.unwrap_or_else(|_| doubt::details(visit, listed));
        return Page { body: html! { (doubt::verdict(listed)) (known) }, ..page };
    }
    let refusal = match shown {
        Ok(body) => return Page { body, ..page },
        Err(refusal) => refusal,
    };
    let has_doubt =
        visit.sample.homes.iter().flat_map(|status| &status.ended).any(|ended| !ended.lost && !ended.global);
    let body = html! {
        (refusal.notice())
        @if has_doubt && refusal.status.is_server_error() {
            p {
                "A key that is in doubt can be shown when its region is back or declared lost. If it ran, resolve it under To do. "
                (runbook_link("lost-region", "Runbook"))
            }
        }
    };
    Page { status: refusal.status, body, ..page }
}

/// Asks the leader of a key for its record.
pub(in crate::serving::console) async fn lookup(
    visit: &Visit<'_>,
    tenant: &str,
    key: &str,
) -> Result<v1::LookupResponse, Refusal> {
    let call = decode::lookup(&v1::LookupRequest { tenant: tenant.to_owned(), key: key.to_owned() })?;
    // The deadline does not bound the wait for a leader that is stopped. A read can be dropped at any point.
    let asked = visit.console.services.router.call(&call, clock::monotonic().plus(PEER_TIMEOUT));
    match tokio::time::timeout(PEER_TIMEOUT, asked).await {
        Ok(answer) => Ok(answer.map_err(ApiError::from)?),
        Err(_) => {
            Err(Refusal::new(StatusCode::GATEWAY_TIMEOUT, "The leader of this key did not answer within a second."))
        }
    }
}

/// What a retry of a key gets.
pub(in crate::serving::console) fn meaning(record: &v1::Record) -> &'static str {
    if record.state() == v1::KeyState::Held && !record.cause.is_empty() {
        return "The attempt has ended without an outcome, but its work may go on. It can be resolved when its lease has ended.";
    }
    if record.state() == v1::KeyState::OutcomeUnknown && record.expires_at_unix_ms > 0 {
        return "It may have run in part. Retries are refused until it is resolved or expires.";
    }
    let Some(envelope) = &record.envelope else { return key_state(record.state()).1 };
    let header =
        |name: &str| envelope.headers.iter().find(|header| header.name == name).map(|header| &header.value[..]);
    match (header(WITHHELD), header("holdfast-replay-unavailable")) {
        (None, None) if has_failed(record) => {
            "It has failed, possibly after its effect. Every retry gets the stored failure."
        }
        _ if has_failed(record) => {
            "It has failed, possibly after its effect. The response is not stored, so every retry gets 409 replay-unavailable."
        }
        (Some(b"erased"), _) => "It ran, and its response was erased. Every retry gets 409 replay-unavailable.",
        (Some(b"sealed"), _) => "It ran, as a reconciliation has found. Every retry gets 409 replay-unavailable.",
        (Some(_), _) => {
            "It ran. Its policy keeps the response out of the store, so every retry gets 409 replay-unavailable."
        }
        (None, Some(b"streaming")) => {
            "It ran. It was streamed and not stored, so every retry gets 409 replay-unavailable."
        }
        (None, Some(_)) => "It ran. It was too large to be stored, so every retry gets 409 replay-unavailable.",
        (None, None) => key_state(record.state()).1,
    }
}

fn has_failed(record: &v1::Record) -> bool {
    record.envelope.as_ref().is_some_and(|envelope| {
        envelope.status >= 500 || envelope.headers.iter().any(|one| is_outcome_mark(&one.name, &one.value))
    })
}

/// What an event was. A verdict says which it is, as far as the later events and the state show that.
fn event_name(record: &v1::Record, place: usize, event: &v1::Event) -> String {
    let decides = |other: &&v1::Event| ["granted", "completed", "resolved"].contains(&other.kind.as_str());
    if event.kind != "resolved" {
        return event.kind.clone();
    }
    let before = record.history.iter().take(place).rfind(decides);
    let word = if before.is_some_and(|before| before.kind != "granted") { "corrected" } else { "resolved" };
    let verdict = match record.history.iter().skip(place + 1).find(decides).map(|next| next.kind.as_str()) {
        Some("granted") => ": it did not run",
        Some("resolved") => ", and replaced below",
        Some(_) => "",
        None if record.state() == v1::KeyState::Completed => ": it ran",
        None if [v1::KeyState::Released, v1::KeyState::Lapsed].contains(&record.state()) => ": it did not run",
        None => "",
    };
    format!("{word}{verdict}")
}

/// Names the likely reason why a key has no record.
async fn absent(visit: &Visit<'_>, tenant: &str, scope: &str) -> Html {
    let usages = visit.read(|region| Ok(region.usage().by_tenant())).await.unwrap_or_default();
    let (state, meaning) = key_state(v1::KeyState::Absent);
    // The header has the quotes, and the store has none.
    let unquoted = visit.params.get("key").trim().strip_prefix('"').and_then(|key| key.strip_suffix('"'));
    html! {
        p.verdict { (state) " " @if unquoted.is_some() { "No key is stored with these quotes." } @else { (meaning) } }
        p.hint {
            @if let Some(key) = unquoted {
                a href=(visit.link_with("key", key)) { "Look it up without them." }
            } @else if usages.keys().all(|known| known.as_str() != tenant) {
                "Check the tenant: this region has no key of " (name(tenant)) " at all. " a href=(link("keys", &[])) { "These tenants have keys." }
            } @else if scope.is_empty() {
                "If the service gives its callers a scope, or this is a webhook, the key is found only with that scope. Enter it above."
            } @else {
                "Check the scope: it has to be spelled as the service names it, also in its letter case."
            }
        }
    }
}

fn record(visit: &Visit<'_>, (tenant, key): (&str, &str), found: &v1::LookupResponse, is_in_doubt: bool) -> Html {
    let Some(record) = &found.record else { return Html::default() };
    let verdict = html! {
        p.verdict {
            (state_badge(record.state(), has_failed(record))) " " (meaning(record))
            @if let Some(note) = check_note(record) { " " (note) }
            @if record.checkpoint.is_some() && record.envelope.is_none() {
                " Steps up to its checkpoint may have run."
            }
        }
    };
    let moment = |unix_ms| html! { @if unix_ms > 0 { (time(unix_ms)) } };
    let size = |bytes: usize| humanize::bytes(bytes as u64);
    let pairs = [
        ("Endpoint", endpoint_link(tenant, &record.endpoint)),
        ("Path", html! { @if !record.path.is_empty() { "stored, and protected like a response" } }),
        ("Correlation id", html! { @if !record.correlation_id.is_empty() { (name(&record.correlation_id)) } }),
        (
            "Begun",
            html! { (moment(record.began_at_unix_ms)) @if !record.dated && !record.cause.is_empty() { div.hint { (UNDATED) } } },
        ),
        ("Cause", html! { @if !record.cause.is_empty() { (user(&record.cause)) (explained(&record.cause)) } }),
        ("Check", html! { @if !record.check.is_empty() { (user(&record.check)) } }),
        (
            "Other caller",
            html! { @if !record.other_caller.is_empty() { "A request was refused: " (user(&record.other_caller)) "." } },
        ),
        (
            "Last grant",
            html! { "attempt " (record.attempt) ", fencing token " code { (fencing(record.fencing)) } ", lease " (duration(record.lease_ms.into())) },
        ),
        (
            "Home",
            html! { @if let Some(at) = &found.epoch { (at.home) ", partition " (at.partition) ", epoch " (at.epoch) } },
        ),
        (
            "Checkpoint",
            html! { @if let Some(step) = &record.checkpoint { (name(&step.name)) ", " (size(step.data.len())) } },
        ),
        (
            "Kept delivery",
            html! {
                @if let Some(delivery) = &record.delivery {
                    @if delivery.method.is_empty() { "erased" } @else { (size(delivery.body.len())) }
                    @if record.acknowledged { ". Its sender has got a 2xx, so only " code { "holdfast ctl key redeliver" } " runs it." }
                }
            },
        ),
        (
            "Stored response",
            html! { @if let Some(response) = &record.envelope { "status " (response.status) ", " (size(response.body.len())) } },
        ),
        ("Completed", moment(record.completed_at_unix_ms)),
        ("Expires", moment(record.expires_at_unix_ms)),
    ];
    let events = record.history.iter().enumerate().map(|(place, event)| {
        [
            time(event.at_unix_ms),
            cell(event_name(record, place, event)),
            html! { code { (fencing(event.fencing)) } },
            user(&event.detail),
        ]
    });
    let is_open = is_in_doubt
        || [v1::KeyState::OutcomeUnknown, v1::KeyState::Lapsed].contains(&record.state())
        || record.state() == v1::KeyState::Released && (record.checkpoint.is_some() || record.delivery.is_some());
    let losses = &visit.region.cluster_config().losses;
    let is_stopped = record.envelope.is_none() && losses.stopped.iter().any(|stopped| stopped.as_str() == tenant);
    let loss = (losses.is_closed || is_stopped).then_some(
        "Every retry is refused until the loss of keys is accepted. The rest of this page applies from then on.",
    );
    let has_data = record.envelope.is_some()
        || record.checkpoint.is_some()
        || record.delivery.is_some()
        || !record.path.is_empty();
    html! {
        @if let Some(text) = loss { (notice(Level::Urgent, text)) }
        @if !is_in_doubt { (verdict) }
        @if visit.may_act() {
            p.buttons {
                @let resolve = link("resolve", &[("key", &selection_value(&fencing(record.fencing), record.revision, tenant, key))]);
                @if record.revision.is_some() { a.button href=(resolve) { "Correct the outcome" } }
                @else if is_open { a.button.primary href=(resolve) { "Resolve" } }
                @if has_data { a.button href=(link("show-response", &[("tenant", tenant), ("key", key)])) { "Show stored data" } }
                @if has_data || !record.correlation_id.is_empty() {
                    a.button href=(link("erase", &[("tenant", tenant), ("key", key)])) { "Erase stored data" }
                }
            }
        }
        (facts(pairs))
        h2 { "History" }
        @if record.path.is_empty() && record.history.iter().any(|event| event.kind == "resolved") {
            p.hint { "A verdict removes the path and the correlation id of the request." }
        }
        @if record.history_dropped > 0 { p.hint { "Without " (counted(record.history_dropped, "earlier event")) "." } }
        (table([Text("Time"), Text("Event"), Text("Grant"), Optional("Detail")], events, "Another region has its history."))
    }
}

/// What a cause means, to follow it.
fn explained(cause: &str) -> &'static str {
    match cause.split(' ').next().unwrap_or_default() {
        "silence" => ": nothing was reported. The service or its gateway has crashed, or could not reach the store.",
        "disconnect" => ": the connection broke while the service had the request.",
        "upload" => ": the caller has broken off its request. The service may have used the first part.",
        "timeout" => ": the service did not answer in time.",
        _ => "",
    }
}
