//! Nodes: which ones answer, lead and are behind, and how long their disks last.

use maud::{Html, html};

use crate::base::humanize;
use crate::serving::console::layout::Page;
use crate::serving::console::sampler::{Contact, SampledNode};
use crate::serving::console::visit::{Visit, link};
use crate::serving::console::widgets::Column::{Number, Optional, Text};
use crate::serving::console::widgets::{Level, badge, cell, count, duration, name, notice, table};

/// A disk that lasts longer is not worth an estimate, in seconds.
const YEAR_S: f64 = 365.0 * 86_400.0;

pub(super) fn page(visit: &Visit<'_>) -> Page {
    let sample = &visit.sample;
    let (nodes, pager) = visit.window("from", &sample.nodes);
    let columns = [
        Text("Node"),
        Text("Region"),
        Text("State"),
        Number("Leads partitions"),
        Number("Entries behind"),
        Number("Free disk"),
        Text("Disk lasts"),
        Text("Program"),
        Optional("Action"),
    ];
    let is_held = visit.region.admin().status().groups.iter().any(|group| group.clock_held);
    let body = html! {
        @if is_held {
            (notice(Level::Warning, html! {
                "Log time is over an hour behind the clock in this region, so records expire late. "
                @if visit.may_act() { a href=(link("accept-clock", &[])) { "Accept the clock" } }
            }))
        }
        (table(columns, nodes.iter().map(|node| row(visit, node)), ""))
        (pager)
        p.hint { "A disk lasts until new requests are refused, if it fills as it did in the last hour." }
        @if visit.region.backups().are_needed() {
            p.hint {
                @match sample.reports().filter_map(|(_, report)| report.backup_age_ms).min() {
                    Some(age_ms) => { "The last good backup is " (duration(age_ms)) " old." }
                    None => { "No node that answers has made a backup with " code { "holdfast ctl backup --to" } "." }
                }
            }
        }
    };
    let question = "Which nodes are there, which lead, and which are behind?";
    Page { body, ..Page::of_section("nodes", question, "holdfast ctl members".to_owned(), sample.at_unix_ms) }
}

fn row(visit: &Visit<'_>, sampled: &SampledNode) -> [Html; 9] {
    let (node, unknown) = (&sampled.node, || html! { span.hint { "not known" } });
    let has_role = |role: &'static str| sampled.groups().filter(move |group| group.role == role).count();
    let state = match &sampled.contact {
        Contact::Down => badge(Level::Urgent, "no answer"),
        Contact::NoReport => badge(Level::Warning, "no report"),
        Contact::Reported(_) if has_role("stopped") > 0 => badge(Level::Urgent, "stopped partitions"),
        Contact::Reported(_) if sampled.status().is_some_and(|status| !status.refusing.is_empty()) => {
            badge(Level::Urgent, "refuses new keys")
        }
        Contact::Reported(_) if has_role("learner") > 0 => badge(Level::Neutral, "learner"),
        Contact::Reported(_) => badge(Level::Good, "serves"),
    };
    let (leads, partitions) = (has_role("leader"), sampled.groups().count());
    let leads_all = partitions > 0 && leads == partitions;
    let may_lead = node.region == visit.region.name().as_str() && has_role("follower") > 0;
    let of_status = |show: &dyn Fn(&holdfast_client::proto::v1::StatusResponse) -> Html| {
        sampled.status().map_or_else(unknown, show)
    };
    [
        html! {
            strong { (node.node_id) } @if node.node_id == visit.region.node_id() { " " span.tag { "this node" } }
            div.hint { (name(&node.api)) }
        },
        cell(&node.region),
        state,
        of_status(&|_| html! { (leads) " of " (partitions) }),
        visit.sample.behind(node.node_id).or(leads_all.then_some(0)).map_or_else(unknown, count),
        of_status(&|status| cell(humanize::bytes(status.free_disk_bytes))),
        disk_lasts(visit, sampled).unwrap_or_else(unknown),
        of_status(&|status| html! { (status.version) " " span.hint { (format!("{:.7}", status.commit)) } }),
        html! {
            @if may_lead && visit.may_act() {
                a href=(link("transfer-leaders", &[("node", &node.node_id.to_string())])) { "Hand leaders to " (node.node_id) }
            }
        },
    ]
}

fn disk_lasts(visit: &Visit<'_>, sampled: &SampledNode) -> Option<Html> {
    let room = sampled.status()?.free_disk_bytes.saturating_sub(sampled.report()?.min_free_disk_bytes);
    if room == 0 {
        return Some(badge(Level::Urgent, "full"));
    }
    let Some(per_second) = visit.console.sampler.history().disk_use_per_second(sampled.node.node_id) else {
        return Some(html! { span.hint { "measuring" } });
    };
    let seconds = room as f64 / per_second;
    Some(if seconds < YEAR_S {
        cell(format!("about {}", duration(seconds as u64 * 1_000)))
    } else {
        cell("over a year")
    })
}
