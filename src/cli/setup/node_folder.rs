//! The folder of one node: the names of its files, and its settings.

use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context as _, anyhow};
use toml::Value;

use super::secret_files::read_toml;
use crate::base::tls::host_of;
use crate::cli::settings::{Settings, listen_address, region_file};
use crate::node::settings::Founder;

/// Where the files are on the node's machine, as the systemd unit expects it.
pub(super) const INSTALLED: &str = "/etc/holdfast";

pub(super) const SETTINGS: &str = "node.toml";
pub(super) const REGION_FILE: &str = "region.toml";
pub(super) const CA: &str = "ca.pem";
pub(super) const CERTIFICATE: &str = "node.pem";
pub(super) const KEY: &str = "node.key";
pub(super) const REQUEST: &str = "node.csr";
pub(super) const ROOT_KEY: &str = "root.key";

/// What a region file says of a node. For a node that is added later, flags say the same.
#[derive(Debug, clap::Args)]
pub(crate) struct NodeEntry {
    /// Number of the node. No other node of the cluster may have it, or ever have had it
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..=i64::MAX.cast_unsigned()))]
    pub(super) id: u64,

    /// Its region: an existing one, or one that you register with `holdfast ctl region add`
    #[arg(long, value_name = "NAME", value_parser = super::region)]
    pub(super) region: String,

    /// Address at which clients reach it
    #[arg(long, value_name = "HOST:PORT", value_parser = super::address)]
    pub(super) api: String,

    /// Address at which other nodes reach it
    #[arg(long, value_name = "HOST:PORT", value_parser = super::address)]
    pub(super) peer: String,
}

/// How a node becomes a member.
pub(super) enum Origin<'a> {
    /// It creates the cluster with the other nodes of the region file, which has this text.
    RegionFile(&'a str),
    /// It asks the nodes at these peer addresses, in their order.
    Join(Vec<String>),
}

impl From<Founder> for NodeEntry {
    fn from(founder: Founder) -> Self {
        Self { id: founder.node_id, region: founder.region.to_string(), api: founder.api, peer: founder.peer }
    }
}

impl NodeEntry {
    /// Reads the settings in the folder of a node, in which the operator may have changed its addresses.
    pub(super) fn read(folder: &Path) -> anyhow::Result<Self> {
        let path = folder.join(SETTINGS);
        let settings: Settings = read_toml(&path)?;
        let missing = |name: &str| format!("{}: {name} is not set", path.display());
        let id = settings.node_id.with_context(|| missing("node_id"))?;
        let plan = settings.region_file.map(|_| region_file::read(&folder.join(REGION_FILE))).transpose()?;
        let listed = plan.into_iter().flat_map(|plan| plan.founders).find(|founder| founder.node_id == id);
        let listed = listed.as_ref();
        let region = settings.region.or(listed.map(|node| node.region.to_string()));
        let api = settings.advertise.or(listed.map(|node| node.api.clone()));
        let peer = settings.peer_advertise.or(listed.map(|node| node.peer.clone()));
        let node = Self {
            id,
            region: region.with_context(|| missing("region"))?,
            api: api.with_context(|| missing("advertise"))?,
            peer: peer.with_context(|| missing("peer_advertise"))?,
        };
        node.check_address()?;
        Ok(node)
    }

    /// Checks that a certificate can have the address for clients.
    pub(super) fn check_address(&self) -> anyhow::Result<()> {
        super::address(&self.api).map(drop).map_err(|why| anyhow!("node {} has {:?}: {why}", self.id, self.api))
    }

    pub(super) fn folder_name(&self) -> String {
        format!("node-{}", self.id)
    }

    /// The hosts at which clients reach the node: its own, and those that all nodes share.
    pub(super) fn hosts(&self, shared: &[String]) -> Vec<String> {
        [&[host_of(&self.api).to_owned()], shared].concat()
    }

    /// The text of its settings file.
    pub(super) fn settings(&self, origin: &Origin<'_>, peer_name: &str, shared_hosts: &[String]) -> String {
        let Self { id, region, api, peer } = self;
        let cluster = match origin {
            Origin::RegionFile(_) => format!("region_file = \"{INSTALLED}/{REGION_FILE}\""),
            Origin::Join(members) => format!(
                "region = \"{region}\"\njoin = {}\nlisten = \"{}\"\nadvertise = \"{api}\"\n\
                 peer_listen = \"{}\"\npeer_advertise = \"{peer}\"",
                Value::from(members.clone()),
                listen_address(api),
                listen_address(peer),
            ),
        };
        let mut host_names = self.hosts(shared_hosts);
        host_names.retain(|host| host.parse::<IpAddr>().is_err());
        let console_hosts = Value::from(host_names);
        format!(
            r#"# Written by `holdfast setup`, which never replaces it. `holdfast server --help` lists every setting.

node_id = {id}
{cluster}
data_dir = "/var/lib/holdfast"
root_key_file = "{INSTALLED}/{ROOT_KEY}"

auth = "require"
tls_cert = "{INSTALLED}/{CERTIFICATE}"
tls_key = "{INSTALLED}/{KEY}"
console_hosts = {console_hosts}

peer_tls_cert = "{INSTALLED}/{CERTIFICATE}"
peer_tls_key = "{INSTALLED}/{KEY}"
peer_tls_client_ca = "{INSTALLED}/{CA}"
# The certificates of all nodes of this cluster have this name, and no other certificate may have it.
peer_names = ["{peer_name}"]
"#
        )
    }
}
