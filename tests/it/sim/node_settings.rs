//! The settings with which the nodes of a simulated cluster start.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use holdfast::base::ids::{PartitionCount, RegionName};
use holdfast::base::tls::PortTls;
use holdfast::node::settings::{
    ClusterShape, ClusterSource, Founder, JoinSettings, NodeSettings, OnLostDisk, RegionFile,
};
use holdfast::serving::api::AuthMode;
use holdfast::storage::encryption::RootKeys;
use turmoil::Sim;

use super::world::{Setting, host};
use crate::markers::root_key;

/// The addresses and the region of each node.
pub(super) fn spots(sim: &Sim<'_>, setting: &Setting) -> anyhow::Result<Vec<Founder>> {
    let spots = (1..).zip(&setting.regions).map(|(node_id, region)| {
        let address = sim.lookup(host(node_id));
        let region = RegionName::parse(region)?;
        Ok(Founder { node_id, peer: format!("{address}:7401"), api: format!("{address}:7400"), region })
    });
    spots.collect()
}

/// The configuration of the cluster, as from a region file.
pub(super) fn plan(spots: &[Founder], setting: &Setting) -> anyhow::Result<RegionFile> {
    let regions = setting.homes().into_iter().map(RegionName::parse).collect::<Result<Vec<_>, _>>()?;
    let shape = ClusterShape {
        region: regions.first().cloned().context("no nodes")?,
        partitions: PartitionCount::new(setting.partitions).context("no partitions")?,
        homes: regions.iter().map(RegionName::home).collect(),
        regions: if regions.len() > 1 { regions } else { Vec::new() },
        tenants: Some(setting.tenants),
    };
    let founders = spots.iter().take(setting.founders).cloned().collect();
    Ok(RegionFile { cluster_id: "sim".to_owned(), cluster_shape: shape, founders })
}

pub(super) fn settings(
    plan: &RegionFile,
    spot: &Founder,
    data_dir: PathBuf,
    setting: &Setting,
) -> anyhow::Result<NodeSettings> {
    let region = spot.region.clone();
    let origin = if plan.founders.contains(spot) {
        ClusterSource::RegionFile(RegionFile {
            cluster_shape: ClusterShape { region, ..plan.cluster_shape.clone() },
            ..plan.clone()
        })
    } else {
        let addresses = plan.founders.iter().map(|founder| founder.peer.clone()).collect();
        ClusterSource::Join(JoinSettings { addresses, region: Some(region.to_string()), ..JoinSettings::default() })
    };
    Ok(NodeSettings {
        // Its reports have the counters of the process, which differ between two runs of a seed.
        console: holdfast::serving::console::ConsoleMode::Off,
        console_hosts: Vec::new(),
        issuers: Vec::new(),
        data_dir,
        listen: spot.api.parse()?,
        has_client_port: true,
        peer_listen: Some(spot.peer.parse()?),
        advertise: None,
        peer_advertise: None,
        tls: PortTls::off("listen"),
        peer_tls: PortTls::off("peer_listen"),
        auth: AuthMode::Off,
        node_id: spot.node_id,
        cluster_source: origin,
        severity: setting.severity,
        fingerprint_version: None,
        first_version: setting.version,
        on_lost_disk: OnLostDisk::Refuse,
        max_envelope_body_bytes: 1024 * 1024,
        max_connections: 1_000,
        drain: Duration::from_secs(1),
        min_free_disk_bytes: 0,
        accept_clock_jump: false,
        root_keys: if setting.encrypts {
            root_key('a').parse().map_err(anyhow::Error::msg)?
        } else {
            RootKeys::default()
        },
        checks_file: None,
        names_partitions: true,
        scrub_interval: setting.scrub_interval,
        background_threads: 2,
        block_cache_bytes: 8 * 1024 * 1024,
        write_buffer_bytes: 16 * 1024 * 1024,
    })
}
