//! Applies a plan: checks the whole file, then carries out its lines `complete` and `release`.
//!
//! Nothing is kept between runs. Each looks up every key again, and finds the lines that are done.

use std::cell::RefCell;
use std::path::Path;
use std::time::Duration;

use anyhow::anyhow;
use futures_util::{StreamExt as _, stream};
use holdfast_client::proto::v1;

use super::lines;
use super::pacer::Pacer;
use super::sorter::{Sorted, Sorter};
use super::store::Store;
use crate::base::{clock, limits};
use crate::cli::client::RESPONSE_TIMEOUT;
use crate::cli::exit::CommandError;
use crate::cli::output;
use crate::reports::reconciliation::BadLine;
use crate::reports::reconciliation::plan::{Action, Binding, Line, PlanFile};
use crate::reports::reconciliation::step::{self, Step};
use crate::reports::reconciliation::summary::{Applied, Progress};

/// Interval at which a seal is looked up until its lease has expired.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A valid plan.
pub(super) struct Plan {
    /// What it was made for.
    pub(super) binding: Binding,
    /// What became of its lines so far.
    pub(super) progress: Progress,
    /// The lines `complete` and `release`, with their numbers in the file.
    changes: Sorted<(u64, Line)>,
    releases: u64,
    is_confirmed: bool,
}

impl Plan {
    /// Reads and checks a plan. `confirmed` is the number of releases that the operator has confirmed.
    pub(super) fn read(path: &Path, confirmed: Option<u64>) -> Result<Self, CommandError> {
        let (mut parser, mut unchecked) = (PlanFile::default(), Sorter::new(limits::SORTED_RUN_BYTES));
        let (mut progress, mut releases) = (Progress::default(), 0);
        lines::read(path, |number, text| {
            let Some(entry) = parser.push(number, text).map_err(|bad| lines::refuse(path, &bad))? else {
                return Ok(());
            };
            let (_, line) = &entry;
            progress.unprotected += u64::from(line.leaves_unprotected());
            match line.action {
                Action::Compensate | Action::Look => progress.for_people += 1,
                Action::Complete | Action::Release => {
                    progress.waiting += 1;
                    releases += u64::from(line.action == Action::Release);
                    unchecked.push(&line.key, &entry)?;
                }
            }
            Ok(())
        })?;
        let binding = parser.finish().map_err(|bad| lines::refuse(path, &bad))?;
        if let Some(confirmed) = confirmed.filter(|confirmed| *confirmed != releases) {
            let why = anyhow!("--confirm-releases is {confirmed}, and the plan has {releases}: read it again");
            return Err(CommandError::usage(why));
        }
        let (mut unchecked, mut changes) = (unchecked.finish()?, Sorter::new(limits::SORTED_RUN_BYTES));
        while let Some((key, (number, line))) = unchecked.pop()? {
            if unchecked.next_key() == Some(key.as_str()) {
                let why = format!("another line also changes the key {key}: keep one");
                return Err(lines::refuse(path, &BadLine { number, why }));
            }
            changes.push(&key, &(number, line))?;
        }
        Ok(Self { binding, progress, changes: changes.finish()?, releases, is_confirmed: confirmed.is_some() })
    }

    /// Carries out all lines. After a failure no further one is begun, but those that have begun end, so that the report has
    /// every change.
    pub(super) async fn apply(&mut self, store: &Store, signature: &v1::Signature) -> Result<(), CommandError> {
        let (failure, total) = (RefCell::new(None), self.progress.waiting);
        let rules = Rules { binding: &self.binding, releases: self.releases, is_confirmed: self.is_confirmed };
        let lines = std::iter::from_fn(|| failure.borrow().is_none().then(|| self.changes.pop().transpose()).flatten());
        let results = stream::iter(lines).map(async |entry| {
            let (_, (number, line)) = entry?;
            Ok((number, rules.carry_out(store, &line, signature).await, line))
        });
        let each = |(number, result, line): (u64, Result<Applied, CommandError>, Line)| {
            match result.map(|applied| self.progress.add(number, &line, applied)) {
                Ok(Some(reason)) => output::emit_stderr(&format!("line {number}: {} is skipped: {reason}", line.key)),
                Ok(None) => {}
                Err(error) => drop(failure.borrow_mut().get_or_insert(error)),
            }
            Ok(())
        };
        Pacer::new().drain("applying", total, results.buffered(limits::SEAL_CALLS), each).await?;
        failure.take().map_or(Ok(()), Err)
    }
}

/// What the lines of a plan are checked against.
struct Rules<'a> {
    binding: &'a Binding,
    releases: u64,
    is_confirmed: bool,
}

impl Rules<'_> {
    async fn carry_out(&self, store: &Store, line: &Line, signature: &v1::Signature) -> Result<Applied, CommandError> {
        let until = clock::monotonic().plus(RESPONSE_TIMEOUT);
        while clock::monotonic() < until {
            match step::next(line, &store.look_up(&line.key).await?, self.binding) {
                Step::Done => return Ok(Applied::AlreadyDone),
                Step::Skip(reason) => return Ok(Applied::Skipped(reason)),
                Step::Wait => tokio::time::sleep(POLL_INTERVAL).await,
                Step::Seal => {
                    if let Err(reason) = store.seal(&line.key).await? {
                        return Ok(Applied::Skipped(reason));
                    }
                }
                Step::Resolve(_, None) if !self.is_confirmed => {
                    return Ok(Applied::Skipped(format!(
                        "a retry would run: set --confirm-releases {}",
                        self.releases
                    )));
                }
                Step::Resolve(grant, response) => {
                    let change = store.resolve(&line.key, grant, response, signature).await?;
                    return Ok(change.map_or_else(Applied::Skipped, |()| Applied::Changed));
                }
            }
        }
        Err(CommandError::unavailable(anyhow!("sealing {} takes too long: apply the plan again", line.key)))
    }
}
