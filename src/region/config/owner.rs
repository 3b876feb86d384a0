//! Which group decides the cluster configuration: the regional group of partition 0 in a single-region cluster, else the
//! global group of partition 0.

use crate::consensus::raft::Group;

/// This node's replicas of the groups that may decide the configuration. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ConfigOwner {
    pub(crate) regional: Group,
    pub(crate) global: Option<Group>,
    /// Whether this region was ever the only one, so that its own group decided.
    pub(crate) was_single_region: bool,
}

impl ConfigOwner {
    /// The group whose state is valid now.
    pub(crate) fn group(&self) -> &Group {
        match &self.global {
            Some(global) if !self.was_single_region || !global.cluster_config().regions.is_empty() => global,
            Some(_) | None => &self.regional,
        }
    }

    /// Whether this node has applied again what it had applied before it started. Only then is it certain which group
    /// decides.
    pub(crate) fn is_recovered(&self) -> bool {
        self.regional.is_recovered() && self.global.as_ref().is_none_or(Group::is_config_recovered)
    }
}
