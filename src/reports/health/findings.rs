//! What needs an operator. Findings have the thresholds of their alerts, but do not wait as long as those.

use std::collections::{BTreeMap, BTreeSet};

use super::facts::{Facts, HomeFacts, Nodes, RegionCondition};
use super::kinds::{self, Finding, Kind, MAX_OF_A_KIND};
use super::new_keys::NewKeys;
use super::survival::newly_fatal_losses;
use crate::base::humanize::{self, counted, duration, first_of, listed};
use crate::base::limits;
use crate::base::peer_proto::v1::Vitals;
use crate::reports::capacity::measurements::MAX_PARTITION_BYTES;

pub(super) const MAX_LAG_ENTRIES: u64 = 10_000;
pub(super) const MAX_UNSHIPPED_MS: u64 = 5_000;
/// A disk whose writes usually take this long is reported also if all others are as slow.
const MAX_LOG_WRITE_MS: u64 = 500;
/// The share of a partition's room from which it is reported. The remedies take a whole retention, so it is early.
const NEARLY_FULL_PERCENT: u64 = 80;
/// For certificates and access tokens.
pub(super) const LEAST_REMAINING_S: i64 = 14 * 86_400;

#[derive(Default)]
struct Findings(Vec<Finding>);

impl Findings {
    fn add(&mut self, kind: &'static Kind, summary: String, advice: &'static str) {
        if self.0.iter().filter(|finding| finding.kind == kind).count() < MAX_OF_A_KIND {
            self.0.push(Finding { kind, summary, advice });
        }
    }
}

/// All findings, worst first.
pub(super) fn find(facts: &Facts, new_keys: &NewKeys) -> Vec<Finding> {
    let nodes = &facts.nodes;
    let mut found = Findings::default();
    let is_alone = nodes.all.keys().all(|node_id| *node_id == nodes.me || nodes.is_silent(*node_id));
    if is_alone && nodes.all.len() > 2 && nodes.missing_majority().is_some() {
        // It cannot tell their failure from its own, so it says nothing about them.
        let advice =
            "Either all others are down, or this node is cut off while they serve. Ask another node before you act.";
        found.add(&kinds::ISOLATED, "This node reaches no other node".to_owned(), advice);
    } else {
        nodes.regions().into_iter().for_each(|region| of_region(&mut found, facts, region));
        of_homes(&mut found, facts);
    }
    for (node_id, vitals) in reports(nodes) {
        of_groups(&mut found, node_id, vitals);
        of_machine(&mut found, node_id, vitals);
    }
    of_slowness(&mut found, nodes);
    of_room(&mut found, facts);
    of_links(&mut found, nodes);
    of_new_keys(&mut found, facts, new_keys);
    of_losses(&mut found, facts);
    of_configuration(&mut found, facts);
    of_root_keys(&mut found, facts);
    facts.policies.findings().for_each(|miss| found.add(miss.kind, miss.summary.clone(), miss.advice));
    found.0.sort_by_key(|finding| finding.kind.rank());
    found.0
}

fn reports(nodes: &Nodes) -> impl Iterator<Item = (u64, &Vitals)> {
    nodes.all.keys().filter_map(|node_id| Some((*node_id, nodes.vitals(*node_id)?)))
}

fn of_new_keys(found: &mut Findings, facts: &Facts, new_keys: &NewKeys) {
    if let Some(cause) = new_keys.refusal() {
        let keys = if matches!(new_keys, NewKeys::Refused(_)) { "New keys" } else { "Some new keys" };
        let advice = "Their requests do not run, unless their endpoint is local or fails open. Remove the cause, or send \
            callers to a node that gets new keys granted.";
        found.add(&kinds::NEW_KEYS_REFUSED, format!("{keys} are refused here: {cause}"), advice);
    }
    if let Some(losses) = newly_fatal_losses(facts) {
        let summary = format!("No majority would be left after the loss of one of these: {losses}");
        found.add(&kinds::NO_REDUNDANCY, summary, "Restart none of them until the missing nodes or links are back.");
    }
}

