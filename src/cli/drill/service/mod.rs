//! `holdfast drill FILE`: sends a user's own requests through their proxy, gateway or middleware, and framework.
//!
//! Reading order: `steps` (what is sent), `judge` (what a response proves), `store` and `protection` (which policy a key
//! has got), `check`, `report`. `http_file`, `editor_files`, `variables` and `request` turn the file into requests, and `wire`
//! sends them.
//!
//! Headers, bodies and the values of variables may be secrets, so no message contains them.

mod check;
mod editor_files;
mod http_file;
mod judge;
mod protection;
mod report;
mod request;
mod steps;
mod store;
mod variables;

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::anyhow;

use self::report::{RequestReport, ServiceReport};
use self::request::Template;
use self::steps::{EXPECTED_EXECUTIONS, MAX_EXECUTIONS, Trial};
use self::store::Store;
use super::{Drill, Ended};
use crate::base::{clock, humanize};
use crate::cli::exit::CommandError;
use crate::cli::output;
use crate::serving::checks::file::AllowedChecks;

/// The contents of the drill's files.
pub(super) struct Inputs {
    requests: Vec<Template>,
    checks: Option<AllowedChecks>,
}

/// Reads the requests, and says which effects they can have.
///
/// # Errors
/// If a file is invalid, or the user has not consented. Nothing was sent then.
pub(super) fn prepare(flags: &Drill, file: &Path) -> Result<Inputs, CommandError> {
    let requests =
        Template::read_all(file, flags.environment.as_deref()).map_err(|why| CommandError::usage(anyhow!(why)))?;
    let checks = flags.checks_file.as_deref().map(AllowedChecks::read).transpose();
    let checks = checks.map_err(|why| CommandError::usage(anyhow!("--checks-file: {why}")))?;
    let origins = BTreeSet::from_iter(requests.iter().map(|request| request.origin.to_string()));
    if flags.second.is_some() && origins.len() > 1 {
        return Err(CommandError::usage(anyhow!(
            "--second stands for one service, and would get the credentials of {}: use a file for each",
            humanize::listed(origins)
        )));
    }
    if flags.second.as_ref().is_some_and(|second| origins.contains(&second.to_string())) {
        return Err(CommandError::usage(anyhow!("--second is the address in the file: name another instance")));
    }
    let plan = format!(
        "{} sends {} to {}. A protected service executes each up to {EXPECTED_EXECUTIONS} times, with real effects. \
         If protection fails, there are at most {} executions in all",
        if flags.every.is_some() { "every drill" } else { "the drill" },
        humanize::counted(requests.len(), "request"),
        humanize::listed(origins.into_iter().chain(flags.second.iter().map(ToString::to_string))),
        requests.len() * MAX_EXECUTIONS,
    );
    if !flags.yes {
        return Err(CommandError::usage(anyhow!("nothing was sent: {plan}. If this is a staging system, add --yes")));
    }
    output::emit_stderr(&format!("holdfast: {plan}"));
    Ok(Inputs { requests, checks })
}

/// Runs one drill, and prints the result of each request when it is known.
pub(super) async fn run(flags: &Drill, inputs: &Inputs) -> Result<Ended, CommandError> {
    let Inputs { requests, checks } = inputs;
    let (begun, mut done) = (clock::monotonic(), Vec::new());
    let mut store = Store::open(flags, requests).await;
    for request in requests {
        let steps = Trial::new(request)
            .run(store.as_mut().map_err(|why| why.clone()), flags.second.as_ref(), checks.as_ref())
            .await;
        let report = RequestReport { request: request.label.clone(), line: request.line, steps };
        if !flags.is_json() {
            output::emit(&report.text())?;
        }
        done.push(report);
    }
    let report = ServiceReport {
        tenant: flags.tenant.to_string(),
        addresses: flags.address.iter().map(ToString::to_string).collect(),
        ended_at_unix_ms: clock::wall_unix_ms(),
        took: clock::monotonic().since(begun),
        requests: done,
        untried: store.ok().map(|store| store.untried()),
    };
    output::emit(&if flags.is_json() { report.document() } else { report.summary() })?;
    Ok(Ended { exit: report.exit(), metrics: report.metrics() })
}
