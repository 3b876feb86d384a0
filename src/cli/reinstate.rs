//! `holdfast reinstate`: lets a node run again that a mistaken restore has stopped.

use std::path::PathBuf;

use anyhow::anyhow;

use crate::base::limits::{MAX_ACTOR_BYTES, MAX_REASON_BYTES};
use crate::cli::ctl::actor_args::SignatureArgs;
use crate::cli::exit::{CommandError, Exit};
use crate::cli::node_process::node_start_error;
use crate::cli::output;
use crate::cli::restore::accepts_connections;
use crate::node::reinstatement::FormerNode;
use crate::rules::cluster_config::Signature;

/// Flags of `holdfast reinstate`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  holdfast reinstate --data-dir /var/lib/holdfast --accept-duplicates --reason 'eu was restored by mistake, incident 41'

First stop the restored cluster for good. Then run this for each node that has stopped with \"the cluster was restored \
without this node\". If the restored cluster has served callers, read docs/operations/outdated-data.md first.")]
pub(crate) struct Reinstate {
    /// Data directory of the node. No process may be using it
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,

    /// Confirm that any key that the restored cluster has granted may be granted again, without a flag
    #[arg(long)]
    accept_duplicates: bool,

    #[command(flatten)]
    signed: SignatureArgs,
}

/// Lifts the refusal of a directory, unless the restored node may still run.
pub(crate) fn run(Reinstate { data_dir, accept_duplicates, signed }: Reinstate) -> Result<Exit, CommandError> {
    let signed = signed.signature()?;
    if !(1..=MAX_ACTOR_BYTES).contains(&signed.actor.len()) || !(1..=MAX_REASON_BYTES).contains(&signed.reason.len()) {
        return Err(CommandError::usage(anyhow!(
            "set --actor to 1 to {MAX_ACTOR_BYTES} bytes, and --reason to 1 to {MAX_REASON_BYTES}"
        )));
    }
    let node = FormerNode::open(&data_dir).map_err(node_start_error)?;
    let restored = node.restored_peer();
    if accepts_connections(restored) {
        return Err(anyhow!(
            "a process accepts connections at {restored}, the address of the restored node: stop every node of the \
             restored cluster for good, then retry; nothing was done"
        )
        .into());
    }
    if !accept_duplicates {
        return Err(CommandError::usage(anyhow!(
            "this node does not know the keys that the restored cluster has granted, and would grant them again without \
             a flag. If there are none, or you accept that, add --accept-duplicates. Otherwise restore from this \
             directory: see docs/operations/outdated-data.md; nothing was done"
        )));
    }
    node.reinstate(Signature { actor: signed.actor.into(), reason: signed.reason.into() }).map_err(node_start_error)?;
    output::emit("the node is reinstated: start it as before\n")?;
    Ok(Exit::Ok)
}
