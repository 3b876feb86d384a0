//! `holdfast openapi`: states in a service's OpenAPI document what its callers have to send, and what they can get.
//!
//! `source` reads the text, `operations` lists its operations, `contract` changes the value, and `splice` writes only
//! those changes back into the text.

mod components;
mod contract;
mod operations;
mod source;
mod splice;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use holdfast_client::http::{InFlight, Profile, Rules, Stage, endpoint_name};
use serde_json::Value;

use self::contract::Terms;
use self::source::Source;
use crate::base::ids::{EndpointName, TenantId};
use crate::base::{files, limits};
use crate::cli::ctl::policy::files::parse_valid;
use crate::cli::exit::{CommandError, Exit};
use crate::cli::output;
use crate::rules::policy::set::PolicySet;

pub(super) use self::operations::{ListedOperation, operations};

/// Operations that a message names. It counts the others.
const NAMED_OPERATIONS: usize = 10;

/// Flags of `holdfast openapi`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  holdfast openapi api.yaml --policies policies.toml --write
  holdfast openapi api.yaml --policies policies.toml --check
  curl -s localhost:8000/openapi.json | holdfast openapi - --policies policies.toml --profile ietf > api.json

It describes the operations that a policy protects, and keeps the rest of the text. It needs no node. \
docs/guides/policies.md#tell-your-callers says what it adds.")]
pub(crate) struct OpenApi {
    /// The document: OpenAPI 3, in JSON or YAML. `-` is standard input
    #[arg(value_name = "FILE")]
    document: PathBuf,

    /// Policy files
    #[arg(long, value_name = "FILE", required = true, num_args = 1..)]
    policies: Vec<PathBuf>,

    /// Tenant of the service. Without it, only the policies for all tenants apply
    #[arg(long, value_name = "TENANT", allow_hyphen_values = true, value_parser = TenantId::parse)]
    tenant: Option<TenantId>,

    /// Methods that the gateway or the middleware protects
    #[arg(long, value_name = "METHODS", value_delimiter = ',', default_value = "POST,PATCH", ignore_case = true)]
    #[arg(value_parser = ["POST", "PATCH", "PUT", "DELETE"])]
    methods: Vec<String>,

    /// Profile of the gateway or the middleware
    #[arg(long, value_name = "PROFILE", default_value = "default")]
    #[arg(value_parser = PossibleValuesParser::new(Profile::ALL.map(Profile::as_str))
        .map(|name| Profile::ALL.into_iter().find(|profile| profile.as_str() == name).unwrap_or_default()))]
    profile: Profile,

    /// Its setting `in_flight`: whether a request in progress gets 409 or 423
    #[arg(long, value_name = "ANSWER", default_value = "conflict", value_parser = ["conflict", "locked"])]
    in_flight: String,

    /// Replace the file, instead of printing the result
    #[arg(long)]
    write: bool,

    /// Change nothing, and exit with 1 if the document differs from the policies
    #[arg(long, conflicts_with = "write")]
    check: bool,
}

/// The value of a document with its contract, and what the command reports.
struct Described {
    value: Value,
    protected: usize,
    /// Operations of a protected method that no policy names.
    without_policy: Vec<String>,
    changed: Vec<String>,
}

/// Runs the command.
pub(crate) fn run(flags: &OpenApi) -> Result<Exit, CommandError> {
    let policies = parse_valid(&flags.policies)?;
    let written = flags.read().map_err(CommandError::usage)?;
    let text = written.replace("\r\n", "\n");
    let in_document = |error: anyhow::Error| CommandError::usage(error.context(flags.document.display().to_string()));
    let source = Source::parse(&text).map_err(in_document)?;
    let Described { value, protected, without_policy, changed } =
        flags.describe(source.value(), &policies).map_err(in_document)?;
    if !without_policy.is_empty() {
        output::emit_stderr(&format!(
            "holdfast: not described, because no policy names them: {}",
            list(&without_policy)
        ));
    }
    let is_current = value == *source.value();
    if flags.check && !is_current {
        let places = if changed.is_empty() { "components".to_owned() } else { list(&changed) };
        output::emit_stderr(&format!(
            "holdfast: the document differs from the policies in {places}: run this with --write"
        ));
        return Ok(Exit::Failed);
    }
    let result = match is_current {
        true => written,
        false => {
            let line_end = if written.contains("\r\n") { "\r\n" } else { "\n" };
            splice::rewrite(&source, &value).map_err(in_document)?.replace('\n', line_end)
        }
    };
    if flags.write && !is_current {
        flags.replace_file(&result).with_context(|| format!("cannot write {}", flags.document.display()))?;
    } else if !flags.write && !flags.check {
        output::emit(&result)?;
    }
    output::emit_stderr(&format!("protected operations: {protected}; changed: {}", changed.len()));
    Ok(Exit::Ok)
}

