//! What the partitions of a node are started with.

use crate::base::ids::{Epoch, HomeId, PartitionCount, RegionName};
use crate::consensus::raft::GroupSettings;
use crate::rules::cluster_config::state::AllowedTenants;
use crate::rules::cluster_config::version::ClusterVersion;
use crate::rules::policy::Severity;
use crate::storage::encryption::RootKeys;

/// Settings of a region.
#[derive(Clone, Debug)]
pub struct RegionSettings {
    /// The region's name.
    pub region: RegionName,
    /// The homes with which the cluster was created.
    pub homes: Vec<HomeId>,
    /// Number of partitions of the cluster.
    pub partitions: PartitionCount,
    /// The regions with which the cluster was created. Empty if this node has no replicas of global groups.
    pub regions: Vec<RegionName>,
    /// Which tenants may have keys.
    pub tenants: AllowedTenants,
    /// The severity whose defaults apply to endpoints that no policy names.
    pub default_severity: Severity,
    /// Version of the fingerprints that are computed for new keys: 1 or 2. `None` stands for 2.
    pub fingerprint_version: Option<u32>,
    /// The version of a new cluster.
    pub first_version: ClusterVersion,
    /// The time between two scrubs of the files.
    pub scrub_interval: std::time::Duration,
    /// Accept a clock that jumped ahead by over an hour, without an operator.
    pub accept_clock_jump: bool,
    /// The root keys of this node.
    pub root_keys: RootKeys,
    /// Generates the secret of a key. Randomness is passed in.
    pub generate_secret: fn() -> std::io::Result<[u8; 32]>,
    /// Settings of the Raft groups.
    pub group: GroupSettings,
}

impl RegionSettings {
    /// The last epoch in which the region was the only one, if the cluster was created with it alone: no other region
    /// could take over from it.
    pub(super) fn single_region_until(&self) -> Option<Epoch> {
        self.regions.iter().all(|region| *region == self.region).then_some(Epoch::FIRST)
    }
}
