//! The folder of a cluster on the operator's workstation: its CA, its root key, and a folder for each node.
//!
//! Only `create` makes a root key. If a file is missing later, that is an error, and never a reason to make a new one.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rand::TryRng as _;
use serde::{Deserialize, Serialize};

use super::NewCluster;
use super::certificates::{self, CA_KEY, Signer};
use super::company_ca::CompanyCa;
use super::node_folder::{CA, CERTIFICATE, NodeEntry, Origin, REGION_FILE, REQUEST, ROOT_KEY, SETTINGS};
use super::secret_files::{create_folder, read, read_toml, write};
use crate::base::ids::PartitionCount;
use crate::base::limits;
use crate::cli::exit::CommandError;
use crate::cli::output;
use crate::cli::settings::{MAX_JOIN, region_file};
use crate::reports::capacity::partitions::describe_room;
use crate::storage::encryption::RootKeys;

/// The file with the [`Manifest`]. It marks a folder as a cluster folder.
pub(super) const MANIFEST: &str = "setup.toml";
/// The folder with what `holdfast ctl` needs.
const OPERATOR: &str = "operator";
const INSTALL: &str = "Copy each node's folder, and nothing else, to its machine. There, run `holdfast setup install`.";

/// What `create` was given or has chosen, and later commands need again.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Manifest {
    /// The name in `peer_names`. It is random, so that nodes from two runs of `create`, which have different root keys,
    /// refuse each other even if one CA has signed for both.
    peer_name: String,
    /// Further names of every certificate.
    hosts: Vec<String>,
    company_ca: bool,
}

/// An existing cluster folder.
pub(super) struct ClusterFolder {
    path: PathBuf,
    manifest: Manifest,
    /// The certificates of the trusted CAs, in PEM.
    authorities: String,
    /// The nodes that have a folder, by their numbers.
    nodes: Vec<NodeEntry>,
}

/// The checked input of `create`.
struct Blueprint {
    /// The folder of the region file. It does not depend on the working directory, so a second run finds the first.
    parent: PathBuf,
    cluster_id: String,
    partitions: PartitionCount,
    region_text: String,
    nodes: Vec<NodeEntry>,
    company_ca: Option<CompanyCa>,
}

impl Blueprint {
    fn read(cluster: &NewCluster) -> anyhow::Result<Self> {
        let plan = region_file::read(&cluster.region_file)?;
        let mut parent = cluster.region_file.canonicalize()?;
        parent.pop();
        let again = "A second one would have other keys, and its nodes could not join. For a further node run \
                     `holdfast setup add`, and for new certificates `holdfast setup renew`";
        let is_set_up = [MANIFEST, SETTINGS].iter().any(|name| parent.join(name).exists());
        ensure!(!is_set_up, "{} has the files of a cluster that is set up. {again}", parent.display());
        let path = parent.join(&plan.cluster_id);
        ensure!(!path.join(MANIFEST).exists(), "the cluster folder {} exists. {again}", path.display());
        ensure!(!path.try_exists()?, "{} is in the way: move the region file to another folder", path.display());
        let most = limits::MAX_SHARED_HOSTS;
        ensure!(cluster.hosts.len() <= most, "--host is given {} times: at most {most}", cluster.hosts.len());
        let nodes: Vec<NodeEntry> = plan.founders.into_iter().map(NodeEntry::from).collect();
        nodes.iter().try_for_each(NodeEntry::check_address)?;
        Ok(Self {
            parent,
            cluster_id: plan.cluster_id,
            partitions: plan.cluster_shape.partitions,
            region_text: read(&cluster.region_file)?,
            nodes,
            company_ca: cluster.ca.as_deref().map(CompanyCa::read).transpose()?,
        })
    }

