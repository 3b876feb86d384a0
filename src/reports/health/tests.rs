//! Each planted fault causes its findings and no other, and findings agree with the alerts. `tests/it/sim/health.rs`
//! compares judgements with what new keys get.

use std::sync::Arc;

use super::findings::{LEAST_REMAINING_S, MAX_LAG_ENTRIES, MAX_UNSHIPPED_MS};
use super::*;
use crate::base::peer_proto::v1::{HomeVitals, PartitionVitals, Vitals};

const REGIONS: [&str; 3] = ["eu", "us", "ap"];
const ALERTS: &str = include_str!("../../../deploy/prometheus/alerts.yml");

type Plant = fn(&mut Facts);

/// Three regions of three nodes with one partition, as node 2 sees them. The first node of each leads.
fn healthy() -> Facts {
    let mut all = BTreeMap::new();
    for (first, region) in [1, 4, 7].into_iter().zip(REGIONS) {
        for node_id in first..first + 3 {
            let leads = node_id == first;
            let home = HomeVitals { home: region.to_owned(), has_lease: true, ..HomeVitals::default() };
            let homes = Vec::from_iter(leads.then_some(home));
            let vitals = Vitals {
                partitions: vec![PartitionVitals { leads, homes, ..PartitionVitals::default() }],
                voters: (first..first + 3).collect(),
                severity: "high".to_owned(),
                ..Vitals::default()
            };
            let contact = Contact::Reported(Arc::new(vitals));
            all.insert(node_id, NodeFacts { region: region.to_owned(), contact, ..NodeFacts::default() });
        }
    }
    let regions = BTreeSet::from(REGIONS.map(str::to_owned));
    let home = |name: &str| HomeFacts {
        name: name.into(),
        acting: Some(name.into()),
        registers: true,
        ..HomeFacts::default()
    };
    let partition =
        PartitionFacts { leader: Some(1), homes: REGIONS.map(home).into(), electorates: [regions.clone()].into() };
    let nodes = Nodes { me: 2, all, global_voters: (1..=9).collect() };
    Facts { nodes, partitions: vec![partition], may_act: regions, ..Facts::default() }
}

fn judged(plant: Plant) -> Judgement {
    let mut facts = healthy();
    plant(&mut facts);
    judge(&facts)
}

fn node(facts: &mut Facts, node_id: u64) -> &mut NodeFacts {
    facts.nodes.all.get_mut(&node_id).expect("there are nine nodes")
}

fn vitals(facts: &mut Facts, node_id: u64) -> &mut Vitals {
    let Contact::Reported(vitals) = &mut node(facts, node_id).contact else { panic!("node {node_id} is down") };
    Arc::make_mut(vitals)
}

fn group(facts: &mut Facts, node_id: u64) -> &mut PartitionVitals {
    vitals(facts, node_id).partitions.first_mut().expect("there is a partition")
}

/// The home `eu`, as its leader reports it.
fn lease(facts: &mut Facts) -> &mut HomeVitals {
    group(facts, 1).homes.first_mut().expect("node 1 leads")
}

/// The home `eu`, as node 2 has applied it.
fn home(facts: &mut Facts) -> &mut HomeFacts {
    facts.partitions.iter_mut().flat_map(|partition| &mut partition.homes).next().expect("there are homes")
}

fn stop(facts: &mut Facts, node_ids: &[u64]) {
    node_ids.iter().for_each(|node_id| node(facts, *node_id).contact = Contact::Silent);
    facts.nodes.all.values_mut().for_each(|node| node.cannot_call.extend(node_ids));
}

/// Only the first two nodes report their root key.
fn root_keys(facts: &mut Facts, keys: [&str; 2]) {
    (1..).zip(keys).for_each(|(node_id, key)| vitals(facts, node_id).first_root_key = Some(key.to_owned()));
}