fn of_losses(found: &mut Findings, facts: &Facts) {
    const NEXT: &str =
        "Seal the keys of known effects with `holdfast reconcile --seal`, then run `holdfast ctl accept-loss`.";
    let losses = &facts.losses;
    if let Some(lost) = reports(&facts.nodes).find_map(|(_, vitals)| vitals.lost_entries.as_ref()) {
        let place = if lost.region.is_empty() { "The cluster".to_owned() } else { format!("Region {}", lost.region) };
        let (effect, advice) = match losses.origin.exists() && lost.node_id != losses.accepted_witness {
            true => (
                "refuses unknown keys",
                "Keep the directory of that node, and restore from it. Otherwise seal the keys \
                of known effects with `holdfast reconcile --seal`, then run `holdfast ctl accept-loss`.",
            ),
            false => (
                "flags every grant",
                "The retry of a forgotten key runs again, also under `hold`. Keep the directory \
                of that node, and restore from it. Otherwise this ends a day after the longest retention.",
            ),
        };
        let summary = format!("{place} has forgotten committed entries that node {} has, and {effect}", lost.node_id);
        found.add(&kinds::ENTRIES_LOST, summary, advice);
    }
    if !losses.stopped.is_empty() {
        let tenants = first_of(&Vec::from_iter(losses.stopped.iter().map(ToString::to_string)));
        let summary = format!("The cluster was started on older data, and refuses the unknown keys of {tenants}");
        found.add(&kinds::WENT_BACK, summary, NEXT);
    }
    if losses.is_closed {
        found.add(&kinds::CLOSED, "The cluster was restored, and serves no caller yet".to_owned(), NEXT);
    } else if facts.restore_flags_for_ms > 0 {
        let days = counted(facts.restore_flags_for_ms.div_ceil(86_400_000), "day");
        let summary = format!("After a loss of keys, new ones are flagged as possible duplicates, for up to {days}");
        let advice = "The retry of a lost request runs again, also under `hold`, unless `holdfast reconcile --seal` has \
            sealed its key.";
        found.add(&kinds::KEYS_FLAGGED, summary, advice);
    }
}

fn of_region(found: &mut Findings, facts: &Facts, region: &str) {
    let nodes = &facts.nodes;
    match nodes.condition(region) {
        RegionCondition::NoAnswer => return of_lost_region(found, facts, region),
        RegionCondition::NoMajority => {
            let down = listed(nodes.down_in(region));
            let summary = format!("No majority in region {region}: no answer from node {down}");
            let advice = "Unless they run and are only cut off from here, the region grants no new request. Start these \
                nodes again.";
            found.add(&kinds::MAJORITY_DOWN, summary, advice);
        }
        RegionCondition::Answers | RegionCondition::InMinority => {
            for node_id in nodes.down_in(region) {
                let state = if nodes.is_silent(node_id) { "does not answer" } else { "has not finished its start" };
                let advice = "No record is at risk: the region has its majority, and other nodes take over what it led. \
                    Bring it back before another one fails.";
                found.add(&kinds::NODE_DOWN, format!("Node {node_id} in {region} {state}"), advice);
            }
        }
    }
    let is_led = |partition: &usize| {
        nodes.leader_in(region, *partition).is_some()
            || nodes.is_leader_changing(region, *partition)
            || region == nodes.own_region() && facts.has_new_leader(*partition)
    };
    let partitions = facts.partitions.len();
    let leaderless = (0..partitions).filter(|partition| !is_led(partition)).count();
    if leaderless > 0 && !nodes.of_region(region).any(|node_id| nodes.is_unknown(node_id)) {
        let summary = format!("No leader for {} of {partitions} in {region}", counted(leaderless, "partition"));
        let advice = "The region grants none of these keys. An election takes seconds if a majority runs.";
        found.add(&kinds::NO_LEADER, summary, advice);
    }
}

fn of_lost_region(found: &mut Findings, facts: &Facts, region: &str) {
    let advice = if facts.nodes.missing_global_majority().is_some() {
        "Too few regions answer for a home to move. They may be running and cut off from this one: ask their nodes \
        before you act."
    } else if facts.homes().any(|home| home.acting.as_deref() == Some(region)) {
        "Its homes move to other regions, unless failover is manual or the others still reach it. Completed requests are \
        still replayed. Bring it back if you can."
    } else {
        "Other regions act for all homes. Completed requests are still replayed. Bring it back if you can."
    };
    found.add(&kinds::REGION_DOWN, format!("Region {region} does not answer"), advice);
}

