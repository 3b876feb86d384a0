//! Keys in doubt: their section of To do, and what other pages say about one.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use maud::{Html, html};

use super::todo::selection_value;
use crate::base::ids::PartitionId;
use crate::base::{clock, humanize, limits};
use crate::region::queries::doubt::KeyInDoubt;
use crate::serving::api::config::default_deadline;
use crate::serving::console::visit::{Visit, link};
use crate::serving::console::widgets::Column::{Optional, Text};
use crate::serving::console::widgets::{
    Level, badge, endpoint_link, facts, key_link, name, notice, runbook_link, table, time,
};

/// The oldest keys on the first page of each partition. Empty if no key can be in doubt.
pub(super) async fn section(visit: &Visit<'_>) -> Html {
    let until = default_deadline();
    let partitions = (0..visit.region.partition_count().get().get()).map(PartitionId);
    let pages = join_all(partitions.map(|partition| visit.region.key_queries().in_doubt(partition, None, until))).await;
    let is_whole = pages.iter().all(|page| page.as_ref().is_ok_and(|page| page.last.is_none()));
    let gaps: BTreeSet<_> = pages.iter().flatten().flat_map(|page| &page.gaps).collect();
    let mut keys: Vec<&KeyInDoubt> = pages.iter().flatten().flat_map(|page| &page.keys).collect();
    keys.sort_by_key(|listed| listed.grant.intent.as_ref().map(|intent| intent.at));
    let rows = keys.iter().take(limits::CONSOLE_ROWS).map(|listed| row(visit, listed));
    let columns = [Text("Key"), Text("Endpoint"), Text("Region"), Text("Seen"), Optional("Action")];
    html! {
        @if !keys.is_empty() || !gaps.is_empty() {
            h2 {
                "Keys in doubt"
                @if !keys.is_empty() { " " (badge(Level::Urgent, html! { (humanize::count(keys.len() as u64)) @if !is_whole { " or more" } })) }
            }
            @if !keys.is_empty() {
                p.hint {
                    "A region that cannot be reached may have granted these requests. One that ran can be resolved now. "
                    (runbook_link("lost-region", "Runbook"))
                }
            }
            (table(columns, rows, "No known key is in doubt."))
            @if !is_whole || keys.len() > limits::CONSOLE_ROWS {
                (notice(Level::Warning, html! { "This is a part of the list. " code { "holdfast ctl doubt --keys" } " has all of it." }))
            }
            @for gap in gaps { p.hint { "Note: " (gap.to_string()) "." } }
        }
    }
}

/// Those of some keys, each with its tenant, that are known to wait for an unreachable region.
pub(in crate::serving::console) async fn among(visit: &Visit<'_>, wanted: &[(&str, &str)]) -> Vec<KeyInDoubt> {
    let is_wanted = |listed: &KeyInDoubt| {
        !listed.grant.is_lost && wanted.contains(&(listed.key.tenant.as_str(), listed.key.key.as_str()))
    };
    let until = clock::monotonic().plus(Duration::from_millis(limits::REGISTRATION_TIMEOUT_MS));
    let search = |partition| async move {
        let (mut found, mut after) = (Vec::new(), None);
        while let Ok(page) = visit.region.key_queries().in_doubt(partition, after, until).await {
            found.extend(page.keys.into_iter().filter(is_wanted));
            after = page.last;
            if after.is_none() || clock::monotonic() >= until {
                break;
            }
        }
        found
    };
    join_all(visit.region.partition_count().all().map(search)).await.into_iter().flatten().collect()
}

/// What it means that a key is in doubt.
pub(super) fn verdict(listed: &KeyInDoubt) -> Html {
    html! {
        p.verdict {
            (badge(Level::Urgent, "in doubt")) " Region " (name(listed.grant.region.as_str()))
            " may have granted it. Until that region is back or declared lost, it "
            @if listed.grant.intent.is_some() { "can only be resolved as executed. " } @else { "cannot be resolved: no other region knows its request. " }
            (runbook_link("lost-region", "Runbook"))
        }
    }
}

/// What is known of a key in doubt whose record cannot be read.
pub(super) fn details(visit: &Visit<'_>, listed: &KeyInDoubt) -> Html {
    let [_, endpoint, _, seen, action] = row(visit, listed);
    facts([("Endpoint", endpoint), ("Seen", seen), ("Action", action)])
}

fn row(visit: &Visit<'_>, listed: &KeyInDoubt) -> [Html; 5] {
    let tenant = listed.key.tenant.as_str();
    let key = listed.key.key.as_str();
    let grant = &listed.grant;
    let value = selection_value(&grant.token.to_string(), None, tenant, key);
    let may_resolve = visit.may_act() && grant.intent.is_some() && !grant.is_lost;
    [
        html! { (key_link(tenant, key)) div.hint { (name(tenant)) } },
        html! { @if let Some(intent) = &grant.intent { (endpoint_link(tenant, intent.endpoint.as_str())) } },
        html! { (name(grant.region.as_str())) @if grant.is_lost { div.hint { "declared lost" } } },
        html! { @if let Some(intent) = &grant.intent { (time(intent.at.unix_ms())) } },
        html! { @if may_resolve { a href=(link("resolve", &[("key", &value)])) aria-label={ "Resolve " (key) } { "Resolve" } } },
    ]
}