#[test]
fn each_fault_has_its_findings() {
    let cases: &[(Plant, &str)] = &[
        (|_| {}, ""),
        (|facts| stop(facts, &[3]), "node_down"),
        (|facts| node(facts, 3).contact = Contact::Starting, "node_down"),
        (|facts| stop(facts, &[1]), "no_leader node_down new_keys_refused"),
        (|facts| stop(facts, &[4, 5]), "majority_down no_leader new_keys_refused no_redundancy"),
        (|facts| stop(facts, &[4, 5, 6]), "region_down new_keys_refused no_redundancy"),
        (|facts| stop(facts, &[1, 3, 4, 5, 6, 7, 8, 9]), "isolated new_keys_refused"),
        (
            |facts| {
                vitals(facts, 4).voters = vec![4];
                stop(facts, &[5, 6]);
            },
            "node_down node_down no_redundancy",
        ),
        (|facts| node(facts, 1).contact = Contact::Unasked, ""),
        (|facts| group(facts, 3).stopped = "damaged".to_owned(), "partition_stopped"),
        (|facts| group(facts, 1).clock_held = true, "clock_held"),
        (|facts| group(facts, 1).cut_off = true, "leader_cut_off new_keys_refused"),
        (|facts| group(facts, 1).stalled = true, "new_keys_refused"),
        (|facts| vitals(facts, 1).low_disk_bytes = Some(1), "disk_low"),
        (|facts| node(facts, 1).cannot_call = [3].into(), "peer_unreachable"),
        (|facts| vitals(facts, 1).behind = [(2, MAX_LAG_ENTRIES + 1)].into(), "replication_lag"),
        (|facts| facts.losses.stopped = [crate::base::ids::TenantId::parse("shop").unwrap()].into(), "went_back"),
        (|facts| vitals(facts, 2).hung_read_ms = 3_001, "disk_slow"),
        (|facts| vitals(facts, 1).handshake_storm = true, "handshake_storm"),
        (|facts| vitals(facts, 1).tls_files_invalid = true, "tls_files_invalid"),
        (|facts| vitals(facts, 1).certificate_remaining_s = Some(-1), "certificate_expires"),
        (|facts| vitals(facts, 1).certificate_expired = true, "certificate_expired"),
        (|facts| root_keys(facts, ["a", "a"]), ""),
        (|facts| root_keys(facts, ["a", "b"]), "not_encrypted"),
        (|facts| root_keys(facts, ["a", ""]), "not_encrypted"),
        (
            |facts| {
                root_keys(facts, ["a", "b"]);
                facts.is_encrypted = true;
            },
            "change_pending",
        ),
        (|facts| vitals(facts, 9).met_outdated_node = true, "outdated_node"),
        (|facts| vitals(facts, 9).broken_invariant = true, "broken_invariant"),
        (|facts| vitals(facts, 9).severity = "low".to_owned(), "severity_differs"),
        (|facts| vitals(facts, 9).severity.clear(), ""),
        (|facts| facts.credentials_remaining_s = vec![("a".into(), 600), ("b".into(), 90 * 86_400)], "token_expires"),
        (|facts| home(facts).is_lease_over = true, ""),
        (
            |facts| {
                home(facts).is_lease_over = true;
                lease(facts).has_lease = false;
            },
            "no_home_lease new_keys_refused",
        ),
        (|facts| lease(facts).unshipped_ms = MAX_UNSHIPPED_MS + 1, "regions_behind"),
        (|facts| lease(facts).too_far_behind = true, "new_keys_refused"),
        (|facts| home(facts).in_doubt = ["us".to_owned()].into(), "keys_in_doubt"),
        (|facts| facts.losses.is_closed = true, "closed"),
        (|facts| facts.restore_flags_for_ms = 1, "keys_flagged"),
        (|facts| facts.largest_group_bytes = Some(23 << 30), ""),
        (|facts| facts.largest_group_bytes = Some(24 << 30), "partitions_full"),
        (|facts| home(facts).is_consistency_pending = true, "change_pending"),
        (|facts| home(facts).is_registration_pending = true, "change_pending"),
    ];
    for (number, (plant, expected)) in cases.iter().enumerate() {
        let found: Vec<_> = judged(*plant).findings.iter().map(|finding| finding.kind.name).collect();
        assert_eq!(found.join(" "), *expected, "case {number}");
    }
}

#[test]
fn what_is_not_known_is_neither_granted_nor_refused() {
    assert_eq!(judged(|facts| node(facts, 4).contact = Contact::Unasked).new_keys, NewKeys::Unknown);
    assert_eq!(judged(|facts| group(facts, 2).term = 2).new_keys, NewKeys::Unknown, "the leader is new");
    assert_eq!(judged(|facts| node(facts, 5).contact = Contact::Unasked).survival, None);
}

#[test]
fn a_change_of_the_leader_excuses_its_own_steps_and_no_fault() {
    let during_change = |plant: Plant| {
        let mut facts = healthy();
        group(&mut facts, 2).leader_changing = true;
        plant(&mut facts);
        judge(&facts)
    };
    let steps: [Plant; 3] = [
        |facts| group(facts, 1).leads = false,
        |facts| group(facts, 1).stalled = true,
        |facts| lease(facts).has_lease = false,
    ];
    for judgement in steps.map(during_change) {
        assert!(judgement.new_keys == NewKeys::Unknown && judgement.findings.is_empty(), "{judgement:?}");
    }
    let faults: [Plant; 4] = [
        |facts| stop(facts, &[1, 3]),
        |facts| vitals(facts, 1).disk_full = true,
        |facts| lease(facts).too_far_behind = true,
        |facts| group(facts, 4).stalled = true,
    ];
    for judgement in faults.map(during_change) {
        assert!(judgement.new_keys.refusal().is_some(), "{judgement:?}");
    }
}

#[test]
fn a_fault_that_stops_no_key_makes_only_its_own_node_unwell() {
    assert!(judged(|facts| vitals(facts, 3).disk_full = true).is_well);
    assert!(judged(|facts| facts.largest_group_bytes = Some(u64::MAX)).is_well);
    assert!(!judged(|facts| vitals(facts, 2).disk_full = true).is_well);
    assert!(!judged(|facts| group(facts, 2).clock_held = true).is_well);
    assert!(!judged(|facts| group(facts, 2).stopped = "damaged".to_owned()).is_well);
}

