//! `holdfast ctl key resolve-all`: records one verdict on all keys that match.

use std::io::IsTerminal as _;
use std::pin::pin;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::anyhow;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use holdfast_client::proto::v1;
use serde_json::json;
use tonic::{Code, Response, Status};

use crate::base::clock;
use crate::base::humanize::count;
use crate::cli::client::{NodeConnection, error_code};
use crate::cli::ctl::key_list::FilterArgs;
use crate::cli::ctl::resolve::VerdictArgs;
use crate::cli::exit::{CommandError, Exit};
use crate::cli::output::{self, Output};
use crate::serving::api::bulk_verdict::{self, CallFailure, KeyCalls, Progress, Selection, Subject};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Flags of `holdfast ctl key resolve-all`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  holdfast ctl key resolve-all shop --endpoint 'POST /v1/charges' --cause disconnect \\
      --not-executed --reason 'the bank has none of these charges, ticket 812'
  holdfast ctl key resolve-all shop --since 2027-01-05T14:02:00Z --until 2027-01-05T14:03:00Z \\
      --with-failures --not-executed --reason 'the database was down, ticket 813'

The command prints how many keys match, and asks once. After an interruption, run it again.

It leaves a key alone that changes meanwhile. With a period, --not-executed also leaves those that may have been \
running when the trouble began, and those without a failure of the service, unless --cause selects them. It names \
such keys, and then exits with 1.")]
pub(super) struct ResolveAll {
    #[command(flatten)]
    filter: FilterArgs,

    /// Also replace stored failures, such as a 500. Without it, only held keys match
    #[arg(long)]
    with_failures: bool,

    /// End unfinished sagas, and other unfinished keys with a checkpoint, in place of held keys
    #[arg(long, conflicts_with = "with_failures")]
    sagas: bool,

    #[command(flatten)]
    verdict: VerdictArgs,

    /// Do not ask. Without it and without a terminal, the command only counts the keys, and exits with 2
    #[arg(long)]
    yes: bool,
}

pub(super) async fn run(node: &NodeConnection, output: Output, flags: ResolveAll) -> Result<Exit, CommandError> {
    let filter = flags.filter.into_request()?;
    let template = v1::ResolveRequest { tenant: filter.tenant.clone(), ..flags.verdict.into_request()? };
    // Fails at once, with the usual advice, where the calls below would be repeated for a minute.
    node.response(node.queries().list_keys(v1::ListKeysRequest { limit: Some(1), ..filter.clone() }).await)?;
    let mut due = clock::monotonic().plus(PROGRESS_INTERVAL);
    let on_page = |keys: usize| {
        if clock::monotonic() >= due {
            output::emit_stderr(&format!("counting: {} so far", count(keys as u64)));
            due = clock::monotonic().plus(PROGRESS_INTERVAL);
        }
    };
    let subject = match (flags.sagas, flags.with_failures) {
        (true, _) => Subject::Sagas,
        (false, true) => Subject::WithFailures,
        (false, false) => Subject::Held,
    };
    let selection = bulk_verdict::select(node, &filter, (subject, None), on_page).await;
    let selection = selection.map_err(|failure| match failure {
        CallFailure::Later(why) => CommandError::unavailable(anyhow!(why)),
        CallFailure::OfKey(why) | CallFailure::Fatal(why) => anyhow!(why).into(),
    })?;
    output::emit_stderr(&describe(&selection, &template));
    if !selection.keys.is_empty() && !flags.yes {
        confirm()?;
    }
    let progress = Mutex::new(Progress::of(&selection));
    let mut applying = pin!(bulk_verdict::apply(node, &template, selection, &progress));
    while tokio::time::timeout(PROGRESS_INTERVAL, applying.as_mut()).await.is_err() {
        output::emit_stderr(&bulk_verdict::lock(&progress).summary());
    }
    let progress = bulk_verdict::lock(&progress).clone();
    report(output, progress)
}

fn describe(selection: &Selection, template: &v1::ResolveRequest) -> String {
    let mut lines = vec![format!("Matching in tenant {}: {}.", template.tenant, selection.summary())];
    lines.extend(selection.endpoints.iter().map(|(endpoint, keys)| format!("  {:>9}  {endpoint}", count(*keys))));
    lines.extend(selection.notes());
    lines.extend((!selection.keys.is_empty()).then(|| match &template.verdict {
        Some(v1::resolve_request::Verdict::Executed(envelope)) => {
            format!(
                "The verdict: they were executed. Every retry will get the same response, with status {}.",
                envelope.status
            )
        }
        Some(v1::resolve_request::Verdict::NotExecuted(_)) | None => {
            "The verdict: none was executed. Their retries will run.".to_owned()
        }
    }));
    lines.join("\n")
}

/// Asks in a terminal.
pub(super) fn confirm() -> Result<(), CommandError> {
    let mut answer = String::new();
    if std::io::stdin().is_terminal() {
        output::emit_stderr("Type yes to record it:");
        std::io::stdin().read_line(&mut answer)?;
    }
    match answer.trim().eq_ignore_ascii_case("yes") {
        true => Ok(()),
        false => Err(CommandError::usage(anyhow!("nothing was changed: answer yes in a terminal, or add --yes"))),
    }
}

fn report(output: Output, progress: Progress) -> Result<Exit, CommandError> {
    let examples = progress.examples.iter();
    let mut lines: String = examples.clone().map(|(key, why)| format!("  {key}: {why}\n")).collect();
    if progress.left > progress.examples.len() as u64 {
        lines.push_str("`holdfast ctl key list` with the same filters and `--state unresolved` has the others.\n");
    }
    progress.notes.iter().for_each(|note| output::emit_stderr(note));
    let examples: Vec<_> = examples.map(|(key, why)| json!({ "key": key, "reason": why })).collect();
    let document = json!({ "matching": progress.total, "resolved": progress.resolved, "left": progress.left, "left_examples": examples });
    output.print(&format!("{}.\n{lines}", progress.summary()), &document)?;
    match progress.stopped {
        Some(why) => Err(CommandError::unavailable(anyhow!("the run has stopped, and can be repeated: {why}"))),
        None => Ok(if progress.left == 0 { Exit::Ok } else { Exit::Failed }),
    }
}

impl KeyCalls for NodeConnection {
    fn list(&self, request: v1::ListKeysRequest) -> BoxFuture<'_, Result<v1::ListKeysResponse, CallFailure>> {
        async { response(self.queries().list_keys(request).await) }.boxed()
    }

    fn resolve(&self, request: v1::ResolveRequest) -> BoxFuture<'_, Result<v1::ResolveResponse, CallFailure>> {
        async { response(self.reservations().resolve(request).await) }.boxed()
    }

    fn lookup(&self, request: v1::LookupRequest) -> BoxFuture<'_, Result<v1::LookupResponse, CallFailure>> {
        async { response(self.reservations().lookup(request).await) }.boxed()
    }
}

fn response<T>(answer: Result<Response<T>, Status>) -> Result<T, CallFailure> {
    answer.map(Response::into_inner).map_err(|status| {
        let is_refused =
            [Code::InvalidArgument, Code::PermissionDenied, Code::Unauthenticated, Code::FailedPrecondition];
        CallFailure::of(&error_code(&status), status.message().to_owned(), !is_refused.contains(&status.code()))
    })
}
