//! Audit: the entries of all partitions and regions, newest first.

use std::cmp::Reverse;

use futures_util::future::join_all;
use holdfast_client::proto::v1;
use maud::html;
use tokio::time::timeout;

use crate::base::limits;
use crate::base::peer_proto::v1::ReadAuditRequest;
use crate::serving::api::audit_pages::{Place, newest, place};
use crate::serving::console::layout::{Page, Refusal};
use crate::serving::console::sampler::{PEER_TIMEOUT, SampledNode};
use crate::serving::console::visit::{Visit, link};
use crate::serving::console::widgets::Column::{Optional, Text};
use crate::serving::console::widgets::{Level, cell, listed, notice, table, time, user};

/// The numbers of logs that each region has. This one has the first, others follow in the order of their names.
const LOGS_PER_REGION: u32 = 1 << 16;

pub(super) async fn page(visit: &Visit<'_>) -> Result<Page, Refusal> {
    let only_drills = visit.params.get("only") == "drills";
    let numbers: Option<Vec<u64>> = visit.params.get("before").split('.').map(|number| number.parse().ok()).collect();
    let before = numbers.and_then(|numbers| Place::try_from(numbers).ok());
    let (end, global_log) = (before.unwrap_or([u64::MAX; 3]), visit.region.partition_count().get().get());
    let own = visit.read(move |region| newest(region, 0..global_log + 1, 0, end, only_drills)).await?;
    let own_region = (!visit.region.is_single_region()).then(|| visit.region.name().as_str());
    let region_of = |entry: &v1::AuditEntry| own_region.filter(|_| entry.partition != u32::from(global_log));
    let mut entries: Vec<_> = own.into_iter().map(|entry| (region_of(&entry), entry)).collect();
    let (mut others, mut silent) = (visit.sample.regions(), Vec::new());
    others.retain(|region, _| !only_drills && own_region.is_some_and(|own| own != *region));
    let asked = others.values().zip(1..).map(|(nodes, number)| ask(visit, nodes, number * LOGS_PER_REGION, end));
    for (region, answer) in others.keys().zip(join_all(asked).await) {
        match answer {
            Some(found) => entries.extend(found.into_iter().map(|entry| (Some(*region), entry))),
            None => silent.push(region),
        }
    }
    entries.sort_by_key(|(_, entry)| Reverse(place(entry)));
    let has_more = entries.len() > limits::CONSOLE_ROWS;
    entries.truncate(limits::CONSOLE_ROWS);
    let rows = entries.iter().map(|(region, entry)| {
        [
            time(entry.at_unix_ms),
            user(&entry.actor),
            html! { code.word { (entry.action) } },
            html! { (user(&entry.target)) div.hint { (user(&entry.detail)) } },
            user(&entry.reason),
            cell(region.unwrap_or_default()),
        ]
    });
    let controls = html! {
        nav.tabs aria-label="Entries" {
            a href=(link("audit", &[])) aria-current=[(!only_drills).then_some("page")] { "All decisions" }
            a href=(link("audit", &[("only", "drills")])) aria-current=[only_drills.then_some("page")] { "Drills" }
        }
    };
    let if_empty =
        if only_drills { "No drill is among the last 10,000 decisions." } else { "Nothing was decided yet." };
    let body = html! {
        @if !silent.is_empty() { (notice(Level::Warning, format!("Entries on keys of region {} are missing: no node there returned them.", listed(&silent)))) }
        (table([Text("Time"), Text("By"), Text("Action"), Text("On"), Text("Reason"), Optional("Region")], rows, if_empty))
        p.pager {
            @if before.is_some() { a href=(visit.link_with("before", "")) { "Newest" } }
            @if let Some([at, log, number]) = entries.last().filter(|_| has_more).map(|(_, entry)| place(entry)) {
                a href=(visit.link_with("before", &format!("{at}.{log}.{number}"))) { "Older" }
            }
        }
    };
    let command = format!("holdfast ctl audit{}", if only_drills { " --action drill" } else { "" });
    Ok(Page { controls, body, ..Page::of_section("audit", "Who did what, and why?", command, visit.now_unix_ms) })
}

/// Asks a node of another region for its entries. `None` if it does not answer, or is of a version that cannot.
async fn ask(visit: &Visit<'_>, nodes: &[&SampledNode], first_log: u32, before: Place) -> Option<Vec<v1::AuditEntry>> {
    let node = nodes.iter().find(|node| node.report().is_some())?;
    let mut client = visit.console.services.cluster.peers().client(node.node.node_id)?;
    let answer = timeout(PEER_TIMEOUT, client.read_audit(ReadAuditRequest { first_log, before: before.into() })).await;
    Some(answer.ok()?.ok()?.into_inner().entries)
}
