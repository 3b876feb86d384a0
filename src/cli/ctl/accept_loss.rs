//! `holdfast ctl accept-loss`: admits callers to a cluster that was restored, or has lost keys otherwise.

use holdfast_client::proto::v1;
use serde_json::json;

use super::actor_args::SignatureArgs;
use super::{resolve_all, token};
use crate::base::humanize;
use crate::cli::client::NodeConnection;
use crate::cli::exit::{CommandError, Exit};
use crate::cli::output::{self, Output};

/// Flags of `holdfast ctl accept-loss`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
It says what is lost, and asks once. Run `holdfast reconcile --seal` before: any other request that the cluster has forgotten \
runs again when it is retried. With auth, a restored cluster takes this command only on its Unix socket, or with a token that was created \
there.")]
pub(super) struct AcceptLoss {
    #[command(flatten)]
    signed: SignatureArgs,

    /// Do not ask
    #[arg(long)]
    yes: bool,
}

pub(super) async fn run(node: &NodeConnection, output: Output, flags: AcceptLoss) -> Result<Exit, CommandError> {
    let signature = Some(flags.signed.signature()?);
    let call = async |dry_run| {
        node.response(node.admin().accept_loss(v1::AcceptLossRequest { signature: signature.clone(), dry_run }).await)
    };
    let waiting = call(true).await?;
    if waiting == v1::AcceptLossResponse::default() {
        return output.print("no loss waits to be accepted\n", &json!({ "accepted": false }));
    }
    output::emit_stderr(&consequences(node, &waiting).await?);
    if !flags.yes {
        resolve_all::confirm()?;
    }
    call(false).await?;
    output.print("the loss is accepted, and callers are served\n", &json!({ "accepted": true }))
}

async fn consequences(node: &NodeConnection, waiting: &v1::AcceptLossResponse) -> Result<String, CommandError> {
    let mut lines = Vec::new();
    if waiting.closed {
        lines.push("The cluster was restored, and has lost what happened after its backup.".to_owned());
    }
    if !waiting.stopped_tenants.is_empty() {
        let tenants = humanize::first_of(&waiting.stopped_tenants);
        lines
            .push(format!("The cluster was started on older data, as clients of these tenants have shown: {tenants}."));
    }
    if waiting.entries_lost {
        lines.push(
            "A majority has forgotten entries that a stopped node has. A restore from that node keeps them.".to_owned(),
        );
    }
    lines.push(
        "* A lost request RUNS AGAIN when it is retried, unless `holdfast reconcile --seal` has sealed its key. New keys of all \
         tenants are flagged as possible duplicates, for the longest retention."
            .to_owned(),
    );
    lines.push("* Policies, tenants and erasures are those of the older data: repeat later changes first.".to_owned());
    let names = Vec::from_iter(token::list(node).await?.into_iter().map(|credential| credential.name));
    if !names.is_empty() {
        let names = humanize::first_of(&names);
        lines.push(format!("* A token that was REVOKED since is valid again. These tokens are valid now: {names}."));
    }
    Ok(lines.join("\n"))
}
