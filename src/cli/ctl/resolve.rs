//! `holdfast ctl key resolve`: records an operator's verdict on a key, which is audited.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow};
use holdfast_client::proto::v1;
use serde_json::json;

use crate::base::{clock, limits};
use crate::cli::client::NodeConnection;
use crate::cli::ctl::actor_args::ActorArgs;
use crate::cli::ctl::key::{self, KeyArgs};
use crate::cli::ctl::{doubt, record_format};
use crate::cli::exit::{CommandError, Exit};
use crate::cli::output::{self, Output};
use crate::cli::parse;

const NOT_CORRECTED: &str = "and has just changed, or another attempt has reported a response or may still be running: \
    see `holdfast ctl key history`";

/// Flags of `holdfast ctl key resolve`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  holdfast ctl key resolve demo order-1 --not-executed \\
      --actor ada --reason 'the bank has no charge, ticket 812'
  holdfast ctl key resolve demo order-1 --executed-status 201 \\
      --body-file answer.json --header content-type:application/json \\
      --actor ada --reason 'the bank has charge ch_7, ticket 812'
  holdfast ctl key resolve demo order-1 --correct --not-executed \\
      --actor ada --reason 'ch_7 belongs to another order, ticket 812'

The command exits with 1 and changes nothing if the key was granted again in the meantime. A key in doubt can only be resolved as executed.")]
pub(super) struct Resolve {
    #[command(flatten)]
    name: KeyArgs,

    #[command(flatten)]
    verdict: VerdictArgs,

    /// Replace an earlier verdict, or a stored error such as a 500 or a 429. A success that the service has stored is never
    /// replaced
    #[arg(long)]
    correct: bool,

    /// Latest fencing token of the key, as printed by `key show`. Without it, the command looks it up and prints it
    /// first
    #[arg(long, value_name = "EPOCH.SEQUENCE", value_parser = parse::fencing)]
    fencing: Option<v1::FencingToken>,
}

/// The flags of a verdict.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("verdict").required(true))]
pub(super) struct VerdictArgs {
    /// The request was executed: from now on every retry gets a response with this HTTP status
    #[arg(long, value_name = "STATUS", group = "verdict", value_parser = clap::value_parser!(u16).range(200..=599))]
    executed_status: Option<u16>,

    /// The request was not executed: the next attempt is granted
    #[arg(long, group = "verdict")]
    not_executed: bool,

    /// File with the body of the response. Without it, the body is empty. JSON gets the content type
    /// `application/json`, unless `--header` names another
    #[arg(long, value_name = "FILE", conflicts_with = "not_executed")]
    body_file: Option<PathBuf>,

    /// Header of the response. Can be repeated
    #[arg(long, value_name = "NAME:VALUE", conflicts_with = "not_executed", value_parser = parse::header)]
    header: Vec<v1::Header>,

    #[command(flatten)]
    who: ActorArgs,

    /// Reason, recorded in the key's history
    #[arg(long, value_name = "TEXT")]
    reason: String,
}

impl VerdictArgs {
    /// The request without its key.
    pub(super) fn into_request(self) -> Result<v1::ResolveRequest, CommandError> {
        let verdict = Some(verdict(&self)?);
        Ok(v1::ResolveRequest { verdict, actor: self.who.required()?, reason: self.reason, ..Default::default() })
    }
}

