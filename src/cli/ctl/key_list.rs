//! `holdfast ctl key list`.

use holdfast_client::proto::v1;
use serde_json::json;

use crate::base::limits;
use crate::cli::client::NodeConnection;
use crate::cli::ctl::record_format;
use crate::cli::exit::{CommandError, Exit};
use crate::cli::output::{self, Output};

const STATES: [&str; 7] = ["in_progress", "lapsed", "outcome_unknown", "released", "completed", "unfinished", "held"];

/// Flags of `holdfast ctl key list`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  holdfast ctl key list shop --state outcome_unknown
  holdfast ctl key list shop --endpoint 'POST /v1/charges' --limit 20")]
pub(super) struct List {
    /// Tenant of the keys
    #[arg(value_name = "TENANT", allow_hyphen_values = true)]
    tenant: String,

    /// Only keys in this state. Keys that are held for an operator have `outcome_unknown`. Unfinished keys are lapsed,
    /// have an unknown outcome, or were released with a checkpoint. The value `held` is the old name of `in_progress`
    #[arg(long, value_name = "STATE", value_parser = STATES)]
    state: Option<String>,

    /// Only keys of the endpoint with exactly this name
    #[arg(long, value_name = "NAME", allow_hyphen_values = true)]
    endpoint: Option<String>,

    /// Maximum number of keys
    #[arg(long, value_name = "COUNT", default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    limit: u32,
}

/// Reads pages until the list or the limit ends, and prints the keys.
pub(super) async fn run(node: &NodeConnection, output: Output, list: List) -> Result<Exit, CommandError> {
    let wanted = list.state.unwrap_or_default();
    if wanted == "held" {
        output::emit_stderr(
            "note: --state held means --state in_progress. For keys that are held for an operator, write --state \
             outcome_unknown",
        );
    }
    let wanted = wanted.replace("in_progress", "held");
    let state = v1::KeyState::from_str_name(&format!("KEY_STATE_{}", wanted.to_uppercase())).unwrap_or_default();
    let mut request = v1::ListKeysRequest {
        tenant: list.tenant,
        state: state.into(),
        unfinished: wanted == "unfinished",
        endpoint: list.endpoint.unwrap_or_default(),
        ..v1::ListKeysRequest::default()
    };
    let (mut keys, mut left) = (Vec::new(), list.limit);
    let is_complete = loop {
        request.limit = Some(left.min(*limits::LIST_KEYS.end()));
        let page = node.response(node.queries().list_keys(request.clone()).await)?;
        left = left.saturating_sub(u32::try_from(page.keys.len()).unwrap_or(u32::MAX));
        keys.extend(page.keys);
        if page.next.is_empty() || left == 0 {
            break page.next.is_empty();
        }
        request.after = page.next;
    };
    let rows = keys.iter().map(|key| {
        let (state, fencing) = (record_format::state_text(key.state), record_format::fencing(key.fencing.as_ref()));
        [key.key.clone(), state.to_owned(), fencing, output::rfc3339(key.changed_at_unix_ms), key.endpoint.clone()]
    });
    let mut text = match keys.is_empty() {
        true => "there is no such key\n".to_owned(),
        false => output::columns(["key", "state", "fencing", "changed", "endpoint"], rows),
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
        })
    };
    output.print(&text, &json!({ "keys": keys.iter().map(document).collect::<Vec<_>>(), "complete": is_complete }))
}
