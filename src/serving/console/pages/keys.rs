//! Keys: the search, and the state, the grants and the history of one key. Its response and its checkpoint's data
//! stay hidden.

use holdfast_client::proto::v1;
use http::StatusCode;
use maud::{Markup, html};

use super::{doubt, key_list, selection_value};
use crate::base::clock;
use crate::base::humanize::{self, shell_word};
use crate::base::ids::key_in_scope;
use crate::serving::api::decode;
use crate::serving::api::error::ApiError;
use crate::serving::console::layout::{Page, Refusal};
use crate::serving::console::sampler::PEER_TIMEOUT;
use crate::serving::console::visit::{Visit, link};
use crate::serving::console::widgets::Column::{Optional, Text};
use crate::serving::console::widgets::{
    cell, counted, duration, endpoint_link, facts, fencing, key_state, name, runbook_link, table, time, user,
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
        return Page {
            status,
            body,
            command: key_list::command(visit, &word(tenant, "TENANT")),
            read_at: None,
            ..page
        };
    }
    let in_doubt = doubt::among(visit, &[(tenant, key.as_str())]).await.pop();
    let shown = lookup(visit, tenant, key).await.map(|found| record(visit, (tenant, key), &found, in_doubt.is_some()));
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

fn record(visit: &Visit<'_>, (tenant, key): (&str, &str), found: &v1::LookupResponse, is_in_doubt: bool) -> Markup {
    let (state, meaning) = key_state(found.record.as_ref().map_or(v1::KeyState::Absent, v1::Record::state));
    let verdict = html! {
        p.verdict {
            (state) " " (meaning)
            @if found.record.as_ref().is_some_and(|record| record.checkpoint.is_some() && record.envelope.is_none()) {
                " Steps up to its checkpoint may have run."
            }
        }
    };
    let Some(record) = &found.record else { return verdict };
    let moment = |unix_ms| html! { @if unix_ms > 0 { (time(unix_ms)) } };
    let size = |bytes: usize| humanize::bytes(bytes as u64);
    let pairs = [
        ("Endpoint", endpoint_link(tenant, &record.endpoint)),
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
            "Stored response",
            html! { @if let Some(response) = &record.envelope { "status " (response.status) ", " (size(response.body.len())) } },
        ),
        ("Completed", moment(record.completed_at_unix_ms)),
        ("Expires", moment(record.expires_at_unix_ms)),
    ];
    let events = record.history.iter().map(|event| {
        [time(event.at_unix_ms), cell(&event.kind), html! { code { (fencing(event.fencing)) } }, user(&event.detail)]
    });
    let is_open = is_in_doubt || [v1::KeyState::OutcomeUnknown, v1::KeyState::Lapsed].contains(&record.state());
    html! {
        @if !is_in_doubt { (verdict) }
        @if visit.may_act() {
            p.buttons {
                @if is_open {
                    a.button.primary href=(link("resolve", &[("key", &selection_value(&fencing(record.fencing), tenant, key))])) { "Resolve" }
                }
                @if record.envelope.is_some() || record.checkpoint.is_some() {
                    a.button href=(link("show-response", &[("tenant", tenant), ("key", key)])) { "Show stored data" }
                    a.button href=(link("erase", &[("tenant", tenant), ("key", key)])) { "Erase stored data" }
                }
            }
        }
        (facts(pairs))
        h2 { "History" }
        @if record.history_dropped > 0 { p.hint { "Without " (counted(record.history_dropped, "earlier event")) "." } }
        (table([Text("Time"), Text("Event"), Text("Grant"), Optional("Detail")], events, "Another region has its history."))
    }
}
