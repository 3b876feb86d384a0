//! Endpoints: the contract of each, what its clients get, and what it stores.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use maud::{Html, html};

use crate::base::humanize::{self, shell_word};
use crate::base::ids::{EndpointName, TenantId};
use crate::base::peer_proto::v1::ClientCounts;
use crate::rules::policy::contract::Contract;
use crate::rules::policy::{Consistency, FailMode, Stage};
use crate::rules::reservation::record::OnLapse;
use crate::serving::api::decode;
use crate::serving::api::error::ApiError;
use crate::serving::api::queries::as_in_policies;
use crate::serving::console::chart::{Line, chart};
use crate::serving::console::history::{Client, DAY_PERIODS, MANY_MISMATCHES, add_counts};
use crate::serving::console::layout::{Page, Refusal};
use crate::serving::console::visit::{Visit, link};
use crate::serving::console::widgets::Column::{Number, Text};
use crate::serving::console::widgets::{
    Level, badge, cell, count, duration, endpoint_link, facts, keys_link, listed, name, table,
};

const COUNTED_SINCE: &str = "Reserve calls since the start of the nodes that answer. A reused key came with another \
    request, and got 409. Refused calls met a limit, an unknown outcome, a key in doubt or a failure.";

pub(super) async fn page(visit: &Visit<'_>) -> Result<Page, Refusal> {
    match (visit.params.get("tenant"), visit.params.get("endpoint")) {
        (tenant, "") => list(visit, tenant).await,
        (tenant, endpoint) => Ok(details(visit, &decode::tenant(tenant)?, &decode::endpoint(endpoint)?)?),
    }
}

/// The endpoints that were called. For one tenant, also those that only have stored keys.
async fn list(visit: &Visit<'_>, only_tenant: &str) -> Result<Page, Refusal> {
    let mut endpoints: BTreeMap<(String, String), (ClientCounts, Vec<&Client>)> = BTreeMap::new();
    if !only_tenant.is_empty() {
        let tenant = decode::tenant(only_tenant)?;
        let stored = visit.read(move |region| Ok(region.usage().by_endpoint(&tenant))).await?;
        endpoints.extend(
            stored.into_keys().map(|endpoint| ((only_tenant.to_owned(), endpoint.to_string()), Default::default())),
        );
    }
    for client in
        visit.sample.clients.iter().filter(|client| only_tenant.is_empty() || client.counts.tenant == only_tenant)
    {
        let (sum, misusing) =
            endpoints.entry((client.counts.tenant.clone(), client.counts.endpoint.clone())).or_default();
        add_counts(sum, &client.counts);
        misusing.extend((client.recent_mismatches >= MANY_MISMATCHES).then_some(client));
    }
    let mut endpoints: Vec<_> = endpoints.into_iter().collect();
    endpoints.sort_by_key(|(_, (sum, misusing))| (misusing.is_empty(), Reverse(sum.calls)));
    let (endpoints, pager) = visit.window("from", &endpoints);
    let rows = endpoints.iter().map(|((tenant, endpoint), (sum, misusing))| {
        // `(other)` stands for the names beyond the limit of label sets.
        let parsed = TenantId::parse(tenant).ok().zip(EndpointName::parse(endpoint).ok()).filter(|_| endpoint != crate::base::telemetry::metrics::OTHER);
        let contract = parsed.as_ref().and_then(|(tenant, endpoint)| visit.region.config().contract(tenant, endpoint).ok());
        let stored = parsed.as_ref().map(|(tenant, endpoint)| visit.region.usage().of_endpoint(tenant, endpoint));
        [
            html! {
                @if parsed.is_some() { (endpoint_link(tenant, endpoint)) } @else { (name(endpoint)) }
                div.hint { (name(tenant)) }
                @for client in misusing { div { (badge(Level::Warning, html! { (version(client)) " reuses keys" })) } }
            },
            html! {
                @if let Some((contract, policy, _)) = &contract {
                    (contract.severity) ", "
                    @match contract.stage {
                        Stage::Off | Stage::Observe => "not protected",
                        Stage::Optional => "key optional",
                        Stage::Required | Stage::Strict => "key required",
                    }
                    div.hint { @if let Some(policy) = policy { "policy " (name(policy.as_str())) } @else { "no policy" } }
                }
            },
            count(sum.calls),
            count(sum.replays),
            count(sum.mismatches),
            count(sum.refusals),
            html! { @if let Some(stored) = stored { (keys_link(tenant, endpoint, humanize::count(stored.keys))) div.hint { (humanize::bytes(stored.bytes)) } } },
        ]
    });
    let columns = [
        Text("Endpoint"),
        Text("Promise"),
        Number("Calls"),
        Number("Replays"),
        Number("Reused keys"),
        Number("Refused"),
        Number("Stored keys"),
    ];
    let body = html! {
        @if !only_tenant.is_empty() { p { "Of tenant " (name(only_tenant)) ". " a href=(link("endpoints", &[])) { "Show all" } } }
        (table(columns, rows, "No node has reported a call."))
        (pager)
        p.hint { (COUNTED_SINCE) }
        (super::stored_here(visit))
    };
    let command = "holdfast ctl policy explain ENDPOINT --tenant TENANT".to_owned();
    let question = "What is each endpoint promised, and how do its clients behave?";
    Ok(Page { body, ..Page::of_section("endpoints", question, command, visit.sample.clients_at_unix_ms) })
}

