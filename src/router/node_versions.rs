//! Which versions of a cluster the program of each node knows, and whether the active version can be raised.

use std::collections::BTreeMap;

use crate::base::peer_proto::v1;
use crate::router::cluster::Cluster;
use crate::rules::cluster_config::version::ClusterVersion;

/// What a node reports about its program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeVersion {
    /// The node's number.
    pub node_id: u64,
    /// Its region.
    pub region: String,
    /// Its program and versions. `None` if it did not reply.
    pub program: Option<ProgramVersions>,
}

/// The program of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ProgramVersions {
    /// Its version, as `holdfast --version` prints it.
    pub name: String,
    /// The newest cluster version that it knows.
    pub newest: ClusterVersion,
    /// The active version that is recorded in the node's data directory.
    pub recorded: ClusterVersion,
}

impl ProgramVersions {
    fn parse(hello: v1::HelloReply) -> Self {
        let (newest, recorded) = (ClusterVersion(hello.newest_version), ClusterVersion(hello.active_version));
        Self { name: hello.program, newest, recorded }
    }
}

impl Cluster {
    /// Asks every node of all regions for its versions.
    pub(crate) async fn node_versions(&self) -> Vec<NodeVersion> {
        let nodes = self.region_nodes().into_iter().chain(self.global_nodes());
        let regions: BTreeMap<u64, String> = nodes.map(|node| (node.node_id, node.region)).collect();
        let mut hellos = self.query_nodes(&regions.keys().copied().collect()).await;
        let version = |(node_id, region)| {
            let program = hellos.remove(&node_id).map(ProgramVersions::parse);
            NodeVersion { node_id, region, program }
        };
        regions.into_iter().map(version).collect()
    }
}

/// Checks that every node knows a version, so that it can be made the active one.
///
/// # Errors
/// The nodes that do not know it or did not reply, and what to do.
pub(crate) fn check_known(nodes: &[NodeVersion], version: ClusterVersion) -> Result<(), String> {
    let list = |of: &dyn Fn(&NodeVersion) -> bool| {
        let named = nodes.iter().filter(|node| of(node)).map(|node| node.node_id.to_string());
        named.collect::<Vec<_>>().join(", ")
    };
    let silent = list(&|node| node.program.is_none());
    if !silent.is_empty() {
        return Err(format!("these nodes do not respond: {silent}: start them, or remove them from their region"));
    }
    let old = list(&|node| node.program.as_ref().is_some_and(|program| program.newest < version));
    if !old.is_empty() {
        return Err(format!("the program of these nodes does not know version {version}: {old}: replace it first"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(node_id: u64, newest: u32) -> NodeVersion {
        let hello = v1::HelloReply { newest_version: newest, ..v1::HelloReply::default() };
        NodeVersion { node_id, region: "eu".to_owned(), program: Some(ProgramVersions::parse(hello)) }
    }

    #[test]
    fn every_node_has_to_know_a_version() {
        let version = ClusterVersion(11);
        let silent = NodeVersion { program: None, ..node(3, 11) };
        assert_eq!(check_known(&[node(1, 11), node(2, 12)], version), Ok(()));
        let refusal = |nodes: &[NodeVersion]| check_known(nodes, version).expect_err("one node cannot");
        assert!(refusal(&[node(1, 11), silent]).contains("do not respond: 3:"));
        assert!(refusal(&[node(1, 11), node(2, 0), node(4, 10)]).contains("version 11: 2, 4:"));
    }
}
