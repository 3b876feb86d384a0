//! Determines how a node gets its cluster configuration (from its settings, the region file, or members that it joins)
//! and its addresses.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _};

use crate::cli::settings::region_file::{self, host_port};
use crate::cli::settings::resolve::{
    SettingsError, bounded, check_homes, parse_region_name, partition_count, required,
};
use crate::cli::settings::{DEFAULT_HEALTH_LISTEN, DEFAULT_LISTEN, Settings};
use crate::node::settings::{ClusterShape, ClusterSource, Founder, JoinSettings, RegionFile};
use crate::rules::cluster_config::state::AllowedTenants;

/// Maximum number of members' addresses: more than a region has nodes are of no use.
pub(crate) const MAX_JOIN: usize = 64;

/// The addresses on which a node listens, and at which others reach it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Addresses {
    pub(super) listen: SocketAddr,
    pub(super) peer_listen: Option<SocketAddr>,
    pub(super) advertise: Option<String>,
    pub(super) peer_advertise: Option<String>,
}

/// Reads the region file, if one is set.
pub(super) fn read_region_file(settings: &Settings) -> Result<Option<RegionFile>, SettingsError> {
    settings.region_file.as_deref().map(region_file::read).transpose()
}

/// Determines the source of the cluster configuration. `settings` has only what was set explicitly, without defaults.
pub(super) fn cluster_source(settings: &Settings, plan: Option<RegionFile>) -> Result<ClusterSource, SettingsError> {
    let plan = match plan {
        None => None,
        Some(mut plan) => {
            let entry = plan.founders.iter().find(|founder| Some(founder.node_id) == settings.node_id);
            if let Some(region) = entry.map(|entry| entry.region.clone()) {
                plan.cluster_shape.region = region;
            }
            check_region_file(settings, &plan)?;
            plan.cluster_shape.tenants = plan.cluster_shape.tenants.or(tenants(settings)?);
            Some(plan)
        }
    };
    match (&settings.join, plan) {
        (Some(addresses), plan) => {
            // The default is most likely the number of another node.
            required("node_id", settings.node_id)?;
            Ok(ClusterSource::Join(join_source(settings, addresses, plan)?))
        }
        (None, None) => Ok(ClusterSource::SingleNode(single_node_shape(settings)?)),
        (None, Some(plan)) => {
            let node_id = required("node_id", settings.node_id)?;
            if !plan.founders.iter().any(|founder| founder.node_id == node_id) {
                let known: Vec<String> = plan.founders.iter().map(|founder| founder.node_id.to_string()).collect();
                let why = format!(
                    "node_id = {node_id}, and the region file has {}: set one of these, or --join for a node that is \
                     added later",
                    known.join(", ")
                );
                return Err(SettingsError::new(&[], why));
            }
            Ok(ClusterSource::RegionFile(plan))
        }
    }
}

/// Parses which tenants may have keys, if it is set.
fn tenants(settings: &Settings) -> Result<Option<AllowedTenants>, SettingsError> {
    let parse = |text: &String| text.parse().map_err(|why: String| SettingsError::value("tenants", text, why));
    settings.tenants.as_ref().map(parse).transpose()
}

/// Builds the cluster configuration from the settings alone.
fn single_node_shape(settings: &Settings) -> Result<ClusterShape, SettingsError> {
    let defaults = Settings::defaults();
    let region = required("region", settings.region.clone())?;
    let homes = settings.homes.clone().unwrap_or_else(|| vec![region.clone()]);
    let partitions = bounded("partitions", settings.partitions.or(defaults.partitions).map(u64::from))?;
    Ok(ClusterShape {
        // Checked first, because it is the default of `homes`.
        region: parse_region_name("region", &region)?,
        homes: check_homes(&region, &homes)?,
        partitions: partition_count(partitions)?,
        tenants: tenants(settings)?,
        regions: Vec::new(),
    })
}