fn of_groups(found: &mut Findings, node_id: u64, vitals: &Vitals) {
    let stopped: Vec<_> = vitals.partitions.iter().filter(|partition| !partition.stopped.is_empty()).collect();
    if let Some(first) = stopped.first() {
        let summary = format!("Node {node_id} has stopped {}: {}", counted(stopped.len(), "partition"), first.stopped);
        let advice = "Other nodes serve these keys, if there are any. It stays stopped until the node restarts.";
        found.add(&kinds::PARTITION_STOPPED, summary, advice);
    }
    let cut_off = vitals.partitions.iter().filter(|partition| partition.cut_off).count();
    // A node that cannot write cannot record its successor either, and the network is not to blame.
    if cut_off > 0 && !has_stalled_disk(vitals) {
        let summary = format!("Node {node_id} leads {} without a majority", counted(cut_off, "partition"));
        found.add(&kinds::LEADER_CUT_OFF, summary, "It can grant nothing there. Check the network between the nodes.");
    }
    if vitals.partitions.iter().any(|partition| partition.clock_held && partition.leads) {
        let summary = format!("The clock of node {node_id} is over an hour ahead of log time");
        let advice = "Requests are served, but records expire late. If the nodes were started on an older copy of their data, \
            lost keys run again: use `holdfast restore`. Otherwise check the clock, and accept it if it is right.";
        found.add(&kinds::CLOCK_HELD, summary, advice);
    }
    if vitals.met_outdated_node {
        let summary = format!("Node {node_id} has met a node that was started on outdated data, in the last hour");
        let advice = "Its log names that node. Keys that were granted from such data may have been executed twice.";
        found.add(&kinds::OUTDATED_NODE, summary, advice);
    }
    if vitals.broken_invariant {
        let summary = format!("Node {node_id} has found a state that the rules exclude, in the last hour");
        let advice =
            "A call has failed or a partition has stopped, to prevent a wrong answer. Its log names the invariant.";
        found.add(&kinds::BROKEN_INVARIANT, summary, advice);
    }
}

fn of_machine(found: &mut Findings, node_id: u64, vitals: &Vitals) {
    if let Some(free_bytes) = vitals.low_disk_bytes {
        let advice = match vitals.disk_full {
            true => "It refuses new requests in the partitions that it leads. Running ones complete. Free some space.",
            false => "No request is affected yet. It will refuse new ones soon: free some space.",
        };
        found.add(&kinds::DISK_LOW, format!("Node {node_id} has {} of disk left", humanize::bytes(free_bytes)), advice);
    }
    if vitals.hung_read_ms > 0 {
        let summary = format!("The disk of node {node_id} hangs: a read has taken {}", duration(vitals.hung_read_ms));
        let advice = "If another voter's disk works, that node leads and replays in its place. Otherwise retries of older \
            keys are refused. Check the disk, and the limits of its volume.";
        found.add(&kinds::DISK_SLOW, summary, advice);
    }
    if vitals.handshake_storm {
        let advice = "Open connections are served first. A client that gets no new one may fail open. Keep one client \
                      for each process, or add processors.";
        found.add(
            &kinds::HANDSHAKE_STORM,
            format!("Node {node_id} gets more TLS handshakes than it has time for"),
            advice,
        );
    }
    if vitals.tls_files_invalid {
        let advice = "It uses the previous ones, but would not start again. Its log has the reason.";
        found.add(&kinds::TLS_FILES, format!("Node {node_id} cannot use its changed TLS files"), advice);
    }
    if vitals.certificate_expired {
        let advice =
            "Open connections still work, but new ones fail. Replace the file, and restart nothing until then.";
        found.add(&kinds::CERTIFICATE_EXPIRED, format!("A certificate of node {node_id} has expired"), advice);
    } else if let Some(seconds) = vitals.certificate_remaining_s.filter(|seconds| *seconds < LEAST_REMAINING_S) {
        let summary = format!("A certificate of node {node_id} {}", expiry(seconds));
        found.add(&kinds::CERTIFICATE, summary, "New connections fail after that. Replace the file.");
    }
}

/// Names the disk of a slow node, if that is the cause.
fn of_slowness(found: &mut Findings, nodes: &Nodes) {
    let mut slow_nodes = nodes.slow_in_their_regions();
    for region in nodes.regions() {
        // The only node of a region is compared with those of the others.
        let voters = Some(nodes.voters_of(region)).filter(|voters| voters.len() > 1);
        let slow_ms = nodes.slow_write_ms(voters.as_ref().unwrap_or(&nodes.global_voters));
        for (node_id, vitals) in nodes.of_region(region).filter_map(|node_id| Some((node_id, nodes.vitals(node_id)?))) {
            let write_ms = vitals.log_write_ms.unwrap_or_default();
            let state = match has_stalled_disk(vitals) {
                true => "hangs: a write of its log has taken",
                false if write_ms >= slow_ms.unwrap_or(u64::MAX).min(MAX_LOG_WRITE_MS) => {
                    "is slow: writes of its log take"
                }
                false => continue,
            };
            slow_nodes.remove(&node_id);
            let advice = "If most voters have faster disks, they lead in its place. Otherwise every new request waits for it. \
                Check the disk, and the limits of its volume.";
            found.add(&kinds::DISK_SLOW, format!("The disk of node {node_id} {state} {}", duration(write_ms)), advice);
        }
    }
    for (node_id, took_ms) in slow_nodes {
        let summary = format!("Node {node_id} is slow: it takes {} to acknowledge an entry", duration(took_ms));
        let advice = "The other voters lead in its place. If one of them fails, every new request waits for it. Check its \
            network, its processors and its disk.";
        found.add(&kinds::NODE_SLOW, summary, advice);
    }
}

