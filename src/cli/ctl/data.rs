//! `holdfast ctl data`: erases stored responses, rotates the keys that encrypt them, and shows how far both are.

use std::collections::BTreeSet;

use clap::builder::NonEmptyStringValueParser;
use holdfast_client::proto::v1;
use holdfast_client::proto::v1::erase_request::Keys;
use serde_json::json;

use crate::base::humanize::listed;
use crate::base::ids::key_in_scope;
use crate::base::limits;
use crate::cli::client::NodeConnection;
use crate::cli::ctl::actor_args::SignatureArgs;
use crate::cli::exit::{CommandError, Exit};
use crate::cli::output::{Output, columns, emit, rfc3339};
use crate::rules::cluster_config::protection::Stage;

/// Commands for stored responses.
#[derive(Debug, clap::Subcommand)]
pub(super) enum DataCommand {
    /// Erase the responses and checkpoints of a key, a scope or a tenant; exits with 4 if the node has no such record.
    ///
    /// It cannot be undone. Records stay until their retention ends, so a retry is not executed: it gets
    /// `replay-unavailable`.
    Erase(Erase),
    /// Print all erasures as JSON, for `holdfast restore --erasures`.
    ///
    /// Keep the output outside the cluster: a restore from an earlier backup brings back what was erased since, unless it
    /// has this list or a later backup.
    Erasures,
    /// Replace all data keys, and encrypt what is stored again in the background
    RotateKeys(SignatureArgs),
    /// Show encryption, and when erased bytes leave the files; exits with 1 while an erasure or rotation is not done
    Status,
}

/// Flags of `holdfast ctl data erase`.
#[derive(Debug, clap::Args)]
#[command(group(clap::ArgGroup::new("keys").args(["key", "scope", "all_keys"]).required(true).multiple(true)))]
pub(super) struct Erase {
    /// Tenant of the keys
    #[arg(value_name = "TENANT", allow_hyphen_values = true)]
    tenant: String,

    /// One idempotency key
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    key: Option<String>,

    /// All keys of this scope, or the scope of --key
    #[arg(long, value_name = "SCOPE", value_parser = NonEmptyStringValueParser::new())]
    scope: Option<String>,

    /// All keys of the tenant. Its data key is destroyed too
    #[arg(long, conflicts_with_all = ["key", "scope"])]
    all_keys: bool,

    #[command(flatten)]
    signed: SignatureArgs,
}

/// Runs the command.
pub(super) async fn run(node: &NodeConnection, output: Output, command: DataCommand) -> Result<Exit, CommandError> {
    match command {
        DataCommand::Erase(flags) => erase(node, output, flags).await,
        DataCommand::Erasures => {
            let mut client = node.protection().max_decoding_message_size(limits::MAX_ERASURE_LIST_BYTES);
            emit(&node.response(client.list_erasures(v1::ListErasuresRequest {}).await)?.document)?;
            Ok(Exit::Ok)
        }
        DataCommand::RotateKeys(signed) => {
            let request = v1::RotateDataKeysRequest { signature: Some(signed.signature()?) };
            node.response(node.protection().rotate_data_keys(request).await)?;
            let text = "new data keys are in use: `holdfast ctl data status` shows when the old ones are gone\n";
            output.print(text, &json!({ "rotated": true }))
        }
        DataCommand::Status => {
            let status = node.response(node.protection().protection_status(v1::ProtectionStatusRequest {}).await)?;
            output.print(&status_text(&status), &status_document(&status))?;
            Ok(if is_done(&status) { Exit::Ok } else { Exit::Failed })
        }
    }
}

async fn erase(node: &NodeConnection, output: Output, flags: Erase) -> Result<Exit, CommandError> {
    let keys = match (flags.key, flags.scope) {
        (Some(key), scope) => Keys::Key(key_in_scope(&key, &scope.unwrap_or_default())),
        (None, Some(scope)) => Keys::Scope(scope),
        (None, None) => Keys::AllKeys(flags.all_keys),
    };
    let request =
        v1::EraseRequest { signature: Some(flags.signed.signature()?), tenant: flags.tenant, keys: Some(keys) };
    let v1::EraseResponse { subject, found } = node.response(node.protection().erase(request).await)?;
    let text = match found {
        true => format!(
            "erased {subject}: `holdfast ctl data status` shows when the bytes have left all files\n\
             so that no restore undoes it, make a backup now, or save the output of `holdfast ctl data erasures`\n"
        ),
        false => {
            format!(
                "this node has no record of {subject}: check the names and --scope. The erasure is requested all the same\n"
            )
        }
    };
    output.print(&text, &json!({ "subject": subject, "found": found }))?;
    Ok(if found { Exit::Ok } else { Exit::NoRecord })
}

fn time(unix_ms: u64) -> Option<String> {
    (unix_ms > 0).then(|| rfc3339(unix_ms))
}

