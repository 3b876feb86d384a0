//! Tenants: what each stores, the one that is nearest to a quota first.

use maud::{Html, html};

use crate::base::humanize;
use crate::serving::api::node_report::quota_share;
use crate::serving::console::findings::NEAR_QUOTA;
use crate::serving::console::layout::{Page, Refusal};
use crate::serving::console::visit::{Visit, link};
use crate::serving::console::widgets::Column::{Number, Optional, Text};
use crate::serving::console::widgets::{Level, badge, cell, count, keys_link, name, table};

pub(super) async fn page(visit: &Visit<'_>) -> Result<Page, Refusal> {
    let config = visit.region.cluster_config();
    let usages = visit.read(|region| Ok(region.usage().by_tenant())).await?;
    let (own, reported) = (visit.region.name().as_str(), visit.sample.quota_shares());
    // The highest share, with its region if that is another one.
    let highest = |name: &str, here: f64| match reported.get(name) {
        Some((share, region)) if *region != own && *share > here => (*share, Some(*region)),
        Some(_) | None => (here, None),
    };
    let mut tenants: Vec<_> = (usages.iter().map(|(name, usage)| (name, *usage, config.tenants.get(name))))
        .map(|(name, usage, tenant)| {
            let here = tenant.and_then(|tenant| quota_share(usage, tenant));
            (name, usage, tenant, here.map(|here| highest(name.as_str(), here)))
        })
        .collect();
    let rank = |share: Option<(f64, _)>| share.map_or(-1.0, |(share, _)| share);
    tenants.sort_by(|a, b| rank(b.3).total_cmp(&rank(a.3)).then(b.1.bytes.cmp(&a.1.bytes)));
    let (tenants, pager) = visit.window("from", &tenants);
    let rows = tenants.iter().map(|(id, usage, tenant, share)| {
        let limits = tenant.map(|tenant| tenant.limits).unwrap_or_default();
        let of = |used: Html, most: Option<u64>, format: fn(u64) -> String| html! { (used) @if let Some(most) = most { div.hint { "of " (format(most)) } } };
        [
            html! {
                a href=(link("endpoints", &[("tenant", id.as_str())])) { (name(id.as_str())) }
                @if tenant.is_some_and(|tenant| tenant.closed) { " " span.tag { "closed" } }
                @if tenant.and_then(|tenant| tenant.last_move.as_ref()).is_some_and(|part| !part.is_primary) {
                    " " span.tag { "secondary" }
                }
                @if config.losses.stopped.contains(*id) { " " (badge(Level::Urgent, "stopped")) }
                @if tenant.is_none() { " " span.tag { "not registered" } }
            },
            quota(*share),
            of(keys_link(id.as_str(), "", count(usage.keys)), limits.max_keys, humanize::count),
            of(cell(humanize::bytes(usage.bytes)), limits.max_bytes, humanize::bytes),
            html! { @if let Some(rate) = limits.keys_per_second { (humanize::count(rate)) " keys a second" } },
            html! { @if visit.may_act() { a.word href=(link("erase", &[("tenant", id.as_str())])) { "Erase" } } },
        ]
    });
    let columns =
        [Text("Tenant"), Text("Quota"), Number("Keys"), Number("Size"), Optional("Rate limit"), Optional("Action")];
    let body = html! { (table(columns, rows, "There is no tenant yet.")) (pager) (super::stored_here(visit)) };
    let command = "holdfast ctl tenant list".to_owned();
    Ok(Page { body, ..Page::of_section("tenants", "Which tenant is near a quota?", command, visit.now_unix_ms) })
}

fn quota(share: Option<(f64, Option<&str>)>) -> Html {
    let Some((share, other_region)) = share else { return html! { span.hint { "none" } } };
    let (level, word) = match share {
        1.0.. => (Level::Urgent, "full"),
        NEAR_QUOTA.. => (Level::Warning, "near"),
        _ => (Level::Good, "has room"),
    };
    let percent = (share * 100.0).floor();
    html! {
        span.quota { progress class=(level.class()) max="100" value=(percent) aria-label="Share of the quota" {} span { (percent) " %" } (badge(level, word)) }
        @if let Some(region) = other_region { div.hint { "in region " (region) } }
    }
}
