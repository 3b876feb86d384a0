//! `holdfast setup`: makes the certificates, settings and root key of each node, and installs them on its machine.
//!
//! `cluster_folder` is what stays on the operator's workstation. It has a `node_folder` for each node, which `install`
//! checks and copies on that node's machine. `certificates` signs, and `secret_files` writes.
//!
//! Deliberately absent: connections. The operator copies the folders, and changes members with `holdfast ctl`.

mod certificates;
mod cluster_folder;
mod company_ca;
mod install;
mod node_folder;
mod secret_files;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

use holdfast_client::keys;
use tokio_rustls::rustls::pki_types::{DnsName, ServerName};

use self::cluster_folder::ClusterFolder;
use self::install::Machine;
use self::node_folder::NodeEntry;
use crate::base::tls::host_of;
use crate::cli::exit::{CommandError, Exit};
use crate::cli::output;
use crate::cli::settings::region_file::host_port;

/// The commands of `holdfast setup`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum SetupCommand {
    /// Turn a region file into a folder for each node of a new cluster
    #[command(after_help = "\
Writes the cluster folder beside the region file, with the name of its cluster_id. Run it once for a cluster, and keep \
the folder: nodes from two runs refuse each other.

Examples:
  holdfast setup create region.toml
  holdfast setup create region.toml --ca company-ca.pem --domain example.com")]
    Create(NewCluster),
    /// Make the folder of a node that joins the running cluster
    #[command(after_help = "\
Example:
  holdfast setup add payments --id 10 --region eu --api 10.0.0.10:7400 --peer 10.0.0.10:7401")]
    Add {
        /// The cluster folder, which `create` has written
        folder: PathBuf,

        #[command(flatten)]
        node: NodeEntry,
    },
    /// Give the folder of every node a new certificate, or a new request for your company's CA
    Renew {
        /// The cluster folder, which `create` has written
        folder: PathBuf,

        /// Begin to replace the CA instead: make a new one, and add it to the CAs that the nodes trust. It signs all
        /// later certificates
        #[arg(long)]
        new_ca: bool,
    },
    /// On the machine of a node, as root: check the node's folder, and copy it to /etc/holdfast
    #[command(after_help = "\
If the node is installed already, only its TLS files are replaced. That needs no restart.")]
    Install {
        /// The folder of this machine's node, such as node-1
        folder: PathBuf,
    },
}

/// Flags of `holdfast setup create`.
#[derive(Debug, clap::Args)]
pub(crate) struct NewCluster {
    /// TOML file with the name of the cluster, its partitions and its nodes
    region_file: PathBuf,

    /// Certificate of your company's CA, in PEM or DER. No CA is made then, and each node gets a request for yours to
    /// sign
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,

    /// Domain of the name by which the nodes recognize each other's certificates. The name needs no DNS record
    #[arg(long, value_name = "DOMAIN", default_value = "internal", value_parser = domain)]
    domain: String,

    /// A further name or IP address for every certificate, such as that of a load balancer. Can be repeated
    #[arg(long = "host", value_name = "HOST", value_parser = host)]
    hosts: Vec<String>,
}

/// Runs the command, and prints what it has done and what comes next.
pub(crate) fn run(command: SetupCommand) -> Result<Exit, CommandError> {
    output::emit(&execute(command)?)?;
    Ok(Exit::Ok)
}

fn execute(command: SetupCommand) -> Result<String, CommandError> {
    let open = |folder| ClusterFolder::open(folder).map_err(CommandError::usage);
    match command {
        SetupCommand::Create(cluster) => ClusterFolder::create(cluster),
        SetupCommand::Add { folder, node } => open(folder)?.add(&node),
        SetupCommand::Renew { folder, new_ca: false } => open(folder)?.renew(),
        SetupCommand::Renew { folder, new_ca: true } => open(folder)?.add_authority(),
        SetupCommand::Install { folder } => Machine::local().map_err(CommandError::usage)?.install(&folder),
    }
}

fn domain(text: &str) -> Result<String, &'static str> {
    DnsName::try_from(text)
        .map(|_| text.trim_end_matches('.').to_owned())
        .map_err(|_| "write a name such as example.com")
}

fn host(text: &str) -> Result<String, &'static str> {
    let wrong = "a certificate needs a DNS name or an IP address, without scheme, port or wildcard";
    ServerName::try_from(text).map(|_| text.trim_end_matches('.').to_owned()).map_err(|_| wrong)
}

fn address(text: &str) -> Result<String, &'static str> {
    host_port(text)?;
    host(host_of(text))?;
    Ok(text.to_owned())
}

fn region(text: &str) -> Result<String, &'static str> {
    let wrong = "a region's name is 1 to 32 of a-z 0-9 and -, with no hyphen at its ends";
    keys::is_home(text).then(|| text.to_owned()).ok_or(wrong)
}
