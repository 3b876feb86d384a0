//! The keys of a tenant, by state and endpoint, as `holdfast ctl key list` has them.

use holdfast_client::proto::v1;
use http::StatusCode;
use maud::{Markup, html};

use crate::base::humanize::shell_word;
use crate::base::limits;
use crate::serving::api::queries;
use crate::serving::console::layout::Refusal;
use crate::serving::console::visit::Visit;
use crate::serving::console::widgets::Column::{Number, Text};
use crate::serving::console::widgets::{count, endpoint_link, key_link, key_state, keys_link, name, table, time};

const STATES: [&str; 6] = ["in_progress", "lapsed", "outcome_unknown", "released", "completed", "unfinished"];

/// The fields of the form that select keys.
pub(super) fn filters(visit: &Visit<'_>) -> Markup {
    html! {
        label {
            "State"
            select name="state" {
                option value="" { "any" }
                @for state in STATES { option value=(state) selected[state == wanted_state(visit)] { (state.replace('_', " ")) @if state == "outcome_unknown" { " (held)" } } }
            }
        }
        label { "Endpoint" input name="endpoint" value=(visit.params.get("endpoint")) spellcheck="false" autocapitalize="off"; }
    }
}

/// The command that lists the same keys.
pub(super) fn command(visit: &Visit<'_>, tenant_word: &str) -> String {
    let given = ["state", "endpoint"].into_iter().filter(|flag| !visit.params.get(flag).is_empty());
    let flags: String = given.map(|flag| format!(" --{flag} {}", shell_word(visit.params.get(flag)))).collect();
    format!("holdfast ctl key list {tenant_word}{flags}")
}

/// One page of a tenant's keys.
pub(super) async fn keys(visit: &Visit<'_>, tenant: &str) -> Result<Markup, Refusal> {
    let (wanted, after) = (wanted_state(visit), visit.params.get("after"));
    if !wanted.is_empty() && !STATES.contains(&wanted) {
        return Err(Refusal::new(StatusCode::BAD_REQUEST, "There is no such state. Choose one from the list."));
    }
    let wanted = wanted.replace("in_progress", "held");
    let request = v1::ListKeysRequest {
        tenant: tenant.to_owned(),
        state: v1::KeyState::from_str_name(&format!("KEY_STATE_{}", wanted.to_uppercase())).unwrap_or_default().into(),
        unfinished: wanted == "unfinished",
        endpoint: visit.params.get("endpoint").trim().to_owned(),
        after: after.to_owned(),
        limit: u32::try_from(limits::CONSOLE_ROWS).ok(),
    };
    let page = queries::list_keys(&visit.console.services.router, request).await?;
    let rows = page.keys.iter().map(|key| {
        let (state, _) = key_state(key.state());
        [key_link(tenant, &key.key), state, endpoint_link(tenant, &key.endpoint), time(key.changed_at_unix_ms)]
    });
    let if_empty = if page.next.is_empty() { "There is no such key." } else { "None so far. The next page reads on." };
    Ok(html! {
        (table([Text("Key"), Text("State"), Text("Endpoint"), Text("Changed")], rows, if_empty))
        p.pager {
            @if !after.is_empty() { a href=(visit.link_with("after", "")) { "First" } }
            @if !page.next.is_empty() { a href=(visit.link_with("after", &page.next)) { "Next" } }
        }
    })
}

/// The tenants to choose from.
pub(super) async fn tenants(visit: &Visit<'_>) -> Result<Markup, Refusal> {
    let usages = Vec::from_iter(visit.read(|region| Ok(region.usage().by_tenant())).await?);
    let (usages, pager) = visit.window("from", &usages);
    let rows = usages.iter().map(|(tenant, usage)| {
        let tenant = tenant.as_str();
        [keys_link(tenant, "", name(tenant)), count(usage.keys)]
    });
    Ok(
        html! { (table([Text("Tenant"), Number("Keys")], rows, "There is no tenant yet.")) (pager) (super::stored_here(visit)) },
    )
}

/// The state to list. Links of earlier versions have the old name of `in_progress`.
fn wanted_state<'a>(visit: &'a Visit<'_>) -> &'a str {
    match visit.params.get("state") {
        "held" => "in_progress",
        state => state,
    }
}
