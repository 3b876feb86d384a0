//! The keys of a tenant, by state, endpoint, cause and time, as `holdfast ctl key list` has them.

use holdfast_client::proto::v1;
use http::StatusCode;
use maud::{Html, html};

use super::selection_value;
use crate::base::humanize::{self, shell_word};
use crate::base::limits;
use crate::serving::api::queries::{self, LISTED_STATES, lists_of_state};
use crate::serving::console::layout::Refusal;
use crate::serving::console::visit::{Visit, link};
use crate::serving::console::widgets::Column::{Number, Optional, Text};
use crate::serving::console::widgets::{
    count, endpoint_link, fencing, key_link, keys_link, name, sentence, state_badge, table, time, user,
};

/// The parameters that select keys besides tenant and state, each with its label and an example. The command has flags with
/// the same names.
const FILTERS: [(&str, &str, &str); 4] = [
    ("endpoint", "Endpoint", "any"),
    ("cause", "Cause", "any"),
    ("since", "Begun since", "2h, or 2027-01-05 14:02:00 UTC"),
    ("until", "Begun before", "now"),
];

/// The fields of the form that select keys.
pub(super) fn filters(visit: &Visit<'_>) -> Html {
    html! {
        label {
            "State"
            select name="state" {
                option value="" { "any" }
                @for state in LISTED_STATES { option value=(state) selected[state == visit.params.get("state")] { (state.replace('_', " ")) @if state == "outcome_unknown" { " (held)" } @else if state == "unresolved" { " (held or failed)" } } }
            }
        }
        @for (field, label, example) in FILTERS {
            label { (label) input name=(field) value=(visit.params.get(field)) placeholder=(example) spellcheck="false" autocapitalize="off"; }
        }
    }
}

/// The tenant and the flags of a command that selects the same keys, without their state.
pub(in crate::serving::console) fn filter_flags(visit: &Visit<'_>) -> String {
    let tenant = Some(visit.params.get("tenant").trim()).filter(|tenant| !tenant.is_empty());
    let flags = given_filters(visit).map(|(flag, value)| format!(" --{flag} {}", shell_word(value)));
    flags.fold(tenant.map_or_else(|| "TENANT".to_owned(), shell_word), |text, flag| text + &flag)
}

/// The command that lists the same keys.
pub(super) fn command(visit: &Visit<'_>) -> String {
    let state = Some(visit.params.get("state")).filter(|state| !state.is_empty());
    let state = state.map(|state| format!(" --state {}", shell_word(state))).unwrap_or_default();
    format!("holdfast ctl key list {}{state}", filter_flags(visit))
}

/// The keys that the parameters select, in any state.
pub(in crate::serving::console) fn filter(visit: &Visit<'_>) -> Result<v1::ListKeysRequest, Refusal> {
    let text = |field| visit.params.get(field).trim();
    let invalid = |why: String| Refusal::new(StatusCode::BAD_REQUEST, sentence(&why));
    // A list of all scopes must not pass for that of one: its verdict would release the keys of other callers.
    if !text("scope").is_empty() {
        return Err(invalid(
            "a scope finds only a single key: enter that key, or empty the scope to list all keys".to_owned(),
        ));
    }
    let moment = |field| match text(field) {
        "" => Ok(0),
        // 0 would mean that there is no bound.
        typed => humanize::parse_moment(typed, visit.now_unix_ms).map(|unix_ms| unix_ms.max(1)),
    };
    Ok(v1::ListKeysRequest {
        tenant: text("tenant").to_owned(),
        endpoint: text("endpoint").to_owned(),
        cause: text("cause").to_owned(),
        since_unix_ms: moment("since").map_err(invalid)?,
        until_unix_ms: moment("until").map_err(invalid)?,
        ..v1::ListKeysRequest::default()
    })
}