fn named(id: &str) -> Option<&str> {
    Some(id).filter(|id| !id.is_empty())
}

fn is_done(status: &v1::ProtectionStatusResponse) -> bool {
    status.cleanups.iter().all(|cleanup| cleanup.stage == Stage::Done.as_str())
}

/// The time from which backups have nothing that a cleanup has removed. `None` while one runs, or if there was none.
fn backups_clean_since(status: &v1::ProtectionStatusResponse) -> Option<String> {
    time(status.cleanups.iter().map(|cleanup| cleanup.done_at_unix_ms).max().filter(|_| is_done(status))?)
}

/// A line for each root key that some nodes have as their first, and that waits for the others.
fn awaited_root_keys(status: &v1::ProtectionStatusResponse) -> String {
    let first_keys: BTreeSet<_> = status.nodes.iter().filter_map(|node| named(&node.root_key_id)).collect();
    let line = |id: &str| {
        let others = listed(status.nodes.iter().filter(|node| node.root_key_id != id).map(|node| node.node_id));
        (id != status.root_key_id && !others.is_empty()).then(|| {
            format!("root key {id} is not in use: it waits for node {others} to start with it as the first key\n")
        })
    };
    first_keys.into_iter().filter_map(line).collect()
}

fn status_text(status: &v1::ProtectionStatusResponse) -> String {
    let time = |unix_ms| time(unix_ms).unwrap_or_else(|| "-".to_owned());
    let encryption = match named(&status.root_key_id) {
        Some(id) => format!("on, with root key {id}"),
        None => "off: it begins when all nodes have the same root key".to_owned(),
    };
    let nodes = status.nodes.iter().map(|node| {
        let root_key = if node.reachable { named(&node.root_key_id).unwrap_or("none") } else { "(no reply)" };
        let (scrubbed, next) = (time(node.scrubbed_at_unix_ms), time(node.next_scrub_at_unix_ms));
        [node.node_id.to_string(), node.region.clone(), root_key.to_owned(), scrubbed, next]
    });
    let cleanups = status.cleanups.iter().map(|cleanup| {
        let waiting: Vec<_> = cleanup.waiting_for_node_ids.iter().map(ToString::to_string).collect();
        let (requested, done) = (time(cleanup.requested_at_unix_ms), time(cleanup.done_at_unix_ms));
        [requested, cleanup.stage.clone(), done, waiting.join(","), cleanup.subject.clone()]
    });
    let nodes = columns(["node", "region", "root key", "last scrub", "next scrub"], nodes);
    let mut text = format!("encryption is {encryption}\n{}\n{nodes}", awaited_root_keys(status));
    if !status.cleanups.is_empty() {
        text +=
            &format!("\n{}", columns(["requested", "stage", "done or due", "waits for nodes", "subject"], cleanups));
        let which = match backups_clean_since(status) {
            Some(since) => format!("backups from before {since}"),
            None => "all backups so far, and new ones until every row is done,".to_owned(),
        };
        text += &format!("\n{which} may have responses as they were before these changes\n");
    }
    text
}

fn status_document(status: &v1::ProtectionStatusResponse) -> serde_json::Value {
    let node = |node: &v1::NodeProtection| {
        json!({
            "node_id": node.node_id,
            "region": node.region,
            "reachable": node.reachable,
            "root_key_id": named(&node.root_key_id),
            "scrubbed_at": time(node.scrubbed_at_unix_ms),
            "next_scrub_at": time(node.next_scrub_at_unix_ms),
        })
    };
    let cleanup = |cleanup: &v1::Cleanup| {
        json!({
            "subject": cleanup.subject,
            "requested_at": time(cleanup.requested_at_unix_ms),
            "stage": cleanup.stage,
            "waiting_for_node_ids": cleanup.waiting_for_node_ids,
            "done_at": time(cleanup.done_at_unix_ms),
        })
    };
    json!({
        "root_key_id": named(&status.root_key_id),
        "new_backups_are_clean": is_done(status),
        "backups_clean_since": backups_clean_since(status),
        "nodes": status.nodes.iter().map(node).collect::<Vec<_>>(),
        "cleanups": status.cleanups.iter().map(cleanup).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_names_the_nodes_for_which_a_new_root_key_waits() {
        let node = |(node_id, id): (u64, &str)| v1::NodeProtection {
            node_id,
            root_key_id: id.to_owned(),
            ..Default::default()
        };
        let nodes = [(1, "new"), (2, "old"), (3, "")].map(node).into();
        let text =
            status_text(&v1::ProtectionStatusResponse { root_key_id: "old".to_owned(), nodes, cleanups: Vec::new() });
        assert!(
            text.contains("root key new is not in use: it waits for node 2, 3 ") && !text.contains("old is not"),
            "{text}"
        );
    }
}