/// Sends the verdict.
pub(super) async fn run(node: &NodeConnection, output: Output, resolve: Resolve) -> Result<Exit, CommandError> {
    let (name, frees) = (&resolve.name, resolve.verdict.not_executed);
    let request = resolve.verdict.into_request()?;
    let (fencing, corrects) = match resolve.fencing {
        given if resolve.correct => correctable(node, name, given).await?,
        Some(given) => (given, None),
        None => (last_fencing(node, name).await?, None),
    };
    let (tenant, key) = (name.tenant.clone(), name.stored_key());
    let request = v1::ResolveRequest { tenant, key, fencing: Some(fencing), corrects, ..request };
    let answer = node.response(node.reservations().resolve(request).await);
    if frees
        && answer.as_ref().is_err_and(|error| error.exit == Exit::Unavailable)
        && let Some(explanation) = doubt::explain(node, &resolve.name).await
    {
        return Err(CommandError::unavailable(anyhow!(explanation)));
    }
    let outcome = answer?.outcome;
    if output == Output::Text
        && let Some(v1::resolve_response::Outcome::StaleToken(stale)) = outcome
    {
        let why = match resolve.correct {
            true => NOT_CORRECTED.to_owned(),
            false => why_refused(node, name, stale.state()).await,
        };
        let state = record_format::state_text(stale.state);
        return Err(anyhow!("nothing was changed: the key is {state}, {why}").into());
    }
    report(output, &resolve.name, fencing, outcome)
}

/// Why a verdict does not apply to a key in this state, and what to do.
async fn why_refused(node: &NodeConnection, name: &KeyArgs, state: v1::KeyState) -> String {
    match state {
        v1::KeyState::Held => {
            let record = key::lookup(node, name).await.ok().and_then(|found| found.record);
            let end = record.as_ref().and_then(record_format::lease_end_unix_ms).map(|end_ms| {
                let seconds = end_ms.saturating_sub(clock::wall_unix_ms()).div_ceil(1_000);
                format!(": in about {seconds} s, at {}, unless it is extended", output::rfc3339(end_ms))
            });
            format!(
                "so its attempt may still be running. Resolve it when its lease has ended{}",
                end.unwrap_or_default()
            )
        }
        v1::KeyState::Completed | v1::KeyState::Released => {
            let record = key::lookup(node, name).await.ok().and_then(|found| found.record);
            let verdict = record.iter().flat_map(|record| &record.history).rfind(|event| event.kind == "resolved");
            match (record.as_ref().and_then(|record| record.revision), verdict) {
                (Some(_), Some(verdict)) if record.as_ref().is_some_and(|record| record.fencing == verdict.fencing) => {
                    format!(
                        "by the verdict of {}. Add --correct to replace it",
                        record_format::one_line(&verdict.detail)
                    )
                }
                (Some(_), _) => "with a stored failure or a verdict. Add --correct to replace it".to_owned(),
                (None, _) => "so its outcome is known: see `holdfast ctl key show`".to_owned(),
            }
        }
        v1::KeyState::Lapsed | v1::KeyState::OutcomeUnknown => {
            "but its latest attempt has another fencing token: see `holdfast ctl key history`".to_owned()
        }
        v1::KeyState::Absent | v1::KeyState::Unspecified => "so there is nothing to resolve".to_owned(),
    }
}

fn verdict(resolve: &VerdictArgs) -> Result<v1::resolve_request::Verdict, CommandError> {
    match resolve.executed_status {
        // clap requires one flag of the group, so here it is `--not-executed`.
        None => Ok(v1::resolve_request::Verdict::NotExecuted(v1::NotExecuted {})),
        Some(status) => Ok(v1::resolve_request::Verdict::Executed(envelope(resolve, status)?)),
    }
}

fn envelope(resolve: &VerdictArgs, status: u16) -> Result<v1::Envelope, CommandError> {
    let body = resolve.body_file.as_deref().map_or_else(|| Ok(Vec::new()), body)?;
    let mut headers = resolve.header.clone();
    if !body.is_empty() && !headers.iter().any(|header| header.name.eq_ignore_ascii_case("content-type")) {
        if serde_json::from_slice::<serde::de::IgnoredAny>(&body).is_ok() {
            headers.push(v1::Header { name: "content-type".to_owned(), value: "application/json".into() });
        } else {
            output::emit_stderr(
                "warning: the body is not JSON and no --header names its content-type: replays have none",
            );
        }
    }
    Ok(v1::Envelope { status: u32::from(status), headers, body: body.into() })
}

