//! What needs an operator, as a pure function of a sample. Findings have the names and thresholds of the alerts in
//! `deploy/prometheus`, but do not wait as long as those.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use super::backlog::Backlog;
use super::history::MANY_MISMATCHES;
use super::sampler::{Sample, SampledNode, has_majority};
use super::visit::link;
use super::widgets::{Level, counted, duration, listed};
use crate::{humanize, limits};

const MAX_LAG_ENTRIES: u64 = 10_000;
const MAX_UNSHIPPED_MS: u64 = 5_000;
const MAX_OVERLOADS_PER_MINUTE: u64 = 60;
const MAX_INDEFINITE_PER_MINUTE: u64 = 6;
const MAX_BACKUP_AGE_MS: u64 = 2 * 3_600_000;
/// For certificates and access tokens.
const LEAST_REMAINING_S: i64 = 14 * 86_400;
/// A cluster without any backup is reported once a node has run for this long.
const FIRST_BACKUP_MS: u64 = 90 * 60_000;
/// The share of a quota from which a tenant is near it.
pub(super) const NEAR_QUOTA: f64 = 0.9;
/// Findings of one kind that are shown. Their page has the others.
const MAX_OF_A_KIND: usize = 5;

/// A kind of finding.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Kind {
    /// Distinguishes kinds that share an alert and a runbook.
    name: &'static str,
    pub(super) alert: &'static str,
    pub(super) level: Level,
    /// The file in `docs/operations`, without its extension.
    pub(super) runbook: &'static str,
}

macro_rules! kinds {
    ($($name:ident = $level:ident $alert:literal $runbook:literal;)*) => {
        $(const $name: Kind = Kind { name: stringify!($name), alert: $alert, level: Level::$level, runbook: $runbook };)*
        /// Worst first. A cause stands before its symptoms.
        const KINDS: &[Kind] = &[$($name),*];
    };
}

kinds! {
    ISOLATED = Urgent "HoldfastNodeDown" "unreachable-node";
    REGION_DOWN = Urgent "HoldfastNodeDown" "lost-region";
    MAJORITY_DOWN = Urgent "HoldfastNodeDown" "lost-majority";
    PARTITION_STOPPED = Urgent "HoldfastPartitionStopped" "stopped-partition";
    DISK_LOW = Urgent "HoldfastDiskLow" "full-disk";
    NO_LEADER = Urgent "HoldfastNoLeader" "unreachable-node";
    LEADER_CUT_OFF = Urgent "HoldfastLeaderCutOff" "unreachable-node";
    NO_HOME_LEASE = Urgent "HoldfastHomeWithoutLease" "no-home-lease";
    KEYS_IN_DOUBT = Urgent "HoldfastKeysInDoubt" "lost-region";
    OUTCOMES_UNKNOWN = Urgent "HoldfastOutcomesUnknown" "unknown-outcomes";
    NODE_DOWN = Urgent "HoldfastNodeDown" "unreachable-node";
    INDEFINITE = Urgent "HoldfastIndefiniteFailures" "slow-node";
    CONFLICTS = Warning "HoldfastConflictsOpen" "conflicts";
    OVERLOADED = Warning "HoldfastOverloaded" "slow-node";
    KEYS_REUSED = Warning "HoldfastKeysReused" "reused-keys";
    QUOTA_NEAR = Warning "HoldfastQuotaNear" "quota";
    PEER_UNREACHABLE = Warning "HoldfastPeerUnreachable" "unreachable-node";
    REGIONS_BEHIND = Warning "HoldfastRegionsBehind" "regions-behind";
    REPLICATION_LAG = Warning "HoldfastReplicationLag" "slow-node";
    CLOCK_HELD = Warning "HoldfastClockHeld" "held-clock";
    TLS_FILES = Warning "HoldfastTlsFilesInvalid" "certificates";
    CERTIFICATE = Warning "HoldfastCertificateExpires" "certificates";
    TOKEN = Warning "HoldfastAccessTokenExpires" "certificates";
    BACKUP_OLD = Warning "HoldfastBackupOld" "old-backup";
}

/// Something that needs an operator.
#[derive(Debug)]
pub(super) struct Finding {
    pub(super) kind: &'static Kind,
    /// What is wrong.
    pub(super) summary: String,
    /// What it means for requests, and what to do.
    pub(super) advice: &'static str,
    /// The address of the page with the details.
    pub(super) page: String,
}

#[derive(Default)]
struct Findings(Vec<Finding>);

impl Findings {
    fn add(&mut self, kind: &'static Kind, page: &str, summary: String, advice: &'static str) {
        if self.0.iter().filter(|finding| finding.kind == kind).count() < MAX_OF_A_KIND {
            self.0.push(Finding { kind, summary, advice, page: page.to_owned() });
        }
    }
}

