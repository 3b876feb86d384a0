//! `holdfast openapi`: states in a service's OpenAPI document what its callers have to send, and what they can get.
//!
//! `source` reads the text, `operations` lists its operations, `contract` changes the value, and `splice` writes only
//! those changes back into the text. `additions` undoes an earlier run, `resolver` follows references, and `pointers`
//! keeps them valid.

mod additions;
mod components;
mod contract;
mod operations;
mod pointers;
mod resolver;
mod source;
mod splice;
mod terms;
#[cfg(test)]
mod tests;
mod unmatched;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use holdfast_client::http::{InFlight, Profile, Rules, Stage, endpoint_name};
use serde_json::Value;

use self::contract::{Operations, Stated};
use self::source::Source;
use self::terms::Terms;
use self::unmatched::Matcher;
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

    /// What precedes the document's paths where the gateway or the middleware sees them: `/` for nothing. Without it, the
    /// path of the first URL in `servers`
    #[arg(long, value_name = "PATH", value_parser = base_path)]
    base_path: Option<String>,

    /// Methods whose operations are described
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
    warnings: Vec<String>,
}

/// Runs the command.
pub(crate) fn run(flags: &OpenApi) -> Result<Exit, CommandError> {
    let policies = parse_valid(&flags.policies)?;
    let written = flags.read().map_err(CommandError::usage)?;
    let text = written.replace("\r\n", "\n");
    let in_document = |error: anyhow::Error| CommandError::usage(error.context(flags.document.display().to_string()));
    let source = Source::parse(&text).map_err(in_document)?;
    let Described { value, protected, without_policy, changed, warnings } =
        flags.describe(source.value(), &policies).map_err(in_document)?;
    for warning in warnings {
        output::emit_stderr(&format!("holdfast: warning: {warning}"));
    }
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
        let (mut all, mut without_policy) = (Operations::new(), Vec::new());
        let operations = operations::operations_of(document, self.base_path.as_deref())?;
        for ListedOperation { method, path, item, .. } in &operations {
            let (name, pointer) = (endpoint_name(method, path), format!("{item}/{}", method.to_ascii_lowercase()));
            let is_wanted = self.methods.iter().any(|named| named.eq_ignore_ascii_case(method))
                && !document.pointer(&pointer).is_some_and(contract::is_exempt);
            let endpoint = EndpointName::parse(&name).ok();
            let rule = endpoint.and_then(|endpoint| policies.find_rule(self.tenant.as_ref(), &endpoint));
            // Without a policy it is unknown whether anything protects the operation, and callers would trust the promise.
            if is_wanted && rule.is_none() {
                without_policy.push(name.clone());
            }
            let contract = rule.map(|rule| &rule.policy.complete.contract);
            let mut terms = contract.filter(|contract| is_wanted && contract.stage > Stage::Observe).map(Terms::of);
            // Paths that share a path item share its description.
            if let Some((other, others)) = all.get(&pointer).filter(|(_, others)| *others != terms) {
                let common = terms.zip(*others).and_then(|(terms, others)| terms.common(others));
                terms = Some(common.with_context(|| {
                    format!("{other} and {name} are one operation with two policies: give each path its own")
                })?);
            }
            all.insert(pointer, (name, terms));
        }
        let in_flight = if self.in_flight == "locked" { InFlight::Locked } else { InFlight::Conflict };
        let rules = Rules::default().with_profile(self.profile).with_in_flight(in_flight);
        let folder = self.document.parent().unwrap_or(Path::new(""));
        let Stated { value, warnings } = contract::state(document, folder, &all, &rules)?;
        let matcher = Matcher { operations: &operations, methods: &self.methods, tenant: self.tenant.as_ref() };
        let warnings = warnings.into_iter().map(|(warning, names)| format!("{}: {warning}", list(&names)));
        let changed = all.iter().filter(|(pointer, _)| value.pointer(pointer) != document.pointer(pointer));
        let changed = changed.map(|(_, (name, _))| name.clone()).collect();
        Ok(Described {
            value,
            protected: all.values().filter(|(_, terms)| terms.is_some()).count(),
            without_policy,
            changed,
            warnings: matcher.warnings(policies).into_iter().chain(warnings).collect(),
        })
    }

    /// Keeps the file's permissions and encoding. A write that fails halfway leaves the old file.
    fn replace_file(&self, text: &str) -> anyhow::Result<()> {
        let path = self.document.canonicalize()?;
        let new = tempfile::NamedTempFile::new_in(path.parent().context("it is in no folder")?)?;
        std::fs::write(&new, encoded_like(&std::fs::read(&path)?, text))?;
        new.as_file().set_permissions(path.metadata()?.permissions())?;
        new.persist(&path)?;
        Ok(())
    }
}

fn base_path(text: &str) -> Result<String, String> {
    match text.starts_with('/') && !text.contains(['?', '#']) {
        true => Ok(text.to_owned()),
        false => Err("write only a path, such as /v1, or / for none".to_owned()),
    }
}

/// Encodes a text with the byte-order mark of `old`, if that has one.
fn encoded_like(old: &[u8], text: &str) -> Vec<u8> {
    let marked = || format!("\u{feff}{text}");
    match old {
        [0xef, 0xbb, 0xbf, ..] => marked().into_bytes(),
        [0xff, 0xfe, ..] => marked().encode_utf16().flat_map(u16::to_le_bytes).collect(),
        [0xfe, 0xff, ..] => marked().encode_utf16().flat_map(u16::to_be_bytes).collect(),
        _ => text.into(),
    }
}

fn list(names: &[String]) -> String {
    match names.split_at_checked(NAMED_OPERATIONS) {
        Some((first, more)) if !more.is_empty() => format!("{}, and {} more", first.join(", "), more.len()),
        Some(_) | None => names.join(", "),
    }
}