impl OpenApi {
    fn read(&self) -> anyhow::Result<String> {
        let (path, most) = (&self.document, limits::MAX_REWRITTEN_OPENAPI_BYTES);
        if path.as_os_str() != "-" {
            return Ok(files::read_text(path, most)?);
        }
        ensure!(!self.write, "standard input cannot be replaced: omit --write, and redirect the output");
        Ok(files::read_text_from(std::io::stdin(), path, most)?)
    }

    fn describe(&self, document: &Value, policies: &PolicySet) -> anyhow::Result<Described> {
        ensure!(document.is_object(), "it is no OpenAPI document: it has to begin with a map");
        ensure!(document.get("swagger").is_none(), "it is OpenAPI 2: convert it to version 3");
        let (mut all, mut without_policy) = (BTreeMap::new(), Vec::new());
        for ListedOperation { method, path, item } in operations::operations_of(document)? {
            let (name, pointer) = (endpoint_name(method, &path), format!("{item}/{}", method.to_ascii_lowercase()));
            let is_wanted = self.methods.iter().any(|named| named.eq_ignore_ascii_case(method))
                && !document.pointer(&pointer).is_some_and(contract::is_exempt);
            let endpoint = EndpointName::parse(&name).ok();
            let rule = endpoint.and_then(|endpoint| policies.find_rule(self.tenant.as_ref(), &endpoint));
            // Without a policy it is unknown whether anything protects the operation, and callers would trust the promise.
            if is_wanted && rule.is_none() {
                without_policy.push(name.clone());
            }
            let contract = rule.map(|rule| &rule.policy.complete.contract);
            let terms = contract.filter(|contract| is_wanted && contract.stage > Stage::Observe).map(|contract| {
                Terms { is_key_required: contract.stage >= Stage::Required, retention_ms: contract.retention_ms }
            });
            if let Some((other, _)) = all.insert(pointer, (name.clone(), terms)).filter(|(_, other)| *other != terms) {
                anyhow::bail!("{other} and {name} are one operation with two policies: give each path its own");
            }
        }
        let in_flight = if self.in_flight == "locked" { InFlight::Locked } else { InFlight::Conflict };
        let rules = Rules::default().with_profile(self.profile).with_in_flight(in_flight);
        let value = contract::state(document, &all, &rules)?;
        let changed = all.iter().filter(|(pointer, _)| value.pointer(pointer) != document.pointer(pointer));
        let changed = changed.map(|(_, (name, _))| name.clone()).collect();
        Ok(Described {
            value,
            protected: all.values().filter(|(_, terms)| terms.is_some()).count(),
            without_policy,
            changed,
        })
    }

    /// Keeps the file's permissions. A write that fails halfway leaves the old file.
    fn replace_file(&self, text: &str) -> anyhow::Result<()> {
        let path = self.document.canonicalize()?;
        let new = tempfile::NamedTempFile::new_in(path.parent().context("it is in no folder")?)?;
        std::fs::write(&new, text)?;
        new.as_file().set_permissions(path.metadata()?.permissions())?;
        new.persist(&path)?;
        Ok(())
    }
}

fn list(names: &[String]) -> String {
    match names.split_at_checked(NAMED_OPERATIONS) {
        Some((first, more)) if !more.is_empty() => format!("{}, and {} more", first.join(", "), more.len()),
        Some(_) | None => names.join(", "),
    }
}
