//! Audit: the entries of all partitions, newest first.

use std::cmp::Reverse;

use maud::html;

use crate::api::console::layout::{Page, Refusal};
use crate::api::console::visit::{Visit, link};
use crate::api::console::widgets::Column::Text;
use crate::api::console::widgets::{table, time, user};
use crate::cluster_config::audit::{AuditAction, AuditEntry};
use crate::ids::PartitionId;
use crate::limits;
use crate::region::Region;
use crate::region::failure::Failure;

/// The entries of a log that are searched for drills.
const DRILL_SEARCH_ENTRIES: u64 = 10_000;

/// The order of all entries: log time, the number of the log, the number in it.
type Place = [u64; 3];

pub(super) async fn page(visit: &Visit<'_>) -> Result<Page, Refusal> {
    let only_drills = visit.params.get("only") == "drills";
    let numbers: Option<Vec<u64>> = visit.params.get("before").split('.').map(|number| number.parse().ok()).collect();
    let before = numbers.and_then(|numbers| Place::try_from(numbers).ok());
    let mut entries = visit.read(move |region| newest(region, before.unwrap_or([u64::MAX; 3]), only_drills)).await?;
    let has_more = entries.len() > limits::CONSOLE_ROWS;
    entries.truncate(limits::CONSOLE_ROWS);
    let rows = entries.iter().map(|(_, entry)| {
        [
            time(entry.at.unix_ms()),
            user(&entry.signature.actor),
            html! { code.word { (entry.action.as_str()) } },
            html! { (user(&entry.target)) div.hint { (user(&entry.detail)) } },
            user(&entry.signature.reason),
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
        (table([Text("Time"), Text("By"), Text("Action"), Text("On"), Text("Reason")], rows, if_empty))
        p.pager {
            @if before.is_some() { a href=(visit.link_with("before", "")) { "Newest" } }
            @if let Some(([at, log, number], _)) = entries.last().filter(|_| has_more) {
                a href=(visit.link_with("before", &format!("{at}.{log}.{number}"))) { "Older" }
            }
        }
        @if !visit.region.is_single_region() { p.hint { "Keys that another region resolved are in the audit log of that region." } }
    };
    let command = format!("holdfast ctl audit{}", if only_drills { " --action drill" } else { "" });
    Ok(Page { controls, body, ..Page::of_section("audit", "Who did what, and why?", command, visit.now_unix_ms) })
}

/// The newest entries before a place: one more than a page shows.
fn newest(region: &Region, before: Place, only_drills: bool) -> Result<Vec<(Place, AuditEntry)>, Failure> {
    let (most, global_log) = (limits::CONSOLE_ROWS + 1, region.partition_count().get().get());
    let mut found = Vec::new();
    // Drills are recorded where the cluster configuration is decided.
    for log in (0..=global_log).filter(|log| !only_drills || [0, global_log].contains(log)).map(PartitionId) {
        let place = |entry: &AuditEntry| [entry.at.unix_ms(), log.0.into(), entry.sequence];
        let read = |from, limit| region.audit(log, from, limit).map(Option::unwrap_or_default);
        // Finds the first number that is not before the place. Log time never goes back.
        let (mut low, mut end) = (1, region.next_audit_number(log) + 1);
        while low < end {
            let middle = low.midpoint(end);
            match read(middle, 1)?.first().is_some_and(|entry| place(entry) < before) {
                true => low = middle + 1,
                false => end = middle,
            }
        }
        let first = end.saturating_sub(if only_drills { DRILL_SEARCH_ENTRIES } else { most as u64 }).max(1);
        for from in (first..end).step_by(limits::MAX_AUDIT_PAGE) {
            let until = end.min(from + limits::MAX_AUDIT_PAGE as u64);
            let is_wanted =
                |entry: &AuditEntry| entry.sequence < until && (!only_drills || entry.action == AuditAction::Drill);
            found.extend(
                read(from, (until - from) as usize)?.into_iter().filter(is_wanted).map(|entry| (place(&entry), entry)),
            );
            found.sort_by_key(|(place, _)| Reverse(*place));
            found.truncate(most);
        }
    }
    Ok(found)
}