/// All findings, worst first.
pub(super) fn findings(sample: &Sample, backlog: &Backlog) -> Vec<Finding> {
    let mut found = Findings::default();
    let regions = sample.regions();
    let running = sample.nodes.iter().filter(|node| !node.is_down()).count();
    let serving = regions.values().filter(|nodes| has_majority(nodes)).count();
    if running == 1 && sample.nodes.len() > 2 && serving < regions.len() {
        // It cannot tell their failure from its own, so it says nothing about them.
        let advice = "Either all others are down, or this node is cut off while they serve. Open the console of another \
            node before you act.";
        found.add(&ISOLATED, &link("nodes", &[]), "This node reaches no other node".to_owned(), advice);
    } else {
        for (region, nodes) in &regions {
            match nodes.iter().all(|node| node.is_down()) {
                true => of_lost_region(&mut found, sample, region, 2 * serving > regions.len()),
                false => of_region(&mut found, region, nodes),
            }
        }
        of_homes(&mut found, sample);
    }
    sample.nodes.iter().for_each(|node| of_node(&mut found, sample, node));
    of_keys(&mut found, sample, backlog);
    of_calls(&mut found, sample);
    of_credentials(&mut found, sample);
    found.0.sort_by_key(|finding| KINDS.iter().position(|kind| kind == finding.kind));
    found.0
}

fn of_lost_region(found: &mut Findings, sample: &Sample, region: &str, can_fail_over: bool) {
    let advice = match (can_fail_over, sample.homes.iter().any(|status| status.acting == region)) {
        (true, true) => {
            "Its homes move to other regions, unless failover is manual. Completed requests are still replayed. Bring it \
            back if you can."
        }
        (true, false) => {
            "Other regions act for all homes. Completed requests are still replayed. Bring it back if you can."
        }
        (false, _) => {
            "Too few regions answer for a home to move. They may be running and cut off from this one: open their \
            consoles before you act."
        }
    };
    found.add(&REGION_DOWN, &link("regions", &[]), format!("Region {region} does not answer"), advice);
}

fn of_region(found: &mut Findings, region: &str, nodes: &[&SampledNode]) {
    let page = link("nodes", &[]);
    let down: Vec<u64> = nodes.iter().filter(|node| node.is_down()).map(|node| node.node.node_id).collect();
    if has_majority(nodes) {
        for node_id in &down {
            let advice = "No record is at risk: the region has its majority, and other nodes take over what it led. \
                Start it before another one fails.";
            found.add(&NODE_DOWN, &page, format!("Node {node_id} in {region} does not answer"), advice);
        }
    } else {
        let summary = format!("No majority in region {region}: no answer from node {}", listed(&down));
        let advice = "Unless they run and are only cut off from here, the region grants no new request. Completed ones are \
            still replayed. Start these nodes again.";
        found.add(&MAJORITY_DOWN, &page, summary, advice);
    }
    // A node without a report may lead the others.
    let is_known = nodes.iter().all(|node| node.is_down() || node.report().is_some());
    let groups = nodes.iter().flat_map(|node| node.groups());
    let led = groups.filter(|group| group.leader_node_id > 0 && !down.contains(&group.leader_node_id));
    let led: BTreeSet<u32> = led.map(|group| group.partition).collect();
    let partitions = nodes.iter().find_map(|node| node.status()).map_or(0, |status| status.partitions);
    let leaderless = (0..partitions).filter(|partition| !led.contains(partition)).count();
    if is_known && leaderless > 0 {
        let summary = format!("No leader for {} of {partitions} in {region}", counted(leaderless, "partition"));
        found.add(
            &NO_LEADER,
            &page,
            summary,
            "New requests with these keys are refused, or run unprotected where an endpoint fails open. An election takes \
            seconds if a majority runs.",
        );
    }
}

fn of_node(found: &mut Findings, sample: &Sample, node: &SampledNode) {
    let (Some(report), Some(status)) = (node.report(), node.status()) else { return };
    let (node_id, page) = (node.node.node_id, link("nodes", &[]));
    let mut add = |kind, summary, advice| found.add(kind, &page, summary, advice);
    let stopped: Vec<_> = node.groups().filter(|group| group.state == "stopped").collect();
    if let Some(first) = stopped.first() {
        let summary = format!("Node {node_id} has stopped {}: {}", counted(stopped.len(), "partition"), first.reason);
        add(
            &PARTITION_STOPPED,
            summary,
            "Other nodes serve these keys, if there are any. It stays stopped until the node restarts.",
        );
    }
    if status.free_disk_bytes < report.min_free_disk_bytes.saturating_mul(2) {
        let advice = match status.free_disk_bytes < report.min_free_disk_bytes {
            true => "It refuses new requests in the partitions that it leads. Running ones complete. Free some space.",
            false => "No request is affected yet. It will refuse new ones soon: free some space.",
        };
        add(&DISK_LOW, format!("Node {node_id} has {} of disk left", humanize::bytes(status.free_disk_bytes)), advice);
    }
    if report.cut_off_partitions > 0 {
        let summary =
            format!("Node {node_id} leads {} without a majority", counted(report.cut_off_partitions, "partition"));
        add(&LEADER_CUT_OFF, summary, "It can grant nothing there. Check the network between the nodes.");
    }
    let reports = |peer: &&u64| sample.reports().any(|(node_id, _)| node_id == **peer);
    let unreachable: Vec<_> = report.unreachable_peers.iter().filter(reports).collect();
    if !unreachable.is_empty() && report.uptime_ms > 5_000 {
        let summary = format!("Node {node_id} receives nothing from node {}", listed(unreachable));
        add(&PEER_UNREACHABLE, summary, "Both run. Check the network between their peer ports.");
    }
    if let Some(entries) = sample.behind(node_id).filter(|entries| *entries > MAX_LAG_ENTRIES) {
        let summary = format!("Node {node_id} is {} log entries behind", humanize::count(entries));
        add(
            &REPLICATION_LAG,
            summary,
            "Until it has caught up, it cannot replace a lost node. Check its disk and its network.",
        );
    }
    if node.groups().any(|group| group.clock_held && group.role == "leader") {
        let summary = format!("The clock of node {node_id} is over an hour ahead of log time");
        add(
            &CLOCK_HELD,
            summary,
            "Requests are served, but nothing expires. Check the clock, and accept it if it is right.",
        );
    }
    if report.tls_files_invalid {
        let summary = format!("Node {node_id} cannot use its changed TLS files");
        add(&TLS_FILES, summary, "It uses the previous ones, but would not start again. Its log has the reason.");
    }
    if let Some(seconds) = report.certificate_remaining_s.filter(|seconds| *seconds < LEAST_REMAINING_S) {
        add(
            &CERTIFICATE,
            format!("A certificate of node {node_id} {}", expiry(seconds)),
            "New connections fail after that. Replace the file.",
        );
    }
}