    fn fill(&self, path: &Path, manifest: &Manifest) -> anyhow::Result<()> {
        // A region file is often kept in a repository.
        write(path, ".gitignore", "*\n")?;
        write(path, MANIFEST, &toml::to_string(manifest)?)?;
        write(path, REGION_FILE, &self.region_text)?;
        let root_key = format!("{}\n", STANDARD.encode(random::<32>()?));
        write(path, ROOT_KEY, &root_key)?;
        match &self.company_ca {
            Some(company) => write(path, CA, &company.text)?,
            None => certificates::create_authority(path, "")?,
        }
        let cluster = ClusterFolder::open(path.to_owned())?;
        let signer = cluster.signer()?;
        for node in &self.nodes {
            cluster.create_node(node, &Origin::RegionFile(&self.region_text), &signer, &root_key)?;
        }
        create_folder(path, OPERATOR, |folder| {
            write(folder, CA, &cluster.authorities)?;
            // The shell keeps the permissions of this file when it writes the first token into it.
            write(folder, "token", "")?;
            write(folder, "env", &operator_variables(&self.nodes))
        })
    }
}

impl ClusterFolder {
    /// Writes the whole folder of a new cluster, or nothing. Like the other commands, it returns the text to print.
    pub(super) fn create(cluster: NewCluster) -> Result<String, CommandError> {
        let blueprint = Blueprint::read(&cluster).map_err(CommandError::usage)?;
        let manifest = Manifest {
            peer_name: format!("holdfast-{:016x}.{}", u64::from_be_bytes(random()?), cluster.domain),
            hosts: cluster.hosts,
            company_ca: cluster.ca.is_some(),
        };
        create_folder(&blueprint.parent, &blueprint.cluster_id, |path| blueprint.fill(path, &manifest))?;
        let created = Self::open(blueprint.parent.join(&blueprint.cluster_id))?;
        Ok(format!(
            "{}Keep a copy of {} in a safe place: without its {ROOT_KEY}, no stored response can be read.\n{}\n\
             Partitions cannot be added once a node has started: check your load with `holdfast ctl plan capacity`.\n{}",
            created.report(&created.nodes),
            created.path.display(),
            describe_room(blueprint.partitions),
            blueprint.company_ca.map(|company| company.warnings).unwrap_or_default()
        ))
    }