fn join_source(
    settings: &Settings,
    addresses: &[String],
    plan: Option<RegionFile>,
) -> Result<JoinSettings, SettingsError> {
    if addresses.is_empty() || addresses.len() > MAX_JOIN {
        let why = format!("join has {} addresses: set 1 to {MAX_JOIN}", addresses.len());
        return Err(SettingsError::new(&[], why));
    }
    for address in addresses {
        host_port(address).map_err(|why| SettingsError::value("join", address, why))?;
    }
    let addresses = addresses.to_vec();
    let own_plan = plan.clone().filter(|plan| plan.founders.iter().any(|it| Some(it.node_id) == settings.node_id));
    Ok(match plan {
        Some(RegionFile { cluster_id, cluster_shape: shape, founders: _ }) => JoinSettings {
            addresses,
            cluster_id: Some(cluster_id),
            // With several regions, the file does not determine the region: the node joins that of the members it
            // contacts.
            region: if shape.regions.is_empty() { Some(shape.region.to_string()) } else { settings.region.clone() },
            partitions: Some(u32::from(shape.partitions.get().get())),
            homes: Some(shape.homes.iter().map(|home| home.as_str().to_owned()).collect()),
            tenants: shape.tenants,
            plan: own_plan,
        },
        None => JoinSettings {
            addresses,
            cluster_id: None,
            region: settings.region.clone(),
            partitions: settings.partitions.map(u32::from),
            homes: settings.homes.clone(),
            tenants: tenants(settings)?,
            plan: None,
        },
    })
}

/// Checks that settings which are also in the region file have the same values.
fn check_region_file(settings: &Settings, plan: &RegionFile) -> Result<(), SettingsError> {
    let homes: Vec<String> = plan.cluster_shape.homes.iter().map(|home| home.as_str().to_owned()).collect();
    let region = plan.cluster_shape.region.as_str();
    let partitions = plan.cluster_shape.partitions.get().get();
    let pairs = [
        // With several regions, each node sets its own region to join.
        ("region", settings.region.clone().filter(|_| plan.cluster_shape.regions.is_empty()), region.to_owned()),
        ("partitions", settings.partitions.map(|count| count.to_string()), partitions.to_string()),
        ("homes", settings.homes.as_ref().map(|names| names.join(",")), homes.join(",")),
    ];
    let both_tenants = tenants(settings)?.zip(plan.cluster_shape.tenants);
    let of_tenants = both_tenants.map(|(said, planned)| ("tenants", Some(said.to_string()), planned.to_string()));
    for (name, said, planned) in pairs.into_iter().chain(of_tenants) {
        if let Some(said) = said.filter(|said| *said != planned) {
            let why =
                format!("{name} = {said}, and the region file has {planned}: omit {name}, or correct one of them");
            return Err(SettingsError::new(&[name], why));
        }
    }
    Ok(())
}

/// Returns the addresses of the node: those that are set, else those in the region file, else the defaults.
pub(super) fn addresses(settings: &Settings, plan: Option<&RegionFile>) -> Result<Addresses, SettingsError> {
    let node_id = settings.node_id.unwrap_or_default();
    let entry = plan.and_then(|plan| plan.founders.iter().find(|founder| founder.node_id == node_id));
    let planned = |of: fn(&Founder) -> &String| entry.map(|entry| listen_address(of(entry)));
    let checked = |name: &'static str, address: &Option<String>| {
        let checked = address.as_deref().map_or(Ok(()), host_port);
        let got = address.as_deref().unwrap_or_default();
        checked.map(|()| address.clone()).map_err(|why| SettingsError::value(name, got, why))
    };
    let addresses = Addresses {
        listen: settings.listen.or_else(|| planned(|entry| &entry.api)).unwrap_or(DEFAULT_LISTEN),
        peer_listen: settings.peer_listen.or_else(|| planned(|entry| &entry.peer)),
        advertise: checked("advertise", &settings.advertise)?.or(entry.map(|entry| entry.api.clone())),
        peer_advertise: checked("peer_advertise", &settings.peer_advertise)?.or(entry.map(|entry| entry.peer.clone())),
    };
    let Some(peer_listen) = addresses.peer_listen else {
        return match settings.join {
            Some(_) => Err(SettingsError::missing("peer_listen")),
            None => Ok(addresses),
        };
    };
    // Others need an address that they can connect to, and an unspecified one (0.0.0.0) is none.
    for (name, listen, reached, setting) in [
        ("listen", addresses.listen, &addresses.advertise, "advertise"),
        ("peer_listen", peer_listen, &addresses.peer_advertise, "peer_advertise"),
    ] {
        if listen.ip().is_unspecified() && reached.is_none() {
            let why = format!(
                "{name} = {listen} is every address of this machine: set {setting} to the HOST:PORT that others \
                 connect to"
            );
            return Err(SettingsError::new(&[name], why));
        }
    }
    Ok(addresses)
}