fn body(path: &Path) -> Result<Vec<u8>, CommandError> {
    use std::io::Read as _;
    let most = u64::try_from(limits::MAX_ENVELOPE_BODY_BYTES).unwrap_or(u64::MAX);
    let read = || -> std::io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        std::fs::File::open(path)?.take(most.saturating_add(1)).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    let bytes = read().with_context(|| format!("cannot read {}", path.display())).map_err(CommandError::usage)?;
    if bytes.len() > limits::MAX_ENVELOPE_BODY_BYTES {
        return Err(CommandError::usage(anyhow!(
            "{} is larger than {most} bytes, the maximum of a body",
            path.display()
        )));
    }
    Ok(bytes)
}

/// Looks up the grant and the revision of an outcome that may be corrected. `given` is the token that the operator expects.
async fn correctable(
    node: &NodeConnection,
    name: &KeyArgs,
    given: Option<v1::FencingToken>,
) -> Result<(v1::FencingToken, Option<u32>), CommandError> {
    let found = key::lookup(node, name).await?;
    let record = key::require_record(name, &found)?;
    let why = match record.state() {
        _ if record.revision.is_some() => return Ok((given.or(record.fencing).unwrap_or_default(), record.revision)),
        v1::KeyState::Completed => "its service has stored this response itself, so it is never replaced",
        v1::KeyState::Lapsed | v1::KeyState::OutcomeUnknown => "it has no verdict yet: leave out --correct",
        v1::KeyState::Held => "an attempt is running: see `holdfast ctl key history`",
        v1::KeyState::Released | v1::KeyState::Absent | v1::KeyState::Unspecified => "this region has no verdict on it",
    };
    Err(anyhow!("nothing was changed: the key is {}, and {why}", record_format::state_text(record.state)).into())
}

/// Looks up the key, and prints on stderr which attempt the verdict is about.
async fn last_fencing(node: &NodeConnection, name: &KeyArgs) -> Result<v1::FencingToken, CommandError> {
    let found = match key::lookup(node, name).await {
        // The key may be in doubt. No grant has this token, so the verdict changes no other key.
        Err(error) if error.exit == Exit::Unavailable => {
            output::emit_stderr("the last attempt is not known, so the verdict applies only if the key is in doubt");
            return Ok(v1::FencingToken::default());
        }
        found => found?,
    };
    let record = key::require_record(name, &found)?;
    let state = record_format::state_text(record.state);
    let fencing =
        record.fencing.ok_or_else(|| anyhow!("the key is {state} and was never granted: nothing to resolve"))?;
    output::emit_stderr(&format!(
        "the key is {state}: attempt {}, fencing token {}, {}",
        record.attempt,
        record_format::fencing(Some(&fencing)),
        record.endpoint,
    ));
    Ok(fencing)
}

fn report(
    output: Output,
    name: &KeyArgs,
    fencing: v1::FencingToken,
    outcome: Option<v1::resolve_response::Outcome>,
) -> Result<Exit, CommandError> {
    let (exit, outcome, state) = match outcome {
        Some(v1::resolve_response::Outcome::Resolved(resolved)) => (Exit::Ok, "resolved", resolved.state),
        Some(v1::resolve_response::Outcome::StaleToken(stale)) => (Exit::Failed, "stale_token", stale.state),
        None => return Err(anyhow!("the node returned an outcome that this version of holdfast does not know").into()),
    };
    let (api_state, state) = (record_format::state(state), record_format::state_text(state));
    let document = json!({
        "tenant": name.tenant,
        "key": name.stored_key(),
        "fencing": record_format::fencing_document(Some(&fencing)),
        "outcome": outcome,
        "state": api_state,
    });
    output.print(&format!("resolved: the key is now {state}\n"), &document)?;
    Ok(exit)
}
