//! What nodes ask of each other for encryption and erasure: to replace payloads, and how far they are.

use std::collections::BTreeMap;
use std::time::Duration;

use super::admin_calls::operator_message;
use super::call::{Call, Subject};
use super::cluster::Cluster;
use super::{Router, call_deadline};
use crate::base::clock::{self, Monotonic};
use crate::base::ids::GroupId;
use crate::base::peer_proto::v1::operate::What;
use crate::base::peer_proto::v1::operated::What as Done;
use crate::base::peer_proto::v1::{ForwardAnswer, ForwardCall, ProtectionReport, RewriteRequest};
use crate::region::Region;
use crate::region::failure::{CallError, Failure};
use crate::rules::cluster_config::protection::Progress;
use crate::storage::codec::payload::{KeyRewrite, rewrites_to};

/// Replaces payloads in a group.
#[derive(Clone, Debug)]
pub(crate) struct RewriteCall(pub GroupId, pub Vec<KeyRewrite>);

impl Call for RewriteCall {
    type Answer = ();
    const REPEATABLE: bool = true;

    fn subject(&self) -> Subject<'_> {
        Subject::Partition(self.0.partition())
    }

    async fn serve(&self, region: &Region, until: Monotonic) -> Result<(), Failure> {
        region.protection().rewrite(self.0, self.1.clone(), until).await
    }

    fn to_message(&self) -> ForwardCall {
        operator_message(What::Rewrite(RewriteRequest { group: self.0.0.into(), rewrites: Some(rewrites_to(&self.1)) }))
    }

    fn approximate_bytes(&self) -> usize {
        self.1.iter().map(KeyRewrite::weight).sum()
    }

    fn parse_answer(answer: ForwardAnswer) -> Option<()> {
        matches!(answer.operated?.what?, Done::Reported(_)).then_some(())
    }
}

impl Router {
    /// Replaces payloads in a group.
    ///
    /// # Errors
    /// If there is no outcome. The call can be repeated in any case.
    pub(crate) async fn rewrite(&self, call: &RewriteCall) -> Result<(), CallError> {
        self.route(call, call_deadline(clock::monotonic(), None, Duration::ZERO)).await
    }
}

/// A node of any region, with its report.
#[derive(Clone, Debug)]
pub(crate) struct NodeProtection {
    /// The node's number.
    pub node_id: u64,
    /// Its region.
    pub region: String,
    /// `None` if it did not reply.
    pub report: Option<ProtectionReport>,
}

impl NodeProtection {
    /// What the node is known to have done.
    #[must_use]
    pub(crate) fn progress(&self) -> Progress {
        let ProtectionReport { rewritten_round, scrubbed_round, .. } = self.report.unwrap_or_default();
        Progress { rewritten_round, scrubbed_round }
    }
}

impl Cluster {
    /// Asks every node of all regions for its report.
    pub(crate) async fn protection_reports(&self) -> Vec<NodeProtection> {
        let nodes = self.region_nodes().into_iter().chain(self.global_nodes());
        let mut regions: BTreeMap<u64, String> = nodes.map(|node| (node.node_id, node.region)).collect();
        let hellos = self.query_nodes(&regions.keys().copied().collect()).await;
        // A node that has joined only the groups of its region so far stores responses too.
        regions
            .extend(hellos.values().flat_map(|hello| &hello.members).map(|node| (node.node_id, node.region.clone())));
        let report = |node_id| hellos.get(&node_id).and_then(|hello| hello.protection);
        regions
            .into_iter()
            .map(|(node_id, region)| NodeProtection { node_id, region, report: report(node_id) })
            .collect()
    }
}
