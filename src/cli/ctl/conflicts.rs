//! `holdfast ctl conflicts` and `conflict`: executions of one key in several regions, and their compensation tasks.

use holdfast_client::proto::v1;
use serde_json::json;

use super::record_format;
use crate::cli::client::NodeConnection;
use crate::cli::ctl::actor_args::{ActorArgs, SignatureArgs};
use crate::cli::exit::{CommandError, Exit};
use crate::cli::output::{self, Output};

/// Commands for one conflict.
#[derive(Debug, clap::Subcommand)]
pub(super) enum ConflictCommand {
    /// Take the compensation task of a conflict, so that no other worker does
    Take {
        /// Id of the conflict
        id: String,

        #[command(flatten)]
        who: ActorArgs,

        /// Take the task over from this worker
        #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
        instead_of: String,
    },
    /// Close a conflict that was compensated, or needs no compensation
    #[command(group = clap::ArgGroup::new("verdict").required(true))]
    Close {
        /// Id of the conflict
        id: String,

        /// The effect of the execution was undone or compensated
        #[arg(long, group = "verdict")]
        compensated: bool,

        /// The execution had no effect that needs compensation
        #[arg(long, group = "verdict")]
        not_needed: bool,

        #[command(flatten)]
        signed: SignatureArgs,
    },
}

/// Prints the open conflicts. Exits with 1 if there are any.
pub(super) async fn list(node: &NodeConnection, output: Output) -> Result<Exit, CommandError> {
    let all = fetch(node).await?;
    output.print(&text(&all), &json!({ "conflicts": all.iter().map(document).collect::<Vec<_>>() }))?;
    Ok(if all.is_empty() { Exit::Ok } else { Exit::Failed })
}

/// Returns the open conflicts, oldest first.
pub(in crate::cli) async fn fetch(node: &NodeConnection) -> Result<Vec<v1::Conflict>, CommandError> {
    let partitions = node.response(node.reservations().topology(v1::TopologyRequest {}).await)?.partitions;
    let mut all = Vec::new();
    for partition in 0..partitions {
        let mut after = None;
        loop {
            let request = v1::ConflictsRequest { partition, after };
            let page = node.response(node.admin().conflicts(request).await)?;
            all.extend(page.conflicts);
            // The node needs only these fields to continue after a conflict, which may be large.
            let place = |last: &v1::Conflict| v1::Conflict {
                id: last.id.clone(),
                found_at_unix_ms: last.found_at_unix_ms,
                ..v1::Conflict::default()
            };
            after = all.last().filter(|_| page.more).map(place);
            if after.is_none() {
                break;
            }
        }
    }
    all.sort_by_key(|conflict| conflict.found_at_unix_ms);
    Ok(all)
}

/// Takes the compensation task of a conflict, or closes it.
pub(super) async fn take_or_close(
    node: &NodeConnection,
    output: Output,
    conflict: ConflictCommand,
) -> Result<Exit, CommandError> {
    let (id, done) = match conflict {
        ConflictCommand::Take { id, who, instead_of } => {
            let actor = who.required()?;
            let request = v1::TakeConflictRequest { id: id.clone(), worker: actor.clone(), instead_of };
            node.response(node.admin().take_conflict(request).await)?;
            (id, format!("taken by {actor}"))
        }
        ConflictCommand::Close { id, compensated, not_needed: _, signed } => {
            let signature = Some(signed.signature()?);
            let request = v1::CloseConflictRequest { id: id.clone(), compensated, signature };
            node.response(node.admin().close_conflict(request).await)?;
            (id, "closed".to_owned())
        }
    };
    output.print(&format!("conflict {id} is {done}\n"), &json!({ "id": id }))
}

fn document(conflict: &v1::Conflict) -> serde_json::Value {
    json!({
        "id": conflict.id,
        "partition": conflict.partition,
        "tenant": conflict.tenant,
        "key": conflict.key,
        "endpoint": conflict.endpoint,
        "found_at_unix_ms": conflict.found_at_unix_ms,
        "fencing": record_format::fencing_document(conflict.fencing.as_ref()),
        "ran": conflict.ran.iter().map(record_format::envelope_document).collect::<Vec<_>>(),
        "answer": conflict.answer.as_ref().map(record_format::envelope_document),
        "worker": conflict.worker,
    })
}

fn text(conflicts: &[v1::Conflict]) -> String {
    if conflicts.is_empty() {
        return "there are no open conflicts\n".to_owned();
    }
    let rows = conflicts.iter().map(|conflict| {
        let fencing = conflict.fencing.map_or_else(
            || "more grants than are stored".to_owned(),
            |token| format!("grant {}.{}", token.epoch, token.sequence),
        );
        let ran = match conflict.ran.as_slice() {
            [] => ", outcome unknown".to_owned(),
            responses => responses.iter().map(|envelope| format!(", {}", envelope.status)).collect(),
        };
        [
            conflict.id.clone(),
            output::rfc3339(conflict.found_at_unix_ms),
            record_format::one_line(&conflict.tenant),
            record_format::one_line(&conflict.key),
            format!("{fencing}{ran}"),
            record_format::one_line(&conflict.worker),
        ]
    });
    output::columns(["id", "found", "tenant", "key", "other execution", "taken by"], rows)
}
