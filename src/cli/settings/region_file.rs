//! Parses the region file: the configuration that the founding nodes of a cluster share. It is TOML, and identical on
//! all nodes, even in several regions.
//!
//! Errors have the line. Whether this node is in the file is checked in `cluster_source`.

use std::ops::Range;
use std::path::Path;

use serde::Deserialize;
use toml::Spanned;

use crate::base::files;
use crate::base::humanize::toml_error;
use crate::base::ids::{PartitionCount, RegionName};
use crate::base::limits;
use crate::cli::settings::MAX_FILE_BYTES;
use crate::cli::settings::resolve::{SettingsError, check_homes, parse_region_name};
use crate::node::settings::{ClusterShape, Founder, RegionFile};
use crate::rules::cluster_config::state::AllowedTenants;

/// Maximum characters of a cluster's name. A generated one has 36.
const MAX_CLUSTER_ID: usize = 64;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RegionToml {
    cluster_id: Spanned<String>,
    /// The region of all nodes that do not name one.
    region: Option<Spanned<String>>,
    partitions: Spanned<u16>,
    homes: Option<Spanned<Vec<String>>>,
    tenants: Option<Spanned<String>>,
    node: Spanned<Vec<NodeToml>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NodeToml {
    id: Spanned<u64>,
    peer: Spanned<String>,
    api: Spanned<String>,
    region: Option<Spanned<String>>,
    role: Option<Spanned<Role>>,
}

/// A special role of a node.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
enum Role {
    /// It votes on the acting regions, and its own region never acts.
    Witness,
}

/// An error and its position.
type SpannedError = (Range<usize>, String);

/// Reads a region file.
///
/// # Errors
/// When the file cannot be read, or is invalid.
pub(crate) fn read(path: &Path) -> Result<RegionFile, SettingsError> {
    let text = files::read_text(path, MAX_FILE_BYTES);
    parse(path, &text.map_err(|error| SettingsError::new(&[], error.to_string()))?)
}

/// Parses the text of a region file. `path` is for error messages.
///
/// # Errors
/// The first error, with its line.
pub(crate) fn parse(path: &Path, text: &str) -> Result<RegionFile, SettingsError> {
    let at = |(line, why): (usize, String)| SettingsError::new(&[], format!("{}:{line}: {why}", path.display()));
    let line_of = |span: Range<usize>| text.bytes().take(span.start).filter(|byte| *byte == b'\n').count() + 1;
    let written: RegionToml = toml::from_str(text).map_err(|error| at(toml_error(text, &error)))?;
    plan(&written).map_err(|(span, why)| at((line_of(span), why)))
}

fn plan(written: &RegionToml) -> Result<RegionFile, SpannedError> {
    let name = written.cluster_id.get_ref();
    let fit = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    if name.is_empty() || name.len() > MAX_CLUSTER_ID || !name.chars().all(fit) {
        let why = format!("cluster_id = {name:?}: a cluster's name is 1 to {MAX_CLUSTER_ID} of a-z 0-9 and -");
        return Err((written.cluster_id.span(), why));
    }
    let founders = founders(written)?;
    let regions = regions(&founders, &witnesses(written), written.node.span())?;
    let names: Vec<String> = regions.iter().map(|region| region.as_str().to_owned()).collect();
    let (homes, span) = match &written.homes {
        Some(homes) => (homes.get_ref().clone(), homes.span()),
        None => (names.clone(), written.region.as_ref().map_or(written.node.span(), Spanned::span)),
    };
    let all = names.iter().map(|region| check_homes(region, &homes)).collect::<Result<Vec<_>, _>>();
    let homes = all.map_err(|error| (span, error.to_string()))?.into_iter().next().unwrap_or_default();
    let count = *written.partitions.get_ref();
    let (least, most) = (limits::PARTITIONS.start(), limits::PARTITIONS.end());
    let out = || (written.partitions.span(), format!("partitions = {count}: at least {least} and at most {most}"));
    let partitions = PartitionCount::new(count).ok_or_else(out)?;
    let tenants = match &written.tenants {
        None => None,
        Some(text) => {
            let parsed: Result<AllowedTenants, String> = text.get_ref().parse();
            Some(parsed.map_err(|why| (text.span(), format!("tenants: {why}")))?)
        }
    };
    let region = regions.first().cloned().ok_or_else(|| (written.node.span(), "no node has a region".to_owned()))?;
    // A single region needs no global groups.
    let regions = if regions.len() > 1 { regions } else { Vec::new() };
    Ok(RegionFile {
        cluster_id: name.clone(),
        cluster_shape: ClusterShape { region, partitions, homes, tenants, regions },
        founders,
    })
}

/// The numbers of the witnesses.
fn witnesses(written: &RegionToml) -> Vec<u64> {
    let is_witness = |node: &&NodeToml| node.role.as_ref().is_some_and(|role| *role.get_ref() == Role::Witness);
    written.node.get_ref().iter().filter(is_witness).map(|node| *node.id.get_ref()).collect()
}

/// Returns the regions that may act, in the order in which the file first names them. A majority of the nodes must
/// survive the loss of any one site, so there are at least three regions with equally many nodes, or two and a witness
/// at another site.
fn regions(founders: &[Founder], witnesses: &[u64], span: Range<usize>) -> Result<Vec<RegionName>, SpannedError> {
    let (witnesses, founders): (Vec<&Founder>, Vec<&Founder>) =
        founders.iter().partition(|founder| witnesses.contains(&founder.node_id));
    let mut regions: Vec<RegionName> = Vec::new();
    for founder in &founders {
        if !regions.contains(&founder.region) {
            regions.push(founder.region.clone());
        }
    }
    let counts: Vec<usize> =
        regions.iter().map(|region| founders.iter().filter(|founder| founder.region == *region).count()).collect();
    let even = counts.windows(2).all(|pair| pair.first() == pair.last());
    let is_valid = match witnesses.as_slice() {
        [] => regions.len() == 1 || (regions.len() >= 3 && even),
        [witness] => regions.len() == 2 && even && !regions.contains(&witness.region),
        _ => false,
    };
    if is_valid {
        return Ok(regions);
    }
    let listed: Vec<String> = regions.iter().zip(&counts).map(|(region, count)| format!("{region}: {count}")).collect();
    let why = format!(
        "nodes by region: {}, and {} witnesses: a cluster has one region, or three or more with the same number of \
         nodes each, or two such regions and one node with role = \"witness\" in a third, so that it survives the loss \
         of any one",
        listed.join(", "),
        witnesses.len()
    );
    Err((span, why))
}

fn founders(written: &RegionToml) -> Result<Vec<Founder>, SpannedError> {
    let nodes = &written.node;
    let (got, most) = (nodes.get_ref().len(), limits::MAX_FOUNDERS);
    if got == 0 || got > most {
        return Err((nodes.span(), format!("{got} nodes: list 1 to {most}, each as [[node]] with id, peer and api")));
    }
    let mut founders: Vec<Founder> = Vec::new();
    for node in nodes.get_ref() {
        let node_id = *node.id.get_ref();
        if node_id == 0 {
            return Err((node.id.span(), "id = 0: a node's number is 1 or more".to_owned()));
        }
        for address in [&node.peer, &node.api] {
            host_port(address.get_ref()).map_err(|why| (address.span(), format!("{:?}: {why}", address.get_ref())))?;
            let taken = |founder: &Founder| [&founder.peer, &founder.api].contains(&address.get_ref());
            if founders.iter().any(taken) || node.peer.get_ref() == node.api.get_ref() {
                return Err((address.span(), format!("{:?} is listed twice: each needs its own", address.get_ref())));
            }
        }
        if founders.iter().any(|founder| founder.node_id == node_id) {
            return Err((node.id.span(), format!("id = {node_id} is listed twice: each node needs its own")));
        }
        let Some(region) = node.region.as_ref().or(written.region.as_ref()) else {
            let why = format!("node {node_id} has no region: set it there, or one for all nodes at the top");
            return Err((node.id.span(), why));
        };
        let name = parse_region_name("region", region.get_ref()).map_err(|error| (region.span(), error.to_string()))?;
        let (peer, api) = (node.peer.get_ref().clone(), node.api.get_ref().clone());
        founders.push(Founder { node_id, peer, api, region: name });
    }
    Ok(founders)
}

/// Checks an address that others connect to: a host name or the address of one machine, and a port.
///
/// # Errors
/// What to write instead.
pub(crate) fn host_port(text: &str) -> Result<(), &'static str> {
    let wrong = "write HOST:PORT, with a name or an address that other machines can connect to";
    let authority: http::uri::Authority = text.parse().map_err(|_| wrong)?;
    let wildcard = text.parse::<std::net::SocketAddr>().is_ok_and(|address| address.ip().is_unspecified());
    match authority.port_u16() {
        Some(port) if port > 0 && !wildcard && !text.contains('@') && !authority.host().is_empty() => Ok(()),
        Some(_) | None => Err(wrong),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::HomeId;

    const GOOD: &str = "\
cluster_id = \"payments-eu\"
region = \"eu\"
partitions = 16
homes = [\"eu\", \"us\"]

[[node]]
id = 1
peer = \"10.0.0.1:7401\"
api = \"10.0.0.1:7400\"

[[node]]
id = 2
peer = \"two.example:7401\"
api = \"two.example:7400\"
";

    fn refusal(text: &str) -> String {
        parse(Path::new("r.toml"), text).map_or_else(|error| error.to_string(), |plan| format!("{plan:?}"))
    }

    #[test]
    fn a_region_file_says_what_nodes_have_in_common() -> anyhow::Result<()> {
        let plan = parse(Path::new("r.toml"), GOOD)?;
        assert_eq!(plan.cluster_id, "payments-eu");
        assert_eq!(plan.cluster_shape.partitions.get().get(), 16);
        assert_eq!(plan.cluster_shape.homes.len(), 2);
        let second = plan.founders.last().map(|founder| (founder.node_id, founder.peer.as_str()));
        assert_eq!(second, Some((2, "two.example:7401")));
        let without = parse(Path::new("r.toml"), &GOOD.replace("homes = [\"eu\", \"us\"]\n", ""))?;
        assert_eq!(without.cluster_shape.homes, [HomeId::parse("eu")?], "the region alone");
        Ok(())
    }

    #[test]
    fn the_example_region_is_one() -> anyhow::Result<()> {
        let plan = parse(Path::new("region.toml"), include_str!("../../../deploy/region/region.toml"))?;
        assert_eq!(plan.founders.len(), 3);
        Ok(())
    }

    #[test]
    fn a_file_of_several_regions_has_as_many_nodes_in_each() -> anyhow::Result<()> {
        const FILE: &str = include_str!("../../../deploy/regions/regions.toml");
        let plan = parse(Path::new("regions.toml"), FILE)?;
        let names: Vec<&str> = plan.cluster_shape.regions.iter().map(RegionName::as_str).collect();
        assert_eq!((names, plan.cluster_shape.homes.len()), (vec!["eu", "us", "ap"], 3));
        assert!(parse(Path::new("r.toml"), GOOD)?.cluster_shape.regions.is_empty(), "one region needs no list");
        for (from, to, expected) in [
            ("region = \"ap\"", "region = \"us\"", "eu: 1, us: 2"),
            ("region = \"us\"\n", "", "node 2 has no region"),
            ("region = \"us\"", "region = \"US\"", "a region's name is"),
            ("region = \"us\"", "region = \"us\"\nrole = \"voter\"", "unknown variant `voter`"),
            ("region = \"ap\"", "region = \"us\"\nrole = \"witness\"", "eu: 1, us: 1, and 1 witnesses"),
        ] {
            let message = refusal(&FILE.replace(from, to));
            assert!(message.contains(expected), "{from} -> {to}: {message}");
        }
        let two = parse(Path::new("r.toml"), &FILE.replace("region = \"ap\"", "region = \"ap\"\nrole = \"witness\""))?;
        let names: Vec<&str> = two.cluster_shape.regions.iter().map(RegionName::as_str).collect();
        assert_eq!((names, two.cluster_shape.homes.len(), two.founders.len()), (vec!["eu", "us"], 2, 3));
        Ok(())
    }

    #[test]
    fn what_is_wrong_in_a_region_file_is_named_with_its_line() {
        let cases = [
            ("payments-eu", "Payments", "r.toml:1: cluster_id = \"Payments\": a cluster's name"),
            ("payments-eu", "", "r.toml:1: cluster_id = \"\""),
            ("region = \"eu\"", "region = \"EU\"", "r.toml:2: region = \"EU\": a region's name is"),
            ("partitions = 16", "partitions = 0", "r.toml:3: partitions = 0: at least 1 and at most 1024"),
            ("partitions = 16", "partitions =\u{a0}16", "r.toml:3: column 13 has a no-break space"),
            ("partitions = 16\n", "", "missing field `partitions`"),
            ("partitions", "partition", "r.toml:3: unknown field `partition`"),
            ("[\"eu\", \"us\"]", "[\"us\"]", "r.toml:4: region = \"eu\" is not in homes"),
            ("[\"eu\", \"us\"]", "[\"eu\", \"eu\"]", "\"eu\" twice"),
            ("id = 2", "id = 1", "r.toml:12: id = 1 is listed twice"),
            ("id = 2", "id = 0", "r.toml:12: id = 0"),
            ("id = 2", "id = \"b\"", "r.toml:12: invalid type: string \"b\", expected u64"),
            ("two.example:7401", "two.example", "r.toml:13: \"two.example\": write HOST:PORT"),
            ("two.example:7400", "0.0.0.0:7400", "r.toml:14: \"0.0.0.0:7400\": write HOST:PORT"),
            ("two.example:7401", "two.example:0", "r.toml:13: "),
            ("two.example:7401", "10.0.0.1:7401", "r.toml:13: \"10.0.0.1:7401\" is listed twice"),
            ("two.example:7400", "two.example:7401", "listed twice"),
            ("api = \"two.example:7400\"", "", "missing field `api`"),
        ];
        for (from, to, expected) in cases {
            let message = refusal(&GOOD.replace(from, to));
            assert!(message.contains(expected), "{from} -> {to}: {message}");
        }
        let without_nodes = GOOD.split("[[node]]").next().unwrap_or_default();
        assert!(refusal(without_nodes).contains("missing field `node`"));
        assert!(refusal(&format!("{without_nodes}node = []\n")).contains("0 nodes: list 1 to"));
    }

    #[test]
    fn addresses_that_others_can_connect_to() {
        for good in ["10.0.0.1:7401", "[2001:db8::1]:7401", "node-1.eu:80"] {
            assert_eq!(host_port(good), Ok(()), "{good}");
        }
        for bad in ["", "a", ":80", "a:0", "a:70000", "0.0.0.0:80", "[::]:80", "u@a:80", "http://a:80", "a:80/x"] {
            assert!(host_port(bad).is_err(), "{bad}");
        }
    }
}
