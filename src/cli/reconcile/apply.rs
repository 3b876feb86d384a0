//! Applies a plan: checks the whole file, then carries out its lines `complete` and `release`.
//!
//! Nothing is kept between runs. Each looks up every key again, and finds the lines that are done.

use std::path::Path;
use std::time::Duration;

use anyhow::anyhow;
use futures_util::future::join_all;
use holdfast_client::proto::v1;

use super::lines;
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

    /// Carries out lines until none is left, or the limit of changes is reached.
    pub(super) async fn apply(&mut self, store: &Store, signature: &v1::Signature) -> Result<(), CommandError> {
        loop {
            let room =
                limits::MAX_RECONCILED_CHANGES.saturating_sub(self.progress.changed).min(limits::RECONCILE_CALLS);
            let batch =
                std::iter::from_fn(|| self.changes.pop().transpose()).take(room).collect::<Result<Vec<_>, _>>()?;
            if batch.is_empty() {
                return Ok(());
            }
            // All lines of a batch end before a failure is returned, so that the report has every change.
            let results = join_all(batch.iter().map(|(_, (_, line))| self.carry_out(store, line, signature))).await;
            let mut failure = None;
            for ((key, (number, line)), result) in batch.iter().zip(results) {
                match result.map(|applied| self.progress.add(*number, line, applied)) {
                    Ok(Some(reason)) => output::emit_stderr(&format!("line {number}: {key} is skipped: {reason}")),
                    Ok(None) => {}
                    Err(error) => failure = failure.or(Some(error)),
                }
            }
            failure.map_or(Ok(()), Err)?;
        }
    }

    async fn carry_out(&self, store: &Store, line: &Line, signature: &v1::Signature) -> Result<Applied, CommandError> {
        let until = clock::monotonic().plus(RESPONSE_TIMEOUT);
        while clock::monotonic() < until {
            match step::next(line, &store.look_up(&line.key).await?, &self.binding) {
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