fn version(client: &Client) -> Html {
    let version = &client.counts.client_version;
    if version.is_empty() { cell("A client without a version") } else { name(version) }
}

fn details(visit: &Visit<'_>, tenant: &TenantId, endpoint: &EndpointName) -> Result<Page, ApiError> {
    let (contract, policy, revision) = visit.region.config().contract(tenant, endpoint)?;
    let is_own =
        |client: &&Client| client.counts.tenant == tenant.as_str() && client.counts.endpoint == endpoint.as_str();
    let clients: Vec<&Client> = visit.sample.clients.iter().filter(is_own).collect();
    let (clients, pager) = visit.window("from", &clients);
    let rows = clients.iter().map(|client| {
        let is_misusing = client.recent_mismatches >= MANY_MISMATCHES;
        let name = html! { (version(client)) @if is_misusing { " " (badge(Level::Warning, "reuses keys")) } };
        let ClientCounts { calls, replays, mismatches, refusals, .. } = client.counts;
        [name, count(calls), count(replays), count(mismatches), count(refusals)]
    });
    let columns =
        [Text("Client version"), Number("Calls"), Number("Replays"), Number("Reused keys"), Number("Refused")];
    let stored = visit.region.usage().of_endpoint(tenant, endpoint);
    let calls = visit.console.sampler.history().calls_of(tenant.as_str(), endpoint.as_str());
    let source = html! {
        @if let Some(policy) = policy { a href=(link("policies", &[])) { (name(policy.as_str())) } ", revision " (revision) }
        @else { "none: the defaults of its severity apply" }
    };
    let stored = html! { (keys_link(tenant.as_str(), endpoint.as_str(), format!("{} keys", humanize::count(stored.keys)))) ", " (humanize::bytes(stored.bytes)) };
    let body = html! {
        (facts([("Tenant", name(tenant.as_str())), ("Policy", source), ("Stored now", stored)]))
        (super::stored_here(visit))
        h2 { "Clients" }
        (table(columns, rows, "No calls are listed: there were none, or it is not among the 1,000 busiest."))
        (pager)
        p.hint { (COUNTED_SINCE) }
        h2 { "Promise" }
        (facts(promise(&contract)))
        @if !calls.is_empty() {
            h2 { "Calls in five minutes" }
            @let slots = calls.len().clamp(13, DAY_PERIODS);
            @let line = Line { name: "Calls in five minutes", values: calls.iter().map(|calls| calls.map(|calls| calls as f64)).collect() };
            (chart(&[line], slots, &format!("{} ago", duration((slots as u64 - 1) * 300_000)), |calls| humanize::count(calls as u64)))
        }
    };
    let command = format!("holdfast ctl policy explain {} --tenant {tenant}", shell_word(endpoint.as_str()));
    let page =
        Page::of_section("endpoints", "What is this endpoint promised?", command, visit.sample.clients_at_unix_ms);
    Ok(Page { title: endpoint.to_string(), body, ..page })
}

/// A contract in words.
fn promise(contract: &Contract) -> [(&'static str, Html); 8] {
    let field = |value: String, meaning: &str| html! { code { (value) } ": " (meaning) };
    let stage = match contract.stage {
        Stage::Off => "Requests are not protected.",
        Stage::Observe => "Requests are counted, not protected.",
        Stage::Optional => "Requests with a key are protected.",
        Stage::Required | Stage::Strict => "Requests without a key are refused.",
    };
    let consistency = match contract.consistency {
        Consistency::Local if contract.on_lapse == OnLapse::Regrant => {
            "Each region grants on its own, so a request may run twice."
        }
        Consistency::Local | Consistency::Home => "One region at a time grants a key.",
        Consistency::Global => "One region at a time grants a key, and most regions have it before the response.",
    };
    let on_lapse = match contract.on_lapse {
        OnLapse::Hold if contract.holds_by_default => {
            "Retries are refused until the outcome is known, unless the work is repeatable."
        }
        OnLapse::Hold => "Retries are refused until the outcome is known.",
        OnLapse::Regrant => "A retry runs, flagged as a possible duplicate.",
    };
    let fail = match contract.fail {
        FailMode::Closed => "Requests are refused.",
        FailMode::Open => "Requests run, and may run twice.",
    };
    let filter = &contract.response_filter;
    let headers = contract.headers.difference(&filter.headers).filter(|_| !filter.outcome_only);
    let stores = html! {
        @if filter.outcome_only { "Only the outcome" } @else {
            "Bodies up to " (humanize::bytes(contract.max_body_bytes))
            @if !filter.members.is_empty() { ", without the members that the policy omits" }
        }
        ", for " (duration(contract.retention_ms))
        @if let Some(statuses) = contract.statuses.stored_unless_default() { ", with status " (listed(&statuses)) }
    };
    [
        ("Severity", cell(contract.severity.as_str())),
        ("Stage", field(as_in_policies(contract.stage), stage)),
        ("Consistency", field(as_in_policies(contract.consistency), consistency)),
        ("Lease", cell(duration(contract.lease_ms.into()))),
        ("After the lease", field(as_in_policies(contract.on_lapse), on_lapse)),
        ("In doubt, or without the store", field(as_in_policies(contract.fail), fail)),
        ("Stored responses", stores),
        ("Stored headers", name(&listed(headers))),
    ]
}
