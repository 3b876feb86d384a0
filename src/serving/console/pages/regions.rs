//! Regions: which one acts for each home, and what the loss of each would put in doubt.

use std::collections::BTreeMap;

use holdfast_client::proto::v1;
use maud::{Html, html};

use crate::base::humanize;
use crate::reports::health::RegionCondition;
use crate::reports::health::kinds;
use crate::serving::api::{regions, registration};
use crate::serving::console::layout::Page;
use crate::serving::console::sampler::Sample;
use crate::serving::console::visit::{Visit, link};
use crate::serving::console::widgets::Column::{Number, Optional, Text};
use crate::serving::console::widgets::{Level, badge, cell, counted, duration, listed, runbook_link, table, time};

pub(super) fn page(visit: &Visit<'_>) -> Page {
    let (sample, registered) = (&visit.sample, regions::list(&visit.console.services));
    let mut homes: BTreeMap<&str, Vec<&v1::HomeStatus>> = BTreeMap::new();
    sample.homes.iter().for_each(|status| homes.entry(&status.home).or_default().push(status));
    let regions = registered.regions.iter().filter(|region| region.state() != v1::RegionState::Removed);
    let region_columns = [
        Text("Region"),
        Text("State"),
        Number("Nodes that answer"),
        Text("Acts for"),
        Text("In doubt if it were lost now"),
    ];
    let home_columns =
        [Text("Home"), Text("Acting region"), Number("Epoch"), Text("Keys in doubt"), Optional("Action")];
    let single = "This cluster has a single region, which acts for every home.";
    let body = html! {
        (table(region_columns, regions.map(|region| region_row(sample, region)), single))
        @if !homes.is_empty() {
            p.hint {
                "Failover is " strong { @if registered.manual_failover { "manual" } @else { "automatic" } } ". "
                "The loss of a region puts in doubt its keys that are in progress, held or lapsed, the changes that it has not replicated, and "
                "any other key that it may have granted and that has no response elsewhere."
            }
            (super::now::verdicts(&sample.health))
            (exposure(registration::exposure(&visit.console.services)))
            h2 { "Homes" }
            (table(home_columns, homes.iter().map(|(home, partitions)| home_row(visit, home, partitions)), ""))
        }
    };
    let question = "Which region acts for which home, and what would the loss of one put in doubt?";
    Page { body, ..Page::of_section("regions", question, "holdfast ctl homes".to_owned(), sample.at_unix_ms) }
}

/// What the loss of a region would mean for new untagged keys.
fn exposure(exposure: Option<v1::Exposure>) -> Html {
    let Some(exposure) = exposure else { return Html::default() };
    let without_home = exposure.tenants_without_home.then(|| "all tenants without a home".to_owned());
    let tenants: Vec<_> = without_home.into_iter().chain(exposure.tenants).collect();
    let endpoints: Vec<_> = exposure.critical_endpoints.into_iter().map(|exposed| exposed.endpoint).collect();
    html! {
        p {
            (badge(Level::Warning, "fixed homes"))
            " If a region were lost now, new untagged keys would be in doubt for " (humanize::first_of(&tenants)) ". "
            @if !endpoints.is_empty() { "These critical endpoints would refuse them: " (humanize::first_of(&endpoints)) ". " }
            @if exposure.endpoints_unknown { "This node cannot tell yet which critical endpoints would refuse them. " }
            code { "holdfast ctl registration enable" } " ends that."
        }
    }
}

/// The regions that act for a home, with their partitions if there are several.
pub(in crate::serving::console) fn acting_regions(acting: impl IntoIterator<Item: AsRef<str>>) -> String {
    let mut partitions: BTreeMap<String, usize> = BTreeMap::new();
    acting.into_iter().for_each(|region| *partitions.entry(region.as_ref().to_owned()).or_default() += 1);
    match partitions.len() {
        1 => listed(partitions.keys()),
        _ => listed(partitions.iter().map(|(region, count)| format!("{region} in {}", counted(*count, "partition")))),
    }
}

