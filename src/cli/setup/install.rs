//! Installs the folder of a node on its machine. Every check runs before the first file is written, and only the TLS
//! files of an installed node are ever replaced.

use std::fs::{self, Permissions};
use std::net::{SocketAddr, UdpSocket};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, anyhow, ensure};

use super::certificates::{CA_KEY, read_public};
use super::cluster_folder::MANIFEST;
use super::node_folder::{CA, CERTIFICATE, INSTALLED, KEY, REGION_FILE, REQUEST, ROOT_KEY, SETTINGS};
use super::secret_files::{Readers, read, read_toml, write_for};
use crate::base::tls::host_of;
use crate::cli::exit::CommandError;
use crate::cli::settings::Settings;
use crate::cli::settings::resolve::resolve;
use crate::node::settings::{ClusterSource, NodeSettings};

const TLS_FILES: [&str; 3] = [CA, KEY, CERTIFICATE];
/// The files that are written once. The settings come last: they mark the node as installed, and let its unit start.
const PERMANENT_FILES: [&str; 3] = [ROOT_KEY, REGION_FILE, SETTINGS];

/// The machine of a node.
pub(super) struct Machine {
    /// The directory that the settings know as [`INSTALLED`].
    pub(super) directory: PathBuf,
    /// The group through which the node reads its keys.
    pub(super) group_id: u32,
}

/// What has passed the checks.
struct Installation {
    /// The names and texts of the files to write, in this order.
    files: Vec<(&'static str, String)>,
    report: String,
}

impl Machine {
    /// The machine on which this process runs.
    pub(super) fn local() -> anyhow::Result<Self> {
        ensure!(rustix::process::geteuid().is_root(), "run this as root, on the machine of the node");
        let entry = Command::new("getent").args(["group", "holdfast"]).output().context("cannot run getent")?;
        let group_id = String::from_utf8_lossy(&entry.stdout).split(':').nth(2).and_then(|id| id.parse().ok());
        let group_id = group_id.context(
            "this machine has no group holdfast: install the Debian package, or run `useradd --system --user-group \
             holdfast`",
        )?;
        Ok(Self { directory: INSTALLED.into(), group_id })
    }

    /// Installs a folder, and returns the text to print.
    pub(super) fn install(&self, folder: &Path) -> Result<String, CommandError> {
        check_contents(folder).map_err(CommandError::usage)?;
        let is_installed = self.directory.join(SETTINGS).try_exists()?;
        let checked = if is_installed { self.check_renewal(folder) } else { self.check_new_node(folder) };
        let Installation { files, report } = checked.map_err(CommandError::usage)?;
        if !self.directory.try_exists()? {
            fs::create_dir(&self.directory).with_context(|| format!("cannot create {}", self.directory.display()))?;
            fs::set_permissions(&self.directory, Permissions::from_mode(0o755))?;
        }
        for (name, text) in files {
            // Gateways on this machine read the CAs too. The settings may have a secret in `root_key_command`.
            let is_public = [CA, CERTIFICATE, REGION_FILE].contains(&name);
            let readers = if is_public { Readers::All } else { Readers::Group(self.group_id) };
            write_for(readers, &self.directory, name, &text)?;
        }
        Ok(report)
    }

    fn check_new_node(&self, folder: &Path) -> anyhow::Result<Installation> {
        // A node that joins has no region file, and one with `root_key_command` needs no file with the key.
        let permanent = PERMANENT_FILES.into_iter().filter(|name| folder.join(name).exists());
        let names: Vec<&'static str> = TLS_FILES.into_iter().chain(permanent).collect();
        // Data may be encrypted with that key, and a gateway may rely on those CAs.
        for name in [ROOT_KEY, CA] {
            ensure!(
                !self.differs(folder, name)?,
                "{INSTALLED}/{name} differs from the one in {}, and may be in use: take the folder from this cluster's \
                 first run of `holdfast setup create`, or move that file away if it is outdated",
                folder.display()
            );
        }
        let node = self.resolve_with(read_toml(&folder.join(SETTINGS))?, folder, &names)?;
        check_machine(&node)?;
        let mut report = format!("{}Start it: systemctl enable --now holdfast\n", summary("Installed", &node));
        if !matches!(node.cluster_source, ClusterSource::Join(_)) {
            let init = format!("holdfast init --data-dir {}", node.data_dir.display());
            report.push_str(&format!("If the cluster is new, create it once, on one of its machines: {init}\n"));
        }
        Ok(Installation { files: read_all(folder, &names)?, report })
    }