    pub(super) fn open(path: PathBuf) -> anyhow::Result<Self> {
        let is_cluster_folder = path.is_dir() && path.join(MANIFEST).try_exists()?;
        ensure!(is_cluster_folder, "{} has no {MANIFEST}: name the folder of `holdfast setup create`", path.display());
        let mut manifest: Manifest = read_toml(&path.join(MANIFEST))?;
        for host in manifest.hosts.iter_mut().chain([&mut manifest.peer_name]) {
            *host = super::host(host).map_err(|why| anyhow!("{MANIFEST} has the name {host:?}: {why}"))?;
        }
        let mut nodes = Vec::new();
        for entry in path.read_dir()? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if name.strip_prefix("node-").is_some_and(|number| number.parse::<u64>().is_ok()) {
                let node = NodeEntry::read(&path.join(&name))?;
                let advice = "delete this copy, and make the folder of a new node with `holdfast setup add`";
                ensure!(node.folder_name() == name, "{name} has the settings of node {}: {advice}", node.id);
                nodes.push(node);
            }
        }
        nodes.sort_by_key(|node| node.id);
        Ok(Self { authorities: certificates::read_public(&path.join(CA))?, path, manifest, nodes })
    }

    /// Writes the folder of a further node.
    pub(super) fn add(&self, node: &NodeEntry) -> Result<String, CommandError> {
        let members = self.members_to_join(node).map_err(CommandError::usage)?;
        let signer = self.signer().map_err(CommandError::usage)?;
        let root_key = self.root_key().map_err(CommandError::usage)?;
        self.create_node(node, &Origin::Join(members), &signer, &root_key)?;
        let mut report = self.report(std::slice::from_ref(node));
        report.push_str(&format!("If you have changed settings on the other nodes, do the same in its {SETTINGS}.\n"));
        if self.nodes.iter().all(|other| other.region != node.region) {
            let region = &node.region;
            report.push_str(&format!("The region {region} is new: register it with `holdfast ctl region add`.\n"));
        }
        let issuer = |node: &NodeEntry| certificates::issuer(&self.path.join(node.folder_name()));
        if issuer(node).is_some_and(|own| self.nodes.iter().filter_map(issuer).any(|other| other != own)) {
            report.push_str(&format!(
                "warning: the new CA has signed its certificate. Install the new {CA} on all nodes before it starts.\n"
            ));
        }
        Ok(report + &self.differences())
    }

    /// Gives the folder of every node a new certificate or request, and the current CAs.
    pub(super) fn renew(&self) -> Result<String, CommandError> {
        if self.nodes.is_empty() {
            let path = self.path.display();
            return Err(CommandError::usage(anyhow!("{path} has no folder of a node: copy them back into it")));
        }
        let signer = self.signer().map_err(CommandError::usage)?;
        self.distribute_authorities()?;
        for node in &self.nodes {
            signer.certify(&self.path.join(node.folder_name()), node.id, self.certificate_names(node))?;
        }
        Ok(self.report(&self.nodes) + &self.differences())
    }

    /// Makes a new CA, which signs from now on. The nodes keep their certificates, since none of them trusts it yet.
    pub(super) fn add_authority(mut self) -> Result<String, CommandError> {
        if self.manifest.company_ca {
            let why = format!("your company's CA signs for this cluster: add its new certificate to {CA}, and renew");
            return Err(CommandError::usage(anyhow!(why)));
        }
        certificates::create_authority(&self.path, &self.authorities)?;
        self.authorities = certificates::read_public(&self.path.join(CA))?;
        self.distribute_authorities()?;
        Ok(format!(
            "Replaced {CA_KEY}, and added the new CA at the end of {CA}.\n{INSTALL}\n\
             When all nodes and clients have the new {CA}, run `holdfast setup renew`, and install again.\n"
        ))
    }

    /// Warnings of files that differ between the cluster folder and those of nodes. Which one is right is unknown.
    fn differences(&self) -> String {
        let consequences = [
            (ROOT_KEY, "A node with an outdated key does not start: update all folders, and your safe copy"),
            (REGION_FILE, "The certificate of a node has the address from its own folder"),
        ];
        let mut warnings = String::new();
        for (name, consequence) in consequences {
            let Ok(own) = read(&self.path.join(name)) else { continue };
            let differs = |folder: &String| {
                read(&self.path.join(folder).join(name))
                    .is_ok_and(|text| text.split_whitespace().ne(own.split_whitespace()))
            };
            let folders: Vec<String> = self.nodes.iter().map(NodeEntry::folder_name).filter(differs).collect();
            if !folders.is_empty() {
                let folders = folders.join(", ");
                warnings.push_str(&format!("warning: {name} differs from that in {folders}. {consequence}.\n"));
            }
        }
        warnings
    }

    fn signer(&self) -> anyhow::Result<Signer> {
        if self.manifest.company_ca { Ok(Signer::Company) } else { Signer::own(&self.path) }
    }

    fn root_key(&self) -> anyhow::Result<String> {
        let text = read(&self.path.join(ROOT_KEY));
        let advice = format!("a new node needs the root key of the others: copy it from one of them to {ROOT_KEY}");
        let text = text.context(advice.clone())?;
        // The parser's own message says how to make a new key, which is the wrong remedy here.
        ensure!(text.parse::<RootKeys>().is_ok(), "{ROOT_KEY} is damaged, and {advice}");
        Ok(text)
    }

    /// The peer addresses that a new node asks. Any of the nodes may be gone by now, so all are listed.
    fn members_to_join(&self, new: &NodeEntry) -> anyhow::Result<Vec<String>> {
        let founders = region_file::read(&self.path.join(REGION_FILE))?.founders;
        let is_founder = |id: u64| founders.iter().any(|founder| founder.node_id == id);
        let is_used = is_founder(new.id) || self.nodes.iter().any(|node| node.id == new.id);
        ensure!(!is_used, "the number {} is taken: choose one that no node of the cluster ever had", new.id);
        ensure!(new.api != new.peer, "--api and --peer are both {}: give each a port of its own", new.api);
        // After a lost disk, the new node has the address of the one that it replaces.
        let mut members: Vec<&NodeEntry> = self.nodes.iter().filter(|node| node.peer != new.peer).collect();
        ensure!(!members.is_empty(), "{} has no folder of a node to join: copy them back into it", self.path.display());
        // The other nodes of a new region are no members yet, so the founders come first.
        members.sort_by_key(|node| (!is_founder(node.id), node.region != new.region));
        Ok(members.iter().take(MAX_JOIN).map(|node| node.peer.clone()).collect())
    }

    fn create_node(
        &self,
        node: &NodeEntry,
        origin: &Origin<'_>,
        signer: &Signer,
        root_key: &str,
    ) -> anyhow::Result<()> {
        create_folder(&self.path, &node.folder_name(), |folder| {
            write(folder, SETTINGS, &node.settings(origin, &self.manifest.peer_name, &self.manifest.hosts))?;
            if let Origin::RegionFile(text) = origin {
                write(folder, REGION_FILE, text)?;
            }
            write(folder, CA, &self.authorities)?;
            write(folder, ROOT_KEY, root_key)?;
            signer.certify(folder, node.id, self.certificate_names(node))
        })
    }

    fn certificate_names(&self, node: &NodeEntry) -> Vec<String> {
        let mut names = node.hosts(&self.manifest.hosts);
        names.push(self.manifest.peer_name.clone());
        names
    }

    fn distribute_authorities(&self) -> anyhow::Result<()> {
        let names = self.nodes.iter().map(NodeEntry::folder_name).chain([OPERATOR.to_owned()]);
        let mut folders = names.map(|name| self.path.join(name)).filter(|folder| folder.is_dir());
        folders.try_for_each(|folder| write(&folder, CA, &self.authorities))
    }

    fn report(&self, nodes: &[NodeEntry]) -> String {
        let rows = nodes.iter().map(|node| {
            [self.path.join(node.folder_name()).display().to_string(), node.region.clone(), node.api.clone()]
        });
        let certificates = if self.manifest.company_ca {
            format!("Have your CA sign each {REQUEST}, and save the certificate beside it as {CERTIFICATE}.")
        } else {
            format!("Certificates are valid for {} days.", limits::NODE_CERTIFICATE_DAYS)
        };
        format!("{}\n{certificates}\n{INSTALL}\n", output::columns(["folder", "region", "address"], rows))
    }
}