/// Nothing fails while a partition grows. Without this finding, an operator would learn of its size only when a lost node
/// cannot be replaced.
fn of_room(found: &mut Findings, facts: &Facts) {
    let nearly_full = MAX_PARTITION_BYTES * NEARLY_FULL_PERCENT / 100;
    let Some(used) = facts.largest_group_bytes.filter(|bytes| *bytes >= nearly_full) else { return };
    let summary = format!(
        "The largest partition has {} of records, {} % of its room",
        humanize::bytes(used),
        used.saturating_mul(100) / MAX_PARTITION_BYTES
    );
    let advice = if used < limits::SNAPSHOT_FILE_BYTES * limits::MAX_SNAPSHOT_FILES as u64 {
        "No request is refused for that, but replacing a node takes ever more time and disk. Partitions cannot be added: \
        store less, or move tenants to another cluster."
    } else {
        "It is too large for a snapshot, so no node can be added or replaced. Move tenants to another cluster now."
    };
    found.add(&kinds::PARTITIONS_FULL, summary, advice);
}

fn has_stalled_disk(vitals: &Vitals) -> bool {
    vitals.log_write_ms > Some(limits::DISK_STALL_MS)
}

fn of_links(found: &mut Findings, nodes: &Nodes) {
    for (node_id, vitals) in reports(nodes) {
        let running = reports(nodes).map(|(other, _)| other);
        let unreached: Vec<u64> = running.filter(|other| nodes.cannot_call(node_id, *other)).collect();
        if !unreached.is_empty() {
            let summary = format!("Node {node_id} cannot call node {}", listed(unreached));
            found.add(&kinds::PEER_UNREACHABLE, summary, "Both run. Check the network between their peer ports.");
        }
        let behind = reports(nodes).filter_map(|(_, leader)| leader.behind.get(&node_id).copied()).max();
        if let Some(entries) = behind.filter(|entries| *entries > MAX_LAG_ENTRIES) {
            let summary = format!("Node {node_id} is {} log entries behind", humanize::count(entries));
            let advice = "Until it has caught up, it cannot replace a lost node. Check its disk and its network.";
            found.add(&kinds::REPLICATION_LAG, summary, advice);
        } else if vitals.partitions.iter().any(|partition| partition.global_behind) {
            let advice =
                "Meanwhile it forwards calls, or refuses them if no other node can grant. Restart no other node.";
            found.add(&kinds::REPLICATION_LAG, format!("Node {node_id} is catching up with the other regions"), advice);
        } else if reports(nodes).any(|(_, leader)| leader.far_behind.contains(&node_id)) {
            let advice = "The others keep the log for it, as far as their disks allow. Unless it has just returned, its disk \
                or its network is too slow for the load.";
            found.add(
                &kinds::REPLICATION_LAG,
                format!("Node {node_id} has fallen behind the log of its leader"),
                advice,
            );
        }
    }
}

