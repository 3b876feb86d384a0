//! `holdfast ctl key show` and `key history`.

use anyhow::anyhow;
use holdfast_client::proto::v1;
use serde_json::json;

use crate::cli::client::NodeConnection;
use crate::cli::ctl::{doubt, record_format};
use crate::cli::exit::{CommandError, Exit};
use crate::cli::output::{self, Output};

/// A key. Keys and tenants may begin with a hyphen; one that equals a flag has to follow `--`.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct KeyArgs {
    /// Tenant of the key
    #[arg(value_name = "TENANT", allow_hyphen_values = true)]
    pub(super) tenant: String,

    /// Idempotency key
    #[arg(value_name = "KEY", allow_hyphen_values = true)]
    pub(super) key: String,

    /// Scope of the key: its caller, or the endpoint of a webhook
    #[arg(long, value_name = "SCOPE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(super) scope: Option<String>,
}

impl KeyArgs {
    /// The key as it is stored.
    pub(super) fn stored_key(&self) -> String {
        crate::base::ids::key_in_scope(&self.key, self.scope.as_deref().unwrap_or_default())
    }
}

/// Looks up the record of a key.
pub(super) async fn lookup(node: &NodeConnection, name: &KeyArgs) -> Result<v1::LookupResponse, CommandError> {
    let request = v1::LookupRequest { tenant: name.tenant.clone(), key: name.stored_key() };
    node.response(node.reservations().lookup(request).await)
}

/// Returns the record in a lookup's response.
pub(super) fn require_record<'a>(
    name: &KeyArgs,
    found: &'a v1::LookupResponse,
) -> Result<&'a v1::Record, CommandError> {
    let missing = || {
        let hint = if name.scope.is_some() { "scope" } else { "tenant, and add --scope if its service has scopes" };
        anyhow!("there is no record of key {:?} of tenant {:?}: check the {hint}", name.stored_key(), name.tenant)
    };
    found.record.as_ref().ok_or_else(|| CommandError { exit: Exit::NoRecord, error: missing() })
}

/// Prints the record of a key.
pub(super) async fn show(node: &NodeConnection, output: Output, name: KeyArgs) -> Result<Exit, CommandError> {
    let found = lookup_with_doubt(node, &name).await?;
    let document = record_format::document(&name, &found);
    if output == Output::Json && found.record.is_none() {
        output.print("", &document)?;
        return Ok(Exit::NoRecord);
    }
    let text = record_format::record_text(require_record(&name, &found)?, found.epoch.as_ref());
    output.print(&text, &document)
}

/// Prints the history of a key.
pub(super) async fn history(node: &NodeConnection, output: Output, name: KeyArgs) -> Result<Exit, CommandError> {
    let found = lookup_with_doubt(node, &name).await?;
    let record = require_record(&name, &found)?;
    let document = json!({
        "tenant": name.tenant,
        "key": name.stored_key(),
        "history": record_format::history_document(record),
        "history_dropped": record.history_dropped,
    });
    output.print(&record_format::history_text(record), &document)
}

/// Looks up a key. If it is in doubt, the error says so, or else a note on stderr: its record may be outdated.
async fn lookup_with_doubt(node: &NodeConnection, name: &KeyArgs) -> Result<v1::LookupResponse, CommandError> {
    let found = lookup(node, name).await;
    let may_be_in_doubt = match &found {
        Ok(found) => found.record.as_ref().is_some_and(|record| record.state() != v1::KeyState::Completed),
        Err(error) => error.exit == Exit::Unavailable,
    };
    if may_be_in_doubt && let Some(explanation) = doubt::explain(node, name).await {
        if found.is_err() {
            return Err(CommandError::unavailable(anyhow!(explanation)));
        }
        output::emit_stderr(&format!("note: {explanation}"));
    }
    found
}