#[test]
fn a_node_is_well_while_a_root_key_is_rolled_out_but_not_with_two() {
    assert!(judged(|facts| root_keys(facts, ["a", ""])).is_well);
    assert!(!judged(|facts| root_keys(facts, ["a", "b"])).is_well);
}

#[test]
fn nodes_with_expired_certificates_do_not_count_for_survival() {
    let one = judged(|facts| vitals(facts, 3).certificate_expired = true);
    assert!(one.is_well && one.survival.is_some_and(|survival| survival.node));
    let all = judged(|facts| (1..=9).for_each(|node_id| vitals(facts, node_id).certificate_expired = true));
    assert!(!all.is_well && all.survival.is_some_and(|survival| !survival.node && !survival.region));
}

#[test]
fn only_a_cluster_with_a_fixed_home_names_it_or_kinds_of_keys() {
    let faults: [Plant; 7] = [
        |_| {},
        |facts| facts.is_failover_manual = true,
        |facts| facts.restore_flags_for_ms = 1,
        |facts| home(facts).in_doubt = ["us".to_owned()].into(),
        |facts| stop(facts, &[4, 5, 6]),
        |facts| node(facts, 1).cannot_call = (4..=9).collect(),
        |facts| facts.nodes.all.retain(|_, node| node.region == "eu"),
    ];
    for (number, plant) in faults.into_iter().enumerate() {
        let texts = format!("{:?}", judged(plant));
        assert!(!texts.contains("tagged") && !texts.contains("fixed"), "case {number}: {texts}");
    }

    let mut facts = healthy();
    home(&mut facts).has_fixed_keys = true;
    assert!(judge(&facts).survival.is_some_and(|survival| survival.text.contains("fixed home")));
    home(&mut facts).in_doubt = ["us".to_owned()].into();
    let doubt = judge(&facts).findings.into_iter().find(|finding| *finding.kind == kinds::KEYS_IN_DOUBT);
    assert!(doubt.is_some_and(|finding| finding.advice.contains("fixed home")));
}

#[test]
fn survival_is_stated_in_sentences() {
    let text = |plant: Plant| judged(plant).survival.expect("all nodes were asked").text;
    assert_eq!(text(|_| {}), "The cluster would survive the loss of any one node or region.");
    assert_eq!(
        text(|facts| facts.is_failover_manual = true),
        "The cluster would survive the loss of any one node, but not that of region ap, because failover is manual, and \
         some keys would wait for an operator."
    );
    assert_eq!(
        text(|facts| (1..=9).for_each(|node_id| vitals(facts, node_id).certificate_expired = true)),
        "The cluster would not survive the loss of node 1, because too few of the others have a valid certificate."
    );
}

#[test]
fn findings_have_the_level_the_runbook_and_the_threshold_of_their_alert() {
    let rule_of = |kind: &kinds::Kind| {
        let rule = ALERTS.split("- alert: ").find(|rule| rule.lines().next() == Some(kind.alert));
        rule.unwrap_or_else(|| panic!("there is no alert {}", kind.alert))
    };
    for kind in kinds::OF_CLUSTER.iter().chain(kinds::OF_USE).filter(|kind| !kind.alert.is_empty()) {
        let rule = rule_of(kind);
        assert_eq!(rule.contains("severity: page"), kind.is_urgent, "{kind:?}");
        // A node sees how many others are down, and names the runbook for that.
        let is_more_exact = [kinds::REGION_DOWN, kinds::MAJORITY_DOWN].contains(kind);
        assert!(is_more_exact || rule.contains(&kind.runbook_path()), "{kind:?}");
        assert!(!rule.contains("holdfast_findings") || rule.contains(kind.name), "{kind:?}");
    }
    assert!(rule_of(&kinds::REPLICATION_LAG).contains(&format!("> {MAX_LAG_ENTRIES}\n")));
    assert!(rule_of(&kinds::REGIONS_BEHIND).contains(&format!("> {}\n", MAX_UNSHIPPED_MS / 1_000)));
    for kind in [kinds::CERTIFICATE, kinds::TOKEN] {
        assert!(rule_of(&kind).contains(&format!("< {}\n", LEAST_REMAINING_S / 86_400)));
    }
}

#[test]
fn keys_that_wait_for_an_accepted_loss_count_as_refused() {
    let mut facts = healthy();
    facts.losses.stopped.insert(crate::base::ids::TenantId::parse("shop").unwrap());
    let stopped = judge(&facts);
    assert!(matches!(&stopped.new_keys, NewKeys::SomeRefused(cause) if cause.contains("shop")) && !stopped.is_well);
    facts.losses.is_closed = true;
    let closed = judge(&facts);
    assert!(matches!(closed.new_keys, NewKeys::Refused(_)) && !closed.is_well);
}
