//! `holdfast init`: lets the nodes create their cluster.

use std::path::PathBuf;

use anyhow::anyhow;

use crate::cli::exit::{CommandError, Exit};
use crate::cli::output;
use crate::storage::store;

/// Flags of `holdfast init`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  holdfast init --data-dir /var/lib/holdfast

Run it once, on the machine of one node, after the nodes start or up to ten minutes before. The same holds for a gateway with an embedded store, which has to start afterwards. A new cluster knows no key, so keep this command \
out of scripts that restart or redeploy nodes. If a cluster has lost its data, use `holdfast restore`.")]
pub(crate) struct Init {
    /// Data directory of the node. It has to be empty, and is created if it is missing
    #[arg(long, env = "HOLDFAST_DATA_DIR", hide_env_values = true, value_name = "DIR")]
    data_dir: PathBuf,
}

/// Writes the permission to create a cluster into an empty data directory.
pub(crate) fn run(Init { data_dir }: &Init) -> Result<Exit, CommandError> {
    let path = data_dir.display();
    store::require_no_foreign_files(data_dir).map_err(|why| CommandError::usage(anyhow!(why)))?;
    if store::has_store(data_dir) {
        return Err(CommandError::usage(anyhow!(
            "{path} already belongs to a cluster, or this user may not read it: a cluster is created only once"
        )));
    }
    store::permit_creation(data_dir).map_err(anyhow::Error::new)?;
    output::emit(&format!(
        "a node or gateway that runs on {path} within ten minutes creates a new store, together with any other nodes\n"
    ))?;
    Ok(Exit::Ok)
}