    fn check_renewal(&self, folder: &Path) -> anyhow::Result<Installation> {
        let installed: Settings = read_toml(&self.directory.join(SETTINGS))?;
        let offered: Settings = read_toml(&folder.join(SETTINGS))?;
        let is_known = |name: &String| installed.peer_names.iter().flatten().any(|known| known == name);
        ensure!(
            offered.peer_names.iter().flatten().any(is_known),
            "{} is from another cluster than the node on this machine, or from a second run of `holdfast setup \
             create`: its peer_names are not in {INSTALLED}/{SETTINGS}. Use the cluster's original folder",
            folder.display()
        );
        let own = installed.node_id.context("the installed settings have no node_id")?;
        ensure!(
            offered.node_id == Some(own),
            "this machine has node {own}, and {} is the folder of another node: install node-{own}. If node {own} has \
             lost its data and is to be replaced, move {INSTALLED}/{SETTINGS} away first",
            folder.display()
        );
        let node = self.resolve_with(installed.clone(), folder, &TLS_FILES)?;
        // The other nodes trust what this one has trusted until now.
        self.resolve_with(installed, folder, &[KEY, CERTIFICATE]).with_context(|| {
            format!("the nodes do not trust the new CA yet: copy the new {CA} to {INSTALLED} on every machine first")
        })?;
        let files = read_all(folder, &TLS_FILES)?;
        let is_same = |name: &str, text: &str| read(&self.directory.join(name)).is_ok_and(|old| old == text);
        let changed: Vec<_> = files.iter().filter(|(name, text)| !is_same(name, text)).map(|(name, _)| *name).collect();
        let mut report = match changed.is_empty() {
            true => summary("The TLS files are unchanged for", &node),
            false => summary(&format!("Replaced {} of", changed.join(", ")), &node),
        };
        if !changed.contains(&CERTIFICATE) && folder.join(REQUEST).exists() {
            report.push_str(&format!(
                "To renew it, have your CA sign {REQUEST}, and save the result as {CERTIFICATE}.\n"
            ));
        }
        for name in PERMANENT_FILES {
            if self.differs(folder, name)? {
                report.push_str(&format!("Kept {INSTALLED}/{name}, which differs from the one in the folder.\n"));
            }
        }
        Ok(Installation { files, report })
    }

    /// Whether both the machine and the folder have a file, with different texts.
    fn differs(&self, folder: &Path, name: &str) -> anyhow::Result<bool> {
        let installed = self.directory.join(name);
        let offered = folder.join(name);
        Ok(installed.try_exists()? && offered.try_exists()? && read(&installed)? != read(&offered)?)
    }

    /// Checks settings as `holdfast server --check` would, once the files `names` of the folder are installed.
    fn resolve_with(&self, mut settings: Settings, folder: &Path, names: &[&str]) -> anyhow::Result<NodeSettings> {
        let paths = [
            &mut settings.region_file,
            &mut settings.root_key_file,
            &mut settings.tls_cert,
            &mut settings.tls_key,
            &mut settings.tls_client_ca,
            &mut settings.peer_tls_cert,
            &mut settings.peer_tls_key,
            &mut settings.peer_tls_client_ca,
        ];
        for path in paths.into_iter().flatten() {
            let Ok(name) = path.strip_prefix(INSTALLED) else { continue };
            let is_offered = names.iter().any(|offered| name == Path::new(offered));
            *path = if is_offered { folder.join(name) } else { self.directory.join(name) };
        }
        let node = resolve(settings)?.node;
        if let Some(address) = &node.advertise {
            node.tls.check_address(address)?;
        }
        Ok(node)
    }
}

/// Checks that this is the complete folder of one node, and that the secrets of the cluster folder did not come along.
fn check_contents(folder: &Path) -> anyhow::Result<()> {
    let path = folder.canonicalize().with_context(|| format!("cannot open {}", folder.display()))?;
    for place in path.ancestors().take(2) {
        ensure!(
            !place.join(CA_KEY).exists() && !place.join(MANIFEST).exists(),
            "{} has {CA_KEY} or {MANIFEST} of the cluster folder, whose keys must not be on a node: keep that folder on \
             a workstation, and copy only the folder of this node, such as node-1",
            place.display()
        );
    }
    ensure!(
        folder.join(CERTIFICATE).exists() || !folder.join(REQUEST).exists(),
        "{} has no certificate yet: have your CA sign {REQUEST}, and save the result as {CERTIFICATE}",
        folder.display()
    );
    ensure!(folder.join(SETTINGS).exists(), "{} has no {SETTINGS}: name the folder of a node", folder.display());
    [CA, CERTIFICATE].iter().try_for_each(|name| read_public(&folder.join(name)).map(drop))
}

/// Checks that this machine has the node's address: only then can a socket be bound to it. Nothing is sent.
fn check_machine(node: &NodeSettings) -> anyhow::Result<()> {
    let own = node.peer_listen.as_ref().map(SocketAddr::ip).filter(|ip| !ip.is_unspecified());
    let advertised = node.peer_advertise.as_deref().map(host_of).map(str::to_owned);
    let host = own.map(|ip| ip.to_string()).or(advertised).context("the settings have no address for other nodes")?;
    UdpSocket::bind((host.as_str(), 0)).map(drop).map_err(|error| {
        anyhow!(
            "this is the folder of node {} at {host}, and this machine cannot listen there ({error}): install the \
             folder of this machine. Behind NAT, set listen and peer_listen in {SETTINGS} to the machine's own address",
            node.node_id
        )
    })
}

fn read_all(folder: &Path, names: &[&'static str]) -> anyhow::Result<Vec<(&'static str, String)>> {
    names.iter().map(|name| Ok((*name, read(&folder.join(name))?))).collect()
}

fn summary(action: &str, node: &NodeSettings) -> String {
    let expiry = node.peer_tls.valid_until().map(|date| format!(" Its certificate is valid until {date}."));
    format!("{action} node {} in {INSTALLED}.{}\n", node.node_id, expiry.unwrap_or_default())
}