fn region_row(sample: &Sample, region: &v1::RegionStatus) -> [Html; 5] {
    let nodes: Vec<_> = sample.nodes.iter().filter(|sampled| sampled.node.region == region.name).collect();
    let running = nodes.iter().filter(|node| !node.is_down()).count();
    let fault = sample.health.regions.get(&region.name).filter(|condition| **condition != RegionCondition::Answers);
    let state = match fault {
        _ if nodes.is_empty() => badge(Level::Neutral, "is being added"),
        Some(condition) => badge(Level::Urgent, condition.name()),
        None if region.state() == v1::RegionState::Drains => badge(Level::Neutral, "drains"),
        None if sample.health.findings.iter().any(|one| *one.kind == kinds::CLOSED) => badge(Level::Urgent, "closed"),
        None => badge(Level::Good, if region.witness { "witness" } else { "serves" }),
    };
    let acts: Vec<_> = sample.homes.iter().filter(|status| status.acting == region.name).collect();
    let homes: std::collections::BTreeSet<_> = acts.iter().map(|status| &status.home).collect();
    // Only the leader of a partition knows what it has not replicated.
    let lags: BTreeMap<(&str, u32), (u64, u64)> =
        (nodes.iter().filter_map(|node| node.report()).flat_map(|report| &report.homes))
            .filter_map(|home| Some(((home.home.as_str(), home.partition), (home.unshipped?, home.unshipped_ms))))
            .collect();
    let lag = acts.iter().try_fold((0, 0), |(sum, oldest), status| {
        let (changes, age_ms) = lags.get(&(status.home.as_str(), status.partition))?;
        Some((sum + changes, if status.global { oldest } else { oldest.max(*age_ms) }))
    });
    let in_progress =
        counted(nodes.iter().flat_map(|node| node.groups()).map(|group| group.keys_in_progress).sum::<u64>(), "key");
    let open = format!("{in_progress} in progress, plus all that are held or lapsed");
    let at_risk = match lag {
        _ if running == 0 && !nodes.is_empty() => cell("see the homes below"),
        _ if acts.iter().all(|status| status.global) => cell("nothing"),
        None => badge(Level::Warning, "not known"),
        Some((0, _)) => cell(open),
        Some((changes, age_ms)) => {
            html! { (open) ", and " (counted(changes, "change")) " of the last " (duration(age_ms)) }
        }
    };
    let homes = if homes.is_empty() { "no home".to_owned() } else { listed(homes) };
    [html! { strong { (region.name) } }, state, html! { (running) " of " (nodes.len()) }, cell(homes), at_risk]
}

fn home_row(visit: &Visit<'_>, home: &str, partitions: &[&v1::HomeStatus]) -> [Html; 5] {
    let epochs = || partitions.iter().map(|status| status.epoch);
    let (lowest, highest) = (epochs().min().unwrap_or_default(), epochs().max().unwrap_or_default());
    // The last end of an epoch, by its region and whether that was declared lost.
    let mut ended: BTreeMap<(&str, bool), u64> = BTreeMap::new();
    for epoch in partitions.iter().flat_map(|status| &status.ended).filter(|epoch| !epoch.global) {
        let last = ended.entry((&epoch.region, epoch.lost)).or_default();
        *last = epoch.ended_at_unix_ms.max(*last);
    }
    let awaits_failover = partitions.iter().filter(|status| !status.global).any(|status| {
        let condition = visit.sample.health.regions.get(&status.acting);
        status.lease_over_ms > 0 || matches!(condition, Some(RegionCondition::NoAnswer | RegionCondition::NoMajority))
    });
    let has_fixed_homes = !ended.is_empty() && registration::exposure(&visit.console.services).is_some();
    let in_doubt = html! {
        @if awaits_failover { (badge(Level::Warning, "not known yet")) } @else if ended.is_empty() { (badge(Level::Good, "none")) }
        @for ((region, is_lost), until) in &ended {
            div {
                @if *is_lost { (badge(Level::Warning, "flagged, or outcome unknown")) } @else { (badge(Level::Urgent, "refused")) }
                " Keys that region " (region) " may have granted before " (time(*until))
                @if has_fixed_homes { ", and new untagged keys that have this as their fixed home" }
                @if *is_lost { ". " } @else { ", unless their endpoint fails open. " } (runbook_link("lost-region", "Runbook"))
            }
        }
    };
    [
        html! { strong { (home) } },
        cell(acting_regions(partitions.iter().map(|status| &status.acting))),
        html! { (lowest) @if highest > lowest { " to " (highest) } },
        in_doubt,
        html! { @if visit.may_act() { a.word href=(link("move-home", &[("home", home)])) { "Move " (home) } } },
    ]
}