fn of_homes(found: &mut Findings, facts: &Facts) {
    let mut without_lease = BTreeSet::new();
    let mut unshipped_ms: BTreeMap<&str, u64> = BTreeMap::new();
    for (number, partition) in facts.partitions.iter().enumerate() {
        let led = reports(&facts.nodes).filter_map(|(_, vitals)| vitals.partitions.get(number));
        let held: Vec<_> = led.flat_map(|led| &led.homes).collect();
        // The judging node may lack the latest renewal.
        let has_lease = |home: &HomeFacts| held.iter().any(|held| held.home == home.name && held.has_lease);
        let expired = partition.homes.iter().filter(|home| home.is_lease_over && !has_lease(home));
        without_lease.extend(expired.map(|home| &home.name));
        for home in held {
            let oldest = unshipped_ms.entry(&home.home).or_default();
            *oldest = home.unshipped_ms.max(*oldest);
        }
    }
    for home in without_lease {
        let advice = "Its new requests are refused, unless their endpoint is local or fails open. Another region takes over \
            if most regions run; under manual failover, move the home.";
        found.add(&kinds::NO_HOME_LEASE, format!("No region that answers grants the keys of home {home}"), advice);
    }
    let in_doubt = facts.homes().flat_map(|home| home.in_doubt.iter().map(move |region| (&home.name, region)));
    for (home, region) in in_doubt.collect::<BTreeSet<_>>() {
        let summary = format!("Keys of home {home} are in doubt: region {region} may have granted them");
        let advice = if facts.homes().any(|other| other.name == *home && other.has_fixed_keys) {
            "Their requests are refused, unless the endpoint fails open. So are all new untagged keys that have this as \
            their fixed home. `holdfast ctl doubt` lists the known ones. Bring the region back if you can, and else \
            declare it lost."
        } else {
            "Their requests are refused, unless the endpoint fails open. `holdfast ctl doubt` lists them. Bring the \
            region back if you can, and else declare it lost."
        };
        found.add(&kinds::KEYS_IN_DOUBT, summary, advice);
    }
    for (home, age_ms) in unshipped_ms.into_iter().filter(|(_, age_ms)| *age_ms > MAX_UNSHIPPED_MS) {
        let summary = format!("Other regions lack {} of changes of home {home}", duration(age_ms));
        let advice = "These keys would be in doubt if the region were lost now. Check the network between regions.";
        found.add(&kinds::REGIONS_BEHIND, summary, advice);
    }
}

/// What is configured, and is not in force or will not be for long.
fn of_configuration(found: &mut Findings, facts: &Facts) {
    let mut by_severity: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for (node_id, vitals) in reports(&facts.nodes).filter(|(_, vitals)| !vitals.severity.is_empty()) {
        by_severity.entry(&vitals.severity).or_default().push(node_id);
    }
    if by_severity.len() > 1 {
        let each: Vec<_> =
            by_severity.iter().map(|(value, nodes)| format!("{value} on node {}", listed(nodes))).collect();
        let advice = "How a key without a policy is protected depends on which node leads. Make the setting equal.";
        found.add(&kinds::SEVERITY_DIFFERS, format!("The setting severity differs: {}", each.join("; ")), advice);
    }
    let mut pending = |change: &str, is_pending: fn(&HomeFacts) -> bool| {
        let homes: BTreeSet<_> = facts.homes().filter(|home| is_pending(home)).map(|home| &home.name).collect();
        if !homes.is_empty() {
            let advice = "A home follows with its next epoch, which begins once none of its keys is in doubt.";
            found.add(&kinds::CHANGE_PENDING, format!("{change} is not in force in home {}", listed(homes)), advice);
        }
    };
    pending("The consistency of the active policies", |home| home.is_consistency_pending);
    pending("The switch to registration", |home| home.is_registration_pending);
    let mut near: Vec<_> = facts.credentials_remaining_s.iter().filter(|(_, left)| *left < LEAST_REMAINING_S).collect();
    near.sort_by_key(|(_, seconds)| *seconds);
    for (name, seconds) in near {
        let advice = "Its holder is refused after that. Create another, hand it over, and revoke this one.";
        found.add(&kinds::TOKEN, format!("The credential {name} {}", expiry(*seconds)), advice);
    }
}

/// A cluster adopts a root key only when it is the first one of every node.
fn of_root_keys(found: &mut Findings, facts: &Facts) {
    let by_key = facts.nodes.by_root_key();
    if by_key.len() < 2 {
        return;
    }
    let each = by_key
        .into_iter()
        .map(|(key, nodes)| format!("{} on node {}", if key.is_empty() { "none" } else { key }, listed(nodes)));
    let (kind, effect) = match facts.is_encrypted {
        true => (&kinds::CHANGE_PENDING, "The new root key is not in force"),
        false => (&kinds::NOT_ENCRYPTED, "Responses are stored unencrypted"),
    };
    let summary = format!("{effect}, because the root keys differ: {}", each.collect::<Vec<_>>().join("; "));
    found.add(kind, summary, "Give all nodes the same first root key, with a rolling restart.");
}

fn expiry(remaining_s: i64) -> String {
    u64::try_from(remaining_s).map_or("has expired".to_owned(), |left| format!("expires in {}", duration(left * 1_000)))
}