/// A script that sets the variables of `holdfast ctl`. It finds its own folder, which can therefore be moved.
fn operator_variables(nodes: &[NodeEntry]) -> String {
    let mut script = format!(
        r#"# For `holdfast ctl` and `holdfast drill`. Load it in bash or zsh: source {OPERATOR}/env
holdfast_folder=$(cd "$(dirname "${{BASH_SOURCE:-$0}}")" >/dev/null && pwd)
export HOLDFAST_CLIENT_TLS_CA="$holdfast_folder/{CA}"
export HOLDFAST_TOKEN_FILE="$holdfast_folder/token"
unset holdfast_folder

# `ctl` uses the first node that it can reach, and `drill` verifies all. Edit the list when the members change.
"#
    );
    // Some commands act on the region of their node, so a list has one region, and the operator chooses another.
    let mut regions = Vec::new();
    for NodeEntry { region, .. } in nodes {
        if !regions.contains(&region) {
            let own = nodes.iter().filter(|node| node.region == *region);
            let addresses = own.map(|node| format!("https://{}", node.api)).collect::<Vec<_>>().join(",");
            let disabled = if regions.is_empty() { "" } else { "# " };
            script.push_str(&format!("{disabled}export HOLDFAST_ADDRESS='{addresses}'  # region {region}\n"));
            regions.push(region);
        }
    }
    script
}

fn random<const COUNT: usize>() -> anyhow::Result<[u8; COUNT]> {
    let mut bytes = [0; COUNT];
    rand::rngs::SysRng.try_fill_bytes(&mut bytes).context("the system provides no random bytes")?;
    Ok(bytes)
}