fn of_credentials(found: &mut Findings, sample: &Sample) {
    let mut near: Vec<_> =
        sample.credentials_remaining_s.iter().filter(|(_, seconds)| *seconds < LEAST_REMAINING_S).collect();
    near.sort_by_key(|(_, seconds)| *seconds);
    for (name, seconds) in near {
        let advice = "Its holder is refused after that. Create another, hand it over, and revoke this one.";
        found.add(&TOKEN, &link("audit", &[]), format!("The credential {name} {}", expiry(*seconds)), advice);
    }
}

fn expiry(remaining_s: i64) -> String {
    u64::try_from(remaining_s).map_or("has expired".to_owned(), |left| format!("expires in {}", duration(left * 1_000)))
}

fn of_homes(found: &mut Findings, sample: &Sample) {
    let page = link("regions", &[]);
    // The node that knows of the latest lease is right.
    let mut lease_over_ms: BTreeMap<(&str, u32), u64> = BTreeMap::new();
    let mut unshipped_ms: BTreeMap<&str, u64> = BTreeMap::new();
    for home in sample.reports().flat_map(|(_, report)| &report.homes) {
        let least = lease_over_ms.entry((&home.home, home.partition)).or_insert(u64::MAX);
        *least = home.lease_over_ms.min(*least);
        let oldest = unshipped_ms.entry(&home.home).or_default();
        *oldest = home.unshipped_ms.max(*oldest);
    }
    let without_lease: BTreeSet<&str> =
        lease_over_ms.iter().filter(|(_, over)| **over > 0).map(|((home, _), _)| *home).collect();
    for home in without_lease {
        let advice = "Its new requests are refused, unless their endpoint is local or fails open. Another region takes over \
            if most regions run; under manual failover, move the home.";
        found.add(&NO_HOME_LEASE, &page, format!("No region grants the keys of home {home}"), advice);
    }
    let ended = sample.homes.iter().flat_map(|status| status.ended.iter().map(move |ended| (status, ended)));
    let in_doubt: BTreeSet<_> = ended
        .filter(|(_, ended)| !ended.lost && !ended.global)
        .map(|(status, ended)| (&status.home, &ended.region))
        .collect();
    for (home, region) in in_doubt {
        let summary = format!("Keys of home {home} are in doubt: region {region} may have granted them");
        let advice = "Their requests are refused, also new untagged keys with a fixed home, unless the endpoint fails open. Bring \
            the region back: declaring it lost lets them run again.";
        found.add(&KEYS_IN_DOUBT, &page, summary, advice);
    }
    for (home, age_ms) in unshipped_ms.into_iter().filter(|(_, age_ms)| *age_ms > MAX_UNSHIPPED_MS) {
        let summary = format!("Other regions lack {} of changes of home {home}", duration(age_ms));
        found.add(
            &REGIONS_BEHIND,
            &page,
            summary,
            "These keys would be in doubt if the region were lost now. Check the network between regions.",
        );
    }
}

fn of_keys(found: &mut Findings, sample: &Sample, backlog: &Backlog) {
    let todo = link("todo", &[]);
    let on = |count: usize, endpoint: &str| format!(", {}on {endpoint}", if count > 1 { "the oldest " } else { "" });
    if let Some((_, oldest)) = backlog.oldest.first() {
        let (least, keys) = (if backlog.is_complete { "" } else { "At least " }, counted(backlog.total, "request"));
        let summary = format!("{least}{keys} with an unknown outcome{}", on(backlog.total, &oldest.endpoint));
        let advice = "Each may or may not have run. Its retries are refused, so it does not run twice, and its caller waits. \
            Find out what ran, and resolve it.";
        found.add(&OUTCOMES_UNKNOWN, &todo, summary, advice);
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
