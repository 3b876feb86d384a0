//! The findings of the page Now, as a pure function of a sample: those of the node's judgement of health, and those on
//! how the cluster is used, which need the console's history of calls and its reading of the audit log.

#[cfg(test)]
mod tests;

use super::history::MANY_MISMATCHES;
use super::sampler::Sample;
use super::visit::link;
use super::widgets::{counted, duration};
use crate::base::{humanize, limits};
use crate::reports::health::kinds::{
    self, BACKUP_OLD, CONFLICTS, INDEFINITE, KEYS_REUSED, Kind, MAX_OF_A_KIND, OVERLOADED, QUOTA_NEAR,
    VERDICT_CONTRADICTED,
};

const MAX_OVERLOADS_PER_MINUTE: u64 = 60;
const MAX_INDEFINITE_PER_MINUTE: u64 = 6;
const MAX_BACKUP_AGE_MS: u64 = 2 * 3_600_000;
/// A cluster without any backup is reported once a node has run for this long.
const FIRST_BACKUP_MS: u64 = 90 * 60_000;
/// The share of a quota from which a tenant is near it.
pub(super) const NEAR_QUOTA: f64 = 0.9;

/// A finding, with the page that has its details.
#[derive(Debug)]
pub(super) struct LinkedFinding {
    pub(super) kind: &'static Kind,
    /// What is wrong.
    pub(super) summary: String,
    /// What it means for requests, and what to do.
    pub(super) advice: &'static str,
    /// The address of the page with the details.
    pub(super) page: String,
}

#[derive(Default)]
struct Findings(Vec<LinkedFinding>);

impl Findings {
    fn add(&mut self, kind: &'static Kind, page: &str, summary: String, advice: &'static str) {
        if self.0.iter().filter(|finding| finding.kind == kind).count() < MAX_OF_A_KIND {
            self.0.push(LinkedFinding { kind, summary, advice, page: page.to_owned() });
        }
    }
}

/// All findings, worst first. `of_work` are those on requests, jobs and webhooks that wait.
pub(super) fn findings(sample: &Sample, of_work: &[kinds::Finding]) -> Vec<LinkedFinding> {
    let mut found = Findings::default();
    for finding in sample.health.findings.iter().chain(of_work) {
        found.add(finding.kind, &link(page_of(finding.kind), &[]), finding.summary.clone(), finding.advice);
    }
    of_keys(&mut found, sample);
    of_calls(&mut found, sample);
    found.0.sort_by_key(|finding| finding.kind.rank());
    found.0
}

/// The page with the details of a finding on the cluster.
fn page_of(kind: &Kind) -> &'static str {
    match *kind {
        kinds::REGION_DOWN | kinds::NO_HOME_LEASE | kinds::REGIONS_BEHIND | kinds::CHANGE_PENDING => "regions",
        kinds::POLICY_OVERRIDDEN | kinds::POLICY_UNMATCHED => "policies",
        kinds::KEYS_IN_DOUBT | kinds::WORK_PAUSED | kinds::EVENTS_KEPT | kinds::SAGAS_UNFINISHED => "todo",
        kinds::OUTCOMES_UNKNOWN | kinds::FAILURES_STORED | kinds::CHECK_SILENT => "todo",
        kinds::OTHER_CALLERS => "endpoints",
        kinds::TOKEN => "audit",
        _ => "nodes",
    }
}

fn of_keys(found: &mut Findings, sample: &Sample) {
    let todo = link("todo", &[]);
    let on = |count: usize, endpoint: &str| format!(", {}on {endpoint}", if count > 1 { "the oldest " } else { "" });
    for key in sample.contradicted.iter().rev() {
        let summary = format!("The verdict on key {} of {} was wrong", key.key, key.tenant);
        let advice = "Its service has reported another outcome in the last 24 hours. The request may have run twice, or \
            its caller may have a wrong response.";
        let page = link("keys", &[("tenant", key.tenant.as_str()), ("key", key.key.as_str())]);
        found.add(&VERDICT_CONTRADICTED, &page, summary, advice);
    }
    if let Some(open) = sample.conflicts.filter(|open| *open > 0) {
        let least = if open >= limits::MAX_COUNTED_CONFLICTS { "At least " } else { "" };
        let place = sample.oldest_conflict_endpoint.as_ref().map(|endpoint| on(open, endpoint));
        let summary =
            format!("{least}{} ran twice, or may have{}", counted(open, "request"), place.unwrap_or_default());
        found.add(
            &CONFLICTS,
            &todo,
            summary,
            "The second effect stands until it is undone. Undo it, and close the conflict.",
        );
    }
    let mut clients: Vec<_> =
        sample.clients.iter().filter(|client| client.recent_mismatches >= MANY_MISMATCHES).collect();
    clients.sort_by_key(|client| std::cmp::Reverse(client.recent_mismatches));
    for client in clients {
        let (counts, times) = (&client.counts, humanize::count(client.recent_mismatches));
        let name = if counts.client_version.is_empty() { "without a version" } else { &counts.client_version };
        let summary = format!("Client {name} of {} reused keys {times} times on {}", counts.tenant, counts.endpoint);
        let page = link("endpoints", &[("tenant", &counts.tenant), ("endpoint", &counts.endpoint)]);
        let advice = "In the last minutes it sent known keys with other requests. These got 409 and did not run. Its owner \
            has to fix it.";
        found.add(&KEYS_REUSED, &page, summary, advice);
    }
    let mut near: Vec<_> = sample.quota_shares().into_iter().filter(|(_, (share, _))| *share >= NEAR_QUOTA).collect();
    near.sort_by(|(_, a), (_, b)| b.0.total_cmp(&a.0));
    for (tenant, (share, region)) in near {
        let summary =
            format!("Tenant {tenant} uses {}\u{a0}% of its quota in region {region}", (share * 100.0).floor());
        let advice = match share {
            1.0.. => "Its new requests are refused now. Raise the quota, or find what grows.",
            _ => "At 100\u{a0}% its new requests are refused. Raise the quota, or find what grows.",
        };
        found.add(&QUOTA_NEAR, &link("tenants", &[]), summary, advice);
    }
}

fn of_calls(found: &mut Findings, sample: &Sample) {
    let page = link("nodes", &[]);
    if sample.indefinite > MAX_INDEFINITE_PER_MINUTE {
        let summary = format!("{} got no outcome in the last minute", counted(sample.indefinite, "call"));
        found.add(
            &INDEFINITE,
            &page,
            summary,
            "Their callers retry with the same key, which is safe. Look for a slow disk or a lost node.",
        );
    }
    if sample.overloads > MAX_OVERLOADS_PER_MINUTE {
        let summary = format!("{} met an overloaded node in the last minute", counted(sample.overloads, "call"));
        found.add(&OVERLOADED, &page, summary, "They were refused and did not run. Reduce the load, or add capacity.");
    }
    let newest_backup = sample.reports().filter_map(|(_, report)| report.backup_age_ms).min();
    let is_due = sample.needs_backups
        && sample.nodes.iter().all(|node| node.report().is_some())
        && sample.reports().any(|(_, report)| report.uptime_ms > FIRST_BACKUP_MS);
    let summary = match newest_backup {
        Some(age_ms) if age_ms > MAX_BACKUP_AGE_MS => format!("The last good backup is {} old", duration(age_ms)),
        None if is_due => "No backup was made with holdfast ctl backup --to".to_owned(),
        Some(_) | None => return,
    };
    found.add(&BACKUP_OLD, &page, summary, "A restore would lack everything since the last one. Check the backup job.");
}
