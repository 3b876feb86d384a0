//! Reads policy files. All files of a command are parsed together, as one set.

use std::path::PathBuf;

use anyhow::anyhow;
use holdfast_client::proto::v1;

use crate::base::clock;
use crate::base::limits;
use crate::cli::exit::CommandError;
use crate::rules::policy::exemption;
use crate::rules::policy::set::{PolicyError, PolicySet, Source};

/// Reads the texts of files. `-` is standard input.
///
/// # Errors
/// When a file cannot be read, or is too large.
pub(super) fn read(files: &[PathBuf]) -> Result<Vec<v1::PolicySource>, CommandError> {
    let most = u64::try_from(limits::MAX_POLICY_FILE_BYTES).unwrap_or(u64::MAX);
    let read = |path: &PathBuf| {
        let text = match path.as_os_str() == "-" {
            true => crate::base::files::read_text_from(std::io::stdin(), path, most),
            false => crate::base::files::read_text(path, most),
        };
        let text = text.map_err(CommandError::usage)?;
        Ok(v1::PolicySource { name: path.display().to_string(), text })
    };
    files.iter().map(read).collect()
}

/// Parses policies, or returns their errors.
pub(super) fn parse(sources: &[v1::PolicySource]) -> Result<PolicySet, Vec<PolicyError>> {
    let sources: Vec<Source<'_>> =
        sources.iter().map(|source| Source { name: &source.name, text: &source.text }).collect();
    PolicySet::parse(&sources)
}

/// Like [`parse`], and also refuses exemptions that end more than a year from today.
pub(super) fn parse_to_apply(sources: &[v1::PolicySource]) -> Result<PolicySet, Vec<PolicyError>> {
    exemption::check_ends(parse(sources)?, clock::wall_unix_ms())
}

/// Reads and parses files that must all be valid.
///
/// # Errors
/// When a file cannot be read, or is invalid.
pub(in crate::cli) fn parse_valid(files: &[PathBuf]) -> Result<PolicySet, CommandError> {
    parse(&read(files)?).map_err(|refusals| first_error(&refusals))
}

/// Reports the first error, and the number of the others.
pub(super) fn first_error(refusals: &[PolicyError]) -> CommandError {
    let more = match refusals.len() {
        0 | 1 => String::new(),
        count => format!(" (and {} more: holdfast ctl policy lint shows them)", count - 1),
    };
    CommandError::usage(anyhow!("{}{more}", refusals.first().map(ToString::to_string).unwrap_or_default()))
}
