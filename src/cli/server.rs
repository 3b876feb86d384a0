//! `holdfast server`: runs a node with the given settings.

use std::path::PathBuf;

use crate::base::telemetry;
use crate::base::tls::TlsError;
use crate::cli::exit::{CommandError, Exit};
use crate::cli::node_process::{Creation, serve};
use crate::cli::output;
use crate::cli::settings::resolve::ResolvedSettings;
use crate::cli::settings::{Settings, validate};
use crate::node::settings::{ClusterSource, NodeSettings};
use crate::storage::store;

/// Flags of `holdfast server`.
#[derive(Debug, clap::Args)]
#[command(override_usage = "\
holdfast server [OPTIONS] --config <FILE>
       holdfast server [OPTIONS] --data-dir <DIR> --region <NAME>")]
#[command(after_help = "\
Examples:
  holdfast server --config /etc/holdfast.toml
  holdfast server --config /etc/holdfast.toml --check
  HOLDFAST_DATA_DIR=/var/lib/holdfast HOLDFAST_REGION=eu holdfast server
  holdfast server --data-dir /var/lib/holdfast --region-file /etc/holdfast/region.toml --node-id 2
  holdfast server --data-dir /var/lib/holdfast --node-id 4 --join 10.0.0.1:7401 --peer-listen 10.0.0.4:7401

A node with an empty data directory joins its cluster. If there is none, it waits for `holdfast init`.
A flag takes precedence over the environment variable, and that over the file.
SIGTERM makes /readyz fail at once. The node serves clients for --linger-ms more, and stops when requests in flight \
have completed; a second SIGTERM stops it at once.")]
pub(crate) struct Server {
    /// Settings file, in TOML. The names are those of the flags below, with _ in place of -
    #[arg(long, env = "HOLDFAST_CONFIG", hide_env_values = true, value_name = "FILE")]
    config: Option<PathBuf>,

    /// Only check the settings and the TLS files: exits with 0, or exits with 2 and prints all errors. Warns if the
    /// certificate lacks the address that the node advertises. Opens no data, port or connection
    #[arg(long)]
    check: bool,

    #[command(flatten, next_help_heading = "Settings")]
    settings: Settings,
}

/// Runs the node until it ends, or only checks its settings.
pub(crate) fn run(server: Server) -> Result<Exit, CommandError> {
    let checked = validate::check(server.settings, server.config.as_deref());
    let ResolvedSettings { node, process, log, log_format } =
        checked.map_err(|mistakes| CommandError::invalid_settings(&mistakes))?;
    store::require_no_foreign_files(&node.data_dir).map_err(|why| CommandError::usage(anyhow::anyhow!(why)))?;
    let warnings: Vec<String> = node.issuers.iter().flat_map(|issuer| issuer.warnings()).collect();
    if server.check {
        for warning in &warnings {
            output::emit_stderr(&format!("holdfast: warning: {warning}"));
        }
        if let Some(command) = &process.root_key_command {
            command.read_keys().map_err(CommandError::usage)?;
        }
        // Clients may know the node by a name that no setting has.
        if let Err(error) = check_certificate(&node) {
            output::emit_stderr(&format!("holdfast: warning: {error}"));
        }
        output::emit(&summary(&node))?;
        if let Some(effect) = &process.insecure_warning {
            output::emit_stderr(&format!("holdfast: warning: insecure is set: {effect}"));
        }
        return Ok(Exit::Ok);
    }
    telemetry::init(log, log_format).map_err(anyhow::Error::new)?;
    for warning in &warnings {
        tracing::warn!(warning, "a setting of an issuer is probably wrong");
    }
    // The node starts all the same: clients can be set to expect another name than the one that they connect to.
    if let Err(error) = check_certificate(&node) {
        tracing::warn!(%error, "the certificate lacks the address of this node");
    }
    let (tls, peer_tls, auth) = (node.tls.mode(), node.peer_tls.mode(), node.auth);
    serve(node, process, Creation::AfterInit, |node| {
        let (address, region, node_id) = (node.local_addr(), node.region(), node.node_id());
        let (version, commit) = (env!("CARGO_PKG_VERSION"), telemetry::commit());
        tracing::info!(%address, %region, node_id, version, commit, %tls, %peer_tls, %auth, "serving");
        Ok(())
    })
}

/// Checks that the certificate for clients has the address that the node gives them, if it has one to give.
fn check_certificate(node: &NodeSettings) -> Result<(), TlsError> {
    match &node.advertise {
        Some(address) => node.tls.check_address(address),
        None if node.listen.ip().is_unspecified() => Ok(()),
        None => node.tls.check_address(&node.listen.to_string()),
    }
}

/// The output of `--check` for valid settings.
fn summary(node: &NodeSettings) -> String {
    let nodes = match &node.cluster_source {
        ClusterSource::SingleNode(shape) => format!("one, in the region {}", shape.region),
        ClusterSource::RegionFile(plan) => format!("{}, in the region file", plan.founders.len()),
        ClusterSource::Join(join) => format!("joins the cluster at {}", join.addresses.join(", ")),
    };
    format!(
        "the settings are valid; nothing was started\nnode      {}\nnodes     {nodes}\nclients   {}\ndata_dir  {}\n",
        node.node_id,
        node.listen,
        node.data_dir.display(),
    )
}