/// Returns the address of the health port: the one that is set, else the default. `None` if the default belongs to this
/// node, or to another one of its region file, which may run on the same machine.
pub(super) fn health_listen(
    settings: &Settings,
    addresses: &Addresses,
    plan: Option<&RegionFile>,
) -> Result<Option<SocketAddr>, SettingsError> {
    let own = [("listen", Some(addresses.listen)), ("peer_listen", addresses.peer_listen)];
    if let Some(health) = settings.health_listen {
        let same = own.into_iter().find(|(_, address)| *address == Some(health) && health.port() > 0);
        return match same {
            None => Ok(Some(health)),
            Some((name, _)) => {
                let why = format!("health_listen = {health} and {name} = {health}: set another port for one of them");
                Err(SettingsError::new(&["health_listen"], why))
            }
        };
    }
    let founders = plan.iter().flat_map(|plan| &plan.founders).flat_map(|founder| [&founder.api, &founder.peer]);
    let mut used =
        own.into_iter().filter_map(|(_, address)| address).chain(founders.map(|text| listen_address_among(text, &[])));
    let is_default = |address: SocketAddr| {
        address.port() == DEFAULT_HEALTH_LISTEN.port() && (address.ip().is_loopback() || address.ip().is_unspecified())
    };
    Ok((!used.any(is_default)).then_some(DEFAULT_HEALTH_LISTEN))
}

/// Returns the address to listen on if others connect to `text`: for a host name, all addresses of the machine. Blocks
/// while it resolves that name.
pub(crate) fn listen_address(text: &str) -> SocketAddr {
    listen_address_among(text, &Vec::from_iter(text.to_socket_addrs().into_iter().flatten()))
}