/// One page of a tenant's keys.
pub(super) async fn keys(visit: &Visit<'_>, tenant: &str) -> Result<Html, Refusal> {
    let (wanted, after) = (visit.params.get("state"), visit.params.get("after"));
    if !wanted.is_empty() && !LISTED_STATES.contains(&wanted) {
        return Err(Refusal::new(StatusCode::BAD_REQUEST, "There is no such state. Choose one from the list."));
    }
    let filter = filter(visit)?;
    let may_resolve = visit.may_act() && ["unresolved", "outcome_unknown", "failed", "unfinished"].contains(&wanted);
    // A response fits the keys of one endpoint only.
    let may_select = may_resolve && !filter.endpoint.is_empty();
    let page = page_of(visit, lists_of_state(&filter, wanted), after).await?;
    let rows = page.keys.iter().map(|key| {
        let value = selection_value(&fencing(key.fencing), key.revision, tenant, &key.key);
        [
            html! { @if may_select { input type="checkbox" name="key" value=(value) aria-label={ "Select " (key.key) }; } },
            key_link(tenant, &key.key),
            state_badge(key.state(), key.failed),
            endpoint_link(tenant, &key.endpoint),
            user(&key.cause),
            time(key.began_at_unix_ms),
            html! { @if may_resolve { a href=(link("resolve", &[("key", &value)])) aria-label={ "Resolve " (key.key) } { "Resolve" } } },
        ]
    });
    let columns = [
        Optional("Select"),
        Text("Key"),
        Text("State"),
        Text("Endpoint"),
        Optional("Cause"),
        Text("Begun"),
        Optional("Action"),
    ];
    let if_empty = if page.next.is_empty() { "No key matches." } else { "None so far. The next page reads on." };
    let failures = ["unresolved", "failed"].contains(&wanted).then_some(("with_failures", "yes"));
    let sagas = (wanted == "unfinished").then_some(("sagas", "yes"));
    let all = Vec::from_iter([("tenant", tenant)].into_iter().chain(given_filters(visit)).chain(failures).chain(sagas));
    Ok(html! {
        form method="post" action="/console/resolve" {
            input type="hidden" name="token" value=(visit.viewer.form_token);
            (table(columns, rows, if_empty))
            @if may_resolve && (!page.keys.is_empty() || !page.next.is_empty()) {
                p.buttons {
                    a.button href=(link("resolve-all", &all)) { @if sagas.is_some() { "End all sagas that match" } @else { "Resolve all that match" } }
                    @if may_select { button { "Resolve the selected keys" } button.select-all type="button" { "Select all" } }
                }
            }
        }
        p.pager {
            @if !after.is_empty() { a href=(visit.link_with("after", "")) { "First" } }
            @if !page.next.is_empty() { a href=(visit.link_with("after", &page.next)) { "Next" } }
        }
    })
}

/// A page of lists that follow each other. Its cursor has a `~` for each list that has ended.
async fn page_of(
    visit: &Visit<'_>,
    lists: Vec<v1::ListKeysRequest>,
    cursor: &str,
) -> Result<v1::ListKeysResponse, Refusal> {
    let mut after = cursor.trim_start_matches('~');
    let mut page = v1::ListKeysResponse::default();
    for (ended, list) in lists.into_iter().enumerate().skip(cursor.len() - after.len()) {
        let room = u32::try_from(limits::CONSOLE_ROWS - page.keys.len()).unwrap_or_default();
        if room == 0 {
            page.next = "~".repeat(ended);
            break;
        }
        let request = v1::ListKeysRequest { after: std::mem::take(&mut after).to_owned(), limit: Some(room), ..list };
        let part = queries::list_keys(&visit.console.services.router, request).await?;
        page.keys.extend(part.keys);
        if !part.next.is_empty() {
            page.next = "~".repeat(ended) + &part.next;
            break;
        }
    }
    Ok(page)
}

/// The tenants to choose from.
pub(super) async fn tenants(visit: &Visit<'_>) -> Result<Html, Refusal> {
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

fn given_filters<'a>(visit: &'a Visit<'_>) -> impl Iterator<Item = (&'static str, &'a str)> {
    FILTERS
        .into_iter()
        .map(|(field, ..)| (field, visit.params.get(field).trim()))
        .filter(|(_, value)| !value.is_empty())
}
