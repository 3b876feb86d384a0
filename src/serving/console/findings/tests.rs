//! Each planted fault causes its finding and no other.

use super::*;
use crate::base::peer_proto::v1::{ClientCounts, Node, NodeReport};
use crate::serving::console::history::Client;
use crate::serving::console::pages::runbook_text;
use crate::serving::console::sampler::{Contact, SampledNode};

fn healthy() -> Sample {
    let node = |node_id: u64| {
        let report = NodeReport { uptime_ms: FIRST_BACKUP_MS + 1, ..NodeReport::default() };
        SampledNode { node: Node { node_id, ..Node::default() }, contact: Contact::Reported(Box::new(report)) }
    };
    Sample { nodes: (1..=6).map(node).collect(), ..Sample::default() }
}

fn report(sample: &mut Sample, node_id: usize) -> &mut NodeReport {
    let Contact::Reported(report) = &mut sample.nodes[node_id - 1].contact else { panic!("node {node_id} is down") };
    report
}

#[test]
fn each_fault_has_its_finding() {
    type Plant = fn(&mut Sample);
    let cases: &[(Plant, &[Kind])] = &[
        (|_| {}, &[]),
        (|sample| sample.needs_backups = true, &[BACKUP_OLD]),
        (|sample| report(sample, 1).backup_age_ms = Some(MAX_BACKUP_AGE_MS + 1), &[BACKUP_OLD]),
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
        let found = findings(&sample, &[]);
        assert!(found.iter().map(|finding| finding.kind).eq(*expected), "case {number}: {found:?}");
    }
}

#[test]
fn the_runbook_of_every_finding_is_in_the_program() {
    for kind in kinds::OF_CLUSTER.iter().chain(kinds::OF_USE) {
        assert!(runbook_text(kind.runbook).is_some(), "{kind:?}");
    }
}