/// The same, for a name with these addresses. IPv6 is chosen only if others cannot connect in any other way: a firewall
/// may cover only IPv4, and a machine may have no IPv6.
fn listen_address_among(text: &str, resolved: &[SocketAddr]) -> SocketAddr {
    let port = text.rsplit(':').next().and_then(|port| port.parse().ok()).unwrap_or_default();
    text.parse().unwrap_or_else(|_| match !resolved.is_empty() && resolved.iter().all(SocketAddr::is_ipv6) {
        true => (Ipv6Addr::UNSPECIFIED, port).into(),
        false => (Ipv4Addr::UNSPECIFIED, port).into(),
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    const FILE: &str = "\
cluster_id = \"c\"
region = \"eu\"
partitions = 4
[[node]]
id = 1
peer = \"10.0.0.1:7401\"
api = \"10.0.0.1:7400\"
[[node]]
id = 2
peer = \"two.example:7401\"
api = \"two.example:7400\"
";

    fn plan() -> Option<RegionFile> {
        region_file::parse(Path::new("r.toml"), FILE).ok()
    }

    fn node(node_id: u64) -> Settings {
        Settings { node_id: Some(node_id), ..Settings::default() }
    }

    #[test]
    fn a_node_listens_where_its_region_file_says() -> anyhow::Result<()> {
        let first = addresses(&node(1), plan().as_ref())?;
        assert_eq!(first.listen, "10.0.0.1:7400".parse()?);
        assert_eq!(first.peer_listen, Some("10.0.0.1:7401".parse()?));
        assert_eq!(first.advertise.as_deref(), Some("10.0.0.1:7400"));
        let second = addresses(&node(2), plan().as_ref())?;
        assert_eq!(second.listen, "0.0.0.0:7400".parse()?, "a name is any address of the machine");
        assert_eq!(second.peer_advertise.as_deref(), Some("two.example:7401"));
        let proxied = Settings { listen: "127.0.0.1:1".parse().ok(), ..node(1) };
        assert_eq!(addresses(&proxied, plan().as_ref())?.advertise.as_deref(), Some("10.0.0.1:7400"));
        let single = addresses(&Settings::default(), None)?;
        assert_eq!((single.listen, single.peer_listen, single.advertise), (DEFAULT_LISTEN, None, None));
        Ok(())
    }

    #[test]
    fn a_node_listens_on_ipv6_if_its_name_has_no_other_address() -> anyhow::Result<()> {
        let (v4, v6) = ("10.0.0.2:7400".parse()?, "[fd00::2]:7400".parse()?);
        for (resolved, expected) in [(&[v6][..], "[::]:7400"), (&[v6, v4], "0.0.0.0:7400"), (&[], "0.0.0.0:7400")] {
            assert_eq!(listen_address_among("two.example:7400", resolved), expected.parse()?);
        }
        Ok(())
    }

    #[test]
    fn the_health_port_leaves_the_ports_of_nodes_alone() -> anyhow::Result<()> {
        let at = |settings: &Settings, plan: Option<RegionFile>| {
            health_listen(settings, &addresses(settings, plan.as_ref())?, plan.as_ref())
        };
        assert_eq!(at(&node(1), plan())?, Some(DEFAULT_HEALTH_LISTEN));
        let same_machine =
            FILE.replace("10.0.0.1:7401", "127.0.0.1:7401").replace("two.example:7400", "127.0.0.1:7402");
        assert_eq!(at(&node(1), region_file::parse(Path::new("r.toml"), &same_machine).ok())?, None);
        let listens = Settings { listen: Some(DEFAULT_HEALTH_LISTEN), ..Settings::default() };
        assert_eq!(at(&listens, None)?, None, "a setting of an earlier version");
        let both = Settings { health_listen: Some(DEFAULT_HEALTH_LISTEN), ..listens };
        assert!(at(&both, None).is_err_and(|error| error.to_string().contains("and listen = 127.0.0.1:7402")));
        let free = Settings { health_listen: "127.0.0.1:0".parse().ok(), ..Settings::default() };
        assert_eq!(at(&free, None)?, free.health_listen);
        Ok(())
    }

    #[test]
    fn a_founder_and_a_node_that_joins_have_the_same_cluster() -> anyhow::Result<()> {
        assert!(matches!(cluster_source(&node(1), plan())?, ClusterSource::RegionFile(_)));
        let joining = Settings { join: Some(vec!["10.0.0.1:7401".to_owned()]), ..node(4) };
        let ClusterSource::Join(join) = cluster_source(&joining, plan())? else { anyhow::bail!("the node joins") };
        assert_eq!((join.cluster_id.as_deref(), join.partitions), (Some("c"), Some(4)));
        let ClusterSource::Join(join) = cluster_source(&joining, None)? else { anyhow::bail!("the node joins") };
        assert_eq!((join.cluster_id, join.region, join.partitions), (None, None, None), "the members provide them");
        Ok(())
    }

    #[test]
    fn what_contradicts_is_refused_with_both_values() {
        let text = |text: &str| Some(text.to_owned());
        let list = |names: &[&str]| Some(names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>());
        let cases: [(Settings, Option<RegionFile>, &[&str]); 10] = [
            (Settings { region: text("us"), ..node(1) }, plan(), &["region = us", "has eu"]),
            (Settings { partitions: Some(16), ..node(1) }, plan(), &["partitions = 16", "has 4"]),
            (Settings { homes: list(&["eu", "us"]), ..node(1) }, plan(), &["homes = eu,us", "has eu"]),
            (node(7), plan(), &["node_id = 7", "1, 2", "--join"]),
            (Settings::default(), plan(), &["node_id is not set"]),
            (Settings { join: list(&["a:1"]), ..Settings::default() }, None, &["node_id is not set"]),
            (Settings { join: list(&[]), ..node(4) }, None, &["join has 0 addresses"]),
            (Settings { join: list(&["a"]), ..node(4) }, None, &["join = \"a\"", "HOST:PORT"]),
            (Settings { join: list(&["a:1"]), ..node(4) }, None, &["peer_listen is not set"]),
            (
                Settings { peer_listen: "0.0.0.0:1".parse().ok(), region: text("eu"), ..node(1) },
                None,
                &["peer_listen = 0.0.0.0:1", "peer_advertise"],
            ),
        ];
        for (settings, plan, expected) in cases {
            let described = format!("{settings:?}");
            let refused = cluster_source(&settings, plan.clone())
                .map(|_| ())
                .and_then(|()| addresses(&settings, plan.as_ref()).map(|_| ()));
            let message = refused.err().map_or_else(|| "accepted".to_owned(), |error| error.to_string());
            for part in expected {
                assert!(message.contains(part), "{described}\nerror: {message}\nlacks: {part}");
            }
        }
        let advertised = Settings { advertise: text("0.0.0.0:1"), ..node(1) };
        assert!(
            addresses(&advertised, None).is_err_and(|error| error.to_string().contains("advertise = \"0.0.0.0:1\""))
        );
    }
}
