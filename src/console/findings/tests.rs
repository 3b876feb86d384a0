//! Each planted fault causes its finding and no other, and findings agree with the alerts.

use holdfast_client::proto::v1;

use super::*;
use crate::console::history::Client;
use crate::console::pages::runbook_text;
use crate::console::sampler::Contact;
use crate::peer_proto::v1::{ClientCounts, HomeReport, Node, NodeReport};

/// Two regions of three nodes, with one partition. The first node of each leads.
fn healthy() -> Sample {
    let node = |node_id: u64| {
        let leader_node_id = if node_id <= 3 { 1 } else { 4 };
        let role = if node_id == leader_node_id { "leader" } else { "follower" }.to_owned();
        let groups = vec![v1::GroupStatus { role, leader_node_id, ..v1::GroupStatus::default() }];
        let status =
            v1::StatusResponse { partitions: 1, groups, free_disk_bytes: 200, ..v1::StatusResponse::default() };
        let homes = vec![HomeReport { home: "eu".to_owned(), ..HomeReport::default() }];
        let report = NodeReport {
            status: Some(status),
            min_free_disk_bytes: 100,
            uptime_ms: FIRST_BACKUP_MS + 1,
            voters: (leader_node_id..leader_node_id + 3).collect(),
            homes,
            ..NodeReport::default()
        };
        let region = if node_id <= 3 { "eu" } else { "us" }.to_owned();
        SampledNode { node: Node { node_id, region, ..Node::default() }, contact: Contact::Reported(Box::new(report)) }
    };
    Sample { nodes: (1..=6).map(node).collect(), ..Sample::default() }
}

fn report(sample: &mut Sample, node_id: usize) -> &mut NodeReport {
    let Contact::Reported(report) = &mut sample.nodes[node_id - 1].contact else { panic!("node {node_id} is down") };
    report
}

fn group(sample: &mut Sample, node_id: usize) -> &mut v1::GroupStatus {
    &mut report(sample, node_id).status.as_mut().unwrap().groups[0]
}

fn stop(sample: &mut Sample, node_ids: &[usize]) {
    node_ids.iter().for_each(|node_id| sample.nodes[node_id - 1].contact = Contact::Down);
}

fn ended(sample: &mut Sample, lost: bool) {
    let ended = vec![v1::EndedEpoch { lost, ..v1::EndedEpoch::default() }];
    sample.homes = vec![v1::HomeStatus { ended, ..v1::HomeStatus::default() }];
}

#[test]
fn each_fault_has_its_finding() {
    type Plant = fn(&mut Sample);
    let cases: &[(Plant, &[Kind])] = &[
        (|_| {}, &[]),
        (|sample| stop(sample, &[2]), &[NODE_DOWN]),
        (|sample| stop(sample, &[1]), &[NO_LEADER, NODE_DOWN]),
        (|sample| stop(sample, &[2, 3]), &[MAJORITY_DOWN]),
        (|sample| stop(sample, &[4, 5, 6]), &[REGION_DOWN]),
        (|sample| stop(sample, &[2, 3, 4, 5, 6]), &[ISOLATED]),
        (
            |sample| {
                report(sample, 1).voters = vec![1];
                stop(sample, &[2, 3]);
            },
            &[NODE_DOWN, NODE_DOWN],
        ),
        (
            |sample| {
                (1..=3).for_each(|node| report(sample, node).voters = vec![1, 2]);
                stop(sample, &[2]);
            },
            &[MAJORITY_DOWN],
        ),
        (|sample| sample.needs_backups = true, &[BACKUP_OLD]),
        (|sample| sample.nodes[0].contact = Contact::NoReport, &[]),
        (|sample| (1..=3).for_each(|node| group(sample, node).leader_node_id = 0), &[NO_LEADER]),
        (|sample| group(sample, 2).state = "stopped".to_owned(), &[PARTITION_STOPPED]),
        (|sample| group(sample, 1).clock_held = true, &[CLOCK_HELD]),
        (|sample| report(sample, 2).min_free_disk_bytes = 101, &[DISK_LOW]),
        (|sample| report(sample, 1).cut_off_partitions = 1, &[LEADER_CUT_OFF]),
        (|sample| report(sample, 1).unreachable_peers = vec![2], &[PEER_UNREACHABLE]),
        (|sample| report(sample, 1).behind.extend([(2, 10_001)]), &[REPLICATION_LAG]),
        (|sample| report(sample, 1).tls_files_invalid = true, &[TLS_FILES]),
        (|sample| report(sample, 1).certificate_remaining_s = Some(-1), &[CERTIFICATE]),
        (
            |sample| sample.credentials_remaining_s = vec![("a".to_owned(), 600), ("b".to_owned(), 90 * 86_400)],
            &[TOKEN],
        ),
        (|sample| report(sample, 1).backup_age_ms = Some(MAX_BACKUP_AGE_MS + 1), &[BACKUP_OLD]),
        (|sample| report(sample, 1).homes[0].lease_over_ms = 1, &[]),
        (|sample| (1..=6).for_each(|node| report(sample, node).homes[0].lease_over_ms = 1), &[NO_HOME_LEASE]),
        (|sample| report(sample, 1).homes[0].unshipped_ms = 5_001, &[REGIONS_BEHIND]),
        (|sample| ended(sample, false), &[KEYS_IN_DOUBT]),
        (|sample| ended(sample, true), &[]),
        (|sample| sample.conflicts = Some(1), &[CONFLICTS]),
        (|sample| report(sample, 1).quota_shares.extend([("a".to_owned(), 0.89)]), &[]),
        (
            |sample| {
                [(1, 0.1), (4, 0.9), (5, 0.9)]
                    .into_iter()
                    .for_each(|(node, share)| report(sample, node).quota_shares.extend([("a".to_owned(), share)]))
            },
            &[QUOTA_NEAR],
        ),
        (
            |sample| sample.clients = [Client { counts: ClientCounts::default(), recent_mismatches: 20 }].into(),
            &[KEYS_REUSED],
        ),
        (|sample| (sample.indefinite, sample.overloads) = (7, 61), &[INDEFINITE, OVERLOADED]),
    ];
    for (number, (plant, expected)) in cases.iter().enumerate() {
        let mut sample = healthy();
        plant(&mut sample);
        let found = findings(&sample, &Backlog::default());
        assert!(found.iter().map(|finding| finding.kind).eq(*expected), "case {number}: {found:?}");
    }
}

#[test]
fn findings_have_the_name_level_and_runbook_of_their_alert() {
    let alerts = include_str!("../../../deploy/prometheus/alerts.yml");
    for kind in KINDS {
        let rule = alerts.split("- alert: ").find(|rule| rule.lines().next() == Some(kind.alert));
        let rule = rule.unwrap_or_else(|| panic!("there is no alert {}", kind.alert));
        assert_eq!(rule.contains("severity: page"), kind.level == Level::Urgent, "{kind:?}");
        // The console sees how many nodes are down, and names the runbook for that.
        let is_more_exact = [REGION_DOWN, MAJORITY_DOWN].contains(kind);
        assert!(is_more_exact || rule.contains(&format!("/operations/{}.md", kind.runbook)), "{kind:?}");
        assert!(runbook_text(kind.runbook).is_some(), "{kind:?}");
    }
    assert!(KINDS.is_sorted_by_key(|kind| kind.level));
}
