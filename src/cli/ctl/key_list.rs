//! `holdfast ctl key list`.

use clap::builder::NonEmptyStringValueParser;
use holdfast_client::proto::v1;
use serde_json::json;

use crate::base::limits;
use crate::cli::client::NodeConnection;
use crate::cli::ctl::record_format;
use crate::cli::exit::{CommandError, Exit};
use crate::cli::output::{self, Output};
use crate::cli::parse;
use crate::serving::api::queries::{LISTED_STATES, lists_of_state};

/// Flags of `holdfast ctl key list`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  holdfast ctl key list shop --state unresolved
  holdfast ctl key list shop --state failed --since 2h
  holdfast ctl key list shop --endpoint 'POST /v1/charges' --limit 20")]
pub(super) struct List {
    #[command(flatten)]
    filter: FilterArgs,

    /// Only keys in this state. Held keys have `outcome_unknown`. Failed keys are completed with a stored failure, such
    /// as a 500. Unresolved keys are both. Unfinished keys are lapsed, held, or were released with a checkpoint. Kept keys have the delivery of
    /// a webhook that has not run
    #[arg(long, value_name = "STATE", value_parser = LISTED_STATES)]
    state: Option<String>,

    /// Maximum number of keys
    #[arg(long, value_name = "COUNT", default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    limit: u32,
}

/// The flags that select keys of a tenant.
#[derive(Debug, clap::Args)]
pub(super) struct FilterArgs {
    /// Tenant of the keys
    #[arg(value_name = "TENANT", allow_hyphen_values = true)]
    tenant: String,

    /// Only keys of the endpoint with exactly this name
    #[arg(long, value_name = "NAME", allow_hyphen_values = true, value_parser = NonEmptyStringValueParser::new())]
    endpoint: Option<String>,

    /// Only keys with this cause, or with this part of it: timeout, disconnect, upload, exception, status, silence, or a detail such as 500
    #[arg(long, value_name = "CAUSE", value_parser = NonEmptyStringValueParser::new())]
    cause: Option<String>,

    /// Only keys whose request began at this time or later, such as 2h or 2027-01-05T14:02:00Z
    #[arg(long, value_name = "TIME", value_parser = parse::since)]
    since: Option<u64>,

    /// Only keys whose request began before this time
    #[arg(long, value_name = "TIME", value_parser = parse::since)]
    until: Option<u64>,
}

impl FilterArgs {
    pub(super) fn into_request(self) -> Result<v1::ListKeysRequest, CommandError> {
        if self.until.is_some_and(|until| until <= self.since.unwrap_or_default()) {
            return Err(CommandError::usage(anyhow::anyhow!("--until is not after --since, so no key can match")));
        }
        Ok(v1::ListKeysRequest {
            tenant: self.tenant,
            endpoint: self.endpoint.unwrap_or_default(),
            cause: self.cause.unwrap_or_default(),
            since_unix_ms: self.since.unwrap_or_default(),
            until_unix_ms: self.until.unwrap_or_default(),
            ..v1::ListKeysRequest::default()
        })
    }
}

/// Reads pages until the list or the limit ends, and prints the keys.
pub(super) async fn run(node: &NodeConnection, output: Output, list: List) -> Result<Exit, CommandError> {
    let (mut keys, mut left, mut is_complete) = (Vec::new(), list.limit, true);
    for mut request in lists_of_state(&list.filter.into_request()?, &list.state.unwrap_or_default()) {
        is_complete = false;
        while left > 0 && !is_complete {
            request.limit = Some(left.min(*limits::LIST_KEYS.end()));
            let page = node.response(node.queries().list_keys(request.clone()).await)?;
            left = left.saturating_sub(u32::try_from(page.keys.len()).unwrap_or(u32::MAX));
            keys.extend(page.keys);
            (is_complete, request.after) = (page.next.is_empty(), page.next);
        }
    }
    let rows = keys.iter().map(|key| {
        let state = if key.failed { "failed" } else { record_format::state_text(key.state) };
        let fencing = record_format::fencing(key.fencing.as_ref());
        let (begun, cause) = (output::rfc3339(key.began_at_unix_ms), key.cause.clone());
        [key.key.clone(), state.to_owned(), fencing, begun, key.endpoint.clone(), cause]
    });
    let mut text = match keys.is_empty() {
        true => "no key matches\n".to_owned(),
        false => output::columns(["key", "state", "fencing", "begun", "endpoint", "cause"], rows),
    };
    if !is_complete {
        text.push_str("there may be more: raise --limit\n");
    }
    let document = |key: &v1::KeySummary| {
        json!({
            "key": key.key,
            "state": record_format::state(key.state),
            "endpoint": key.endpoint,
            "fencing": record_format::fencing_document(key.fencing.as_ref()),
            "attempt": key.attempt,
            "changed_at_unix_ms": key.changed_at_unix_ms,
            "began_at_unix_ms": key.began_at_unix_ms,
            "cause": (!key.cause.is_empty()).then_some(&key.cause),
            "kept": key.kept,
            "failed": key.failed,
            "dated": key.dated,
        })
    };
    output.print(&text, &json!({ "keys": keys.iter().map(document).collect::<Vec<_>>(), "complete": is_complete }))
}
