//! The settings of a node. `settings` creates them and checks all bounds.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use crate::base::ids::{HomeId, PartitionCount, RegionName};
use crate::base::peer_proto::v1::Facts;
use crate::base::tls::PortTls;
use crate::rules::cluster_config::state::AllowedTenants;
use crate::rules::cluster_config::version::ClusterVersion;
use crate::rules::policy::Severity;
use crate::serving::api::AuthMode;
use crate::serving::console::ConsoleMode;
use crate::serving::issuers::IssuerSettings;
use crate::storage::encryption::RootKeys;

/// The settings of a node.
#[derive(Clone, Debug)]
pub struct NodeSettings {
    /// The data directory.
    pub data_dir: PathBuf,
    /// The address of the client API.
    pub listen: SocketAddr,
    /// Whether `listen` is bound. If not, clients call the Unix socket in the data directory, which only its owner can.
    pub has_client_port: bool,
    /// The address of the peer service. `None` if the node has no peers.
    pub peer_listen: Option<SocketAddr>,
    /// host:port under which clients reach `listen`. `None`: the bound address.
    pub advertise: Option<String>,
    /// host:port under which peers reach `peer_listen`. `None`: the bound address.
    pub peer_advertise: Option<String>,
    /// The TLS of `listen`.
    pub tls: PortTls,
    /// The TLS of `peer_listen`, and of calls to other nodes.
    pub peer_tls: PortTls,
    /// Whether callers need a role.
    pub auth: AuthMode,
    /// What the console permits.
    pub console: ConsoleMode,
    /// Host names under which browsers reach the console.
    pub console_hosts: Vec<String>,
    /// The issuers whose JWTs identify callers.
    pub issuers: Vec<IssuerSettings>,
    /// The file with the checks that the node may call. The node reads it again while it runs.
    pub checks_file: Option<PathBuf>,
    /// The node number, unique in the cluster and never reused.
    pub node_id: u64,
    /// How the node gets its cluster.
    pub cluster_source: ClusterSource,
    /// The settings name the number of partitions. If not, a single node keeps that of its data directory.
    pub names_partitions: bool,
    /// What to do if the data directory is empty while the cluster knows this node.
    pub on_lost_disk: OnLostDisk,
    /// The severity of endpoints without a policy.
    pub severity: Severity,
    /// The version of the fingerprints that new keys get: 1 or 2. `None` stands for 2.
    pub fingerprint_version: Option<u32>,
    /// The version of a new cluster. Only simulations choose another than the newest.
    pub first_version: ClusterVersion,
    /// The maximum size of a response body, in bytes.
    pub max_envelope_body_bytes: usize,
    /// The maximum number of open connections.
    pub max_connections: usize,
    /// How long running requests may take during a shutdown.
    pub drain: Duration,
    /// Free bytes on the data disk below which no grants are made.
    pub min_free_disk_bytes: u64,
    /// Whether log time follows a clock that jumped ahead by over an hour, without an operator's confirmation.
    pub accept_clock_jump: bool,
    /// The root keys.
    pub root_keys: RootKeys,
    /// How often outdated bytes are removed from the files.
    pub scrub_interval: Duration,
    /// Memory for blocks, indexes and filters, in bytes.
    pub block_cache_bytes: usize,
    /// Memory for writes before they are flushed, in bytes.
    pub write_buffer_bytes: usize,
    /// Threads that flush and compact tables.
    pub background_threads: u64,
}

/// What a node does whose data directory is empty while its cluster knows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnLostDisk {
    /// It does not start.
    #[default]
    Refuse,
    /// It joins with a new number, and takes the vote of the old one.
    Rejoin,
}

impl FromStr for OnLostDisk {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "refuse" => Ok(Self::Refuse),
            "rejoin" => Ok(Self::Rejoin),
            _ => Err(format!("{text:?} is neither refuse nor rejoin")),
        }
    }
}

/// How a node without a data directory gets its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterSource {
    /// It creates a single-node cluster.
    SingleNode(ClusterShape),
    /// It creates a cluster together with the other nodes of a region file.
    RegionFile(RegionFile),
    /// It joins a running cluster.
    Join(JoinSettings),
}

/// The properties of a cluster that never change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterShape {
    /// The region's name.
    pub region: RegionName,
    /// The number of partitions.
    pub partitions: PartitionCount,
    /// The homes of keys.
    pub homes: Vec<HomeId>,
    /// Which tenants may have keys. `None` keeps what the data directory has; a new one accepts registered tenants
    /// only.
    pub tenants: Option<AllowedTenants>,
    /// The regions of the cluster. Empty for a single-region cluster.
    pub regions: Vec<RegionName>,
}

/// The contents of a region file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegionFile {
    /// The cluster's name.
    pub cluster_id: String,
    /// The properties of the cluster.
    pub cluster_shape: ClusterShape,
    /// The nodes that create the cluster, of all regions.
    pub founders: Vec<Founder>,
}

/// A node that creates a region together with others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Founder {
    /// Its node number.
    pub node_id: u64,
    /// host:port of its peer service.
    pub peer: String,
    /// host:port of its public API.
    pub api: String,
    /// Its region.
    pub region: RegionName,
}

/// The members that a new node asks to add it, and the expected settings of the cluster. `None` accepts any value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JoinSettings {
    /// host:port of the members' peer services.
    pub addresses: Vec<String>,
    /// The cluster's name.
    pub cluster_id: Option<String>,
    /// The region's name.
    pub region: Option<String>,
    /// The number of partitions.
    pub partitions: Option<u32>,
    /// The homes.
    pub homes: Option<Vec<String>>,
    /// Which tenants may have keys.
    pub tenants: Option<AllowedTenants>,
    /// The region file, if it has this node. After `holdfast init` the node creates the cluster by it, and does not join.
    pub plan: Option<RegionFile>,
}

impl JoinSettings {
    /// The settings of the cluster: those that are given here, and the others as a member has them.
    #[must_use]
    pub fn or(&self, known: &Facts) -> Facts {
        Facts {
            cluster_id: self.cluster_id.clone().unwrap_or_else(|| known.cluster_id.clone()),
            region: self.region.clone().unwrap_or_else(|| known.region.clone()),
            partitions: self.partitions.unwrap_or(known.partitions),
            homes: self.homes.clone().unwrap_or_else(|| known.homes.clone()),
            registered_tenants: self.tenants.map_or(known.registered_tenants, AllowedTenants::registered),
            ..known.clone()
        }
    }
}

impl NodeSettings {
    /// The nodes that create this node's region. Used only if the data directory does not have the region yet.
    #[must_use]
    pub fn founders(&self) -> Vec<Founder> {
        match &self.cluster_source {
            ClusterSource::RegionFile(plan) => {
                plan.founders.iter().filter(|founder| founder.region == plan.cluster_shape.region).cloned().collect()
            }
            ClusterSource::SingleNode(_) | ClusterSource::Join(_) => Vec::new(),
        }
    }

    /// The nodes that create the global groups. Empty in a single-region cluster.
    #[must_use]
    pub(crate) fn all_founders(&self) -> &[Founder] {
        match &self.cluster_source {
            ClusterSource::RegionFile(plan) if !plan.cluster_shape.regions.is_empty() => &plan.founders,
            ClusterSource::RegionFile(_) | ClusterSource::SingleNode(_) | ClusterSource::Join(_) => &[],
        }
    }
}
