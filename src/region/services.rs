//! The services that a region hands out.

use std::sync::Arc;

use crate::region::Region;
use crate::region::admin::audit::AuditLogs;
use crate::region::admin::backups::Backups;
use crate::region::admin::evidence::Reports;
use crate::region::admin::expansion::Expansion;
use crate::region::admin::health::Health;
use crate::region::admin::homes::HomeAdmin;
use crate::region::admin::metrics::NodeGauges;
use crate::region::admin::node::NodeAdmin;
use crate::region::admin::protection::DataProtection;
use crate::region::admin::region_registry::RegionRegistry;
use crate::region::admin::traffic::Traffic;
use crate::region::admin::usage::Usages;
use crate::region::admission::free_disk::FreeDisk;
use crate::region::config::service::ConfigService;
use crate::region::keys::KeyService;
use crate::region::queries::conflicts::Conflicts;
use crate::region::queries::lists::KeyQueries;
use crate::rules::cluster_config::ClusterConfig;

impl Region {
    /// Serves calls on keys.
    #[must_use]
    pub const fn keys(&self) -> &KeyService {
        &self.keys
    }

    /// Reads and changes the cluster configuration.
    #[must_use]
    pub fn config(&self) -> &ConfigService {
        &self.config
    }

    /// The cluster configuration, as this node has applied it.
    #[must_use]
    pub fn cluster_config(&self) -> Arc<ClusterConfig> {
        self.config.cluster_config()
    }

    /// The free space on the data disk.
    #[must_use]
    pub const fn disk(&self) -> &FreeDisk {
        &self.keys.admission.disk
    }

    /// Whether new grants queue up while the node lacks processor time. Neither a slow disk nor distant regions cause
    /// both, and refusals deal with those: they are prompt, and keep the order of severities and tenants.
    pub(crate) fn is_behind(&self) -> bool {
        self.peers.is_overloaded()
    }

    /// Lists and watches of a tenant's keys.
    #[must_use]
    pub(crate) const fn key_queries(&self) -> KeyQueries<'_> {
        KeyQueries { region: self }
    }

    /// The conflicts that the regions have found.
    #[must_use]
    pub const fn conflicts(&self) -> Conflicts<'_> {
        Conflicts { region: self }
    }

    /// Backups of this node.
    #[must_use]
    pub(crate) const fn backups(&self) -> Backups<'_> {
        Backups { region: self }
    }

    /// Encryption and erasure on this node.
    #[must_use]
    pub const fn protection(&self) -> DataProtection<'_> {
        DataProtection { region: self }
    }

    /// The facts behind the reports of governance.
    #[must_use]
    pub const fn reports(&self) -> Reports<'_> {
        Reports { region: self }
    }

    /// The traffic that gateways and middleware report.
    #[must_use]
    pub const fn traffic(&self) -> Traffic<'_> {
        Traffic { region: self }
    }

    /// Whether this node can answer calls.
    #[must_use]
    pub const fn health(&self) -> Health<'_> {
        Health { region: self }
    }

    /// The homes in all partitions, for operators.
    #[must_use]
    pub const fn homes(&self) -> HomeAdmin<'_> {
        HomeAdmin { region: self }
    }

    /// The regions of the cluster.
    #[must_use]
    pub(crate) const fn registry(&self) -> RegionRegistry<'_> {
        RegionRegistry { region: self }
    }

    /// The gauges of this node.
    #[must_use]
    pub(crate) const fn gauges(&self) -> NodeGauges<'_> {
        NodeGauges { region: self }
    }

    /// The way from a single region to several.
    #[must_use]
    pub(crate) const fn expansion(&self) -> Expansion<'_> {
        Expansion { region: self }
    }

    /// The audit logs of the partitions.
    #[must_use]
    pub const fn audit(&self) -> AuditLogs<'_> {
        AuditLogs { region: self }
    }

    /// What tenants have stored, over all partitions.
    #[must_use]
    pub const fn usage(&self) -> Usages<'_> {
        Usages { region: self }
    }

    /// This node's status, and the decisions of operators on its clock and the cluster key.
    #[must_use]
    pub const fn admin(&self) -> NodeAdmin<'_> {
        NodeAdmin { region: self }
    }
}
