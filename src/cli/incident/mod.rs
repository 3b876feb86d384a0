//! `holdfast incident`: writes what the store knows of some keys into one Markdown file.
//!
//! `facts` reads from a node, `findings` says what stands out in the histories, `scenario` turns findings into
//! scenarios of the conformance suite, and `markdown` writes the file. The command changes nothing in the store.

mod facts;
mod findings;
mod markdown;
mod scenario;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow};
use serde_json::json;

use crate::base::ids::{IdempotencyKey, TenantId};
use crate::base::limits;
use crate::cli::client::{CommonArgs, RESPONSE_TIMEOUT};
use crate::cli::ctl::with_node;
use crate::cli::exit::{CommandError, Exit};

/// Flags of `holdfast incident`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The file has the history of each key, the policy at that time, epochs, conflicts, the client versions of the endpoint, \
and drills and other audit entries. If a history shows a cause that the conformance suite can repeat, it also has a \
scenario. It has no bodies, headers, checkpoint data or access tokens.

If a part cannot be read, the file names it as unknown and has the rest, and the command exits with 1.
docs/operations/duplicate-write.md has the steps before and after.

Examples:
  holdfast incident shop order-7
  holdfast incident shop order-7 order-8 --file ticket-812.md
  holdfast incident shop -- -Xc3SfkOaKI")]
pub(crate) struct Incident {
    /// Tenant of the keys
    #[arg(value_name = "TENANT", allow_hyphen_values = true, value_parser = |text: &str| TenantId::parse(text))]
    tenant: TenantId,

    /// Idempotency keys. Those that begin with a hyphen have to follow `--`
    #[arg(value_name = "KEY", required = true, value_parser = |text: &str| IdempotencyKey::parse(text))]
    keys: Vec<IdempotencyKey>,

    /// The file to write. It must not exist
    #[arg(long, value_name = "FILE", default_value = "incident.md")]
    file: PathBuf,

    #[command(flatten)]
    common: CommonArgs,
}

/// Writes the file, and prints what stands out.
pub(crate) fn run(incident: Incident) -> Result<Exit, CommandError> {
    let Incident { tenant, mut keys, file, common } = incident;
    let mut seen = BTreeSet::new();
    keys.retain(|key| seen.insert(key.to_string()));
    if keys.len() > limits::MAX_INCIDENT_KEYS {
        let (count, most) = (keys.len(), limits::MAX_INCIDENT_KEYS);
        let error = anyhow!("{count} keys: name at most {most}, and compare the others with `holdfast reconcile`");
        return Err(CommandError::usage(error));
    }
    if file.symlink_metadata().is_ok() {
        return Err(CommandError::usage(anyhow!("{} exists: name another file with --file", file.display())));
    }
    let folder = file.parent().unwrap_or(Path::new(""));
    let unwritable = || format!("cannot write {}: name another file with --file", file.display());
    let mut draft = tempfile::NamedTempFile::new_in(folder).with_context(unwritable).map_err(CommandError::usage)?;

    with_node(&common, RESPONSE_TIMEOUT, async |node| {
        let facts = facts::read(&node, tenant, keys).await;
        let findings = findings::find(&facts);
        let scenarios = scenario::derive(&facts.tenant, &findings);
        draft.write_all(markdown::write(&facts, &findings, &scenarios).as_bytes()).with_context(unwritable)?;
        draft.persist_noclobber(&file).map_err(|failed| failed.error).with_context(unwritable)?;

        let lines: String = findings.iter().map(|found| format!("{}: {}\n", found.of.key, found.text)).collect();
        let document = |found: &findings::Finding<'_>| json!({ "key": found.of.key.as_str(), "finding": found.kind.as_str(), "text": found.text });
        let (name, unknown) = (file.display().to_string(), facts.unknown_parts());
        common.output.print(
            &format!("{lines}wrote {name}; scenarios in it: {}\n", scenarios.len()),
            &json!({
                "file": name,
                "findings": findings.iter().map(document).collect::<Vec<_>>(),
                "scenarios": scenarios.len(),
                "unknown": unknown,
            }),
        )?;
        match unknown.is_empty() {
            true => Ok(Exit::Ok),
            false => Err(anyhow!("could not read {}: {name} has the reasons", unknown.join(", ")).into()),
        }
    })
}
