//! Runs the calls on many keys side by side: shows the progress, pauses after refusals, and gives up at a standstill.

use std::cell::Cell;
use std::pin::pin;
use std::time::Duration;

use anyhow::anyhow;
use futures_util::{Stream, StreamExt as _};

use super::seal_calls::Setback;
use super::store::RETRY_PAUSE;
use crate::base::clock::{self, Monotonic};
use crate::base::humanize::{count, duration};
use crate::base::limits;
use crate::cli::exit::CommandError;
use crate::cli::output;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// What the keys of one pass share.
pub(super) struct Pacer {
    /// When any key was last finished. A deadline for each key would end a run that a rate limit only slows down.
    advanced: Cell<Monotonic>,
    /// Why a key has had to wait since the last line of progress.
    delay: Cell<Option<String>>,
}

impl Pacer {
    pub(super) fn new() -> Self {
        Self { advanced: Cell::new(clock::monotonic()), delay: Cell::new(None) }
    }

    /// Repeats an attempt until it succeeds, or is refused with the returned reason.
    pub(super) async fn retry<T, F: Future<Output = Result<T, Setback>>>(
        &self,
        mut attempt: impl FnMut() -> F,
    ) -> Result<Result<T, String>, CommandError> {
        loop {
            let why = match attempt().await {
                Ok(value) => return Ok(Ok(value)),
                Err(Setback::Refused(why)) => return Ok(Err(why)),
                Err(Setback::Fatal(error)) => return Err(error),
                Err(Setback::Later(why)) => why,
            };
            if clock::monotonic().since(self.advanced.get()) > Duration::from_millis(limits::RECONCILE_PATIENCE_MS) {
                return Err(CommandError::unavailable(anyhow!(
                    "no key was finished for {} ({why}): keep callers out, and run the command again",
                    duration(limits::RECONCILE_PATIENCE_MS)
                )));
            }
            self.delay.set(Some(why));
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Passes the results of up to `total` keys to `each`, and prints the progress on stderr.
    pub(super) async fn drain<T>(
        &self,
        activity: &str,
        total: u64,
        results: impl Stream<Item = Result<T, CommandError>>,
        mut each: impl FnMut(T) -> anyhow::Result<()>,
    ) -> Result<(), CommandError> {
        let (mut results, mut finished, mut due) = (pin!(results), 0, clock::monotonic());
        loop {
            if clock::monotonic() >= due {
                let delay = self.delay.take().map(|why| format!(" (waiting: {why})")).unwrap_or_default();
                output::emit_stderr(&format!("{activity}: {} of {}{delay}", count(finished), count(total)));
                due = clock::monotonic().plus(PROGRESS_INTERVAL);
            }
            let Ok(next) = tokio::time::timeout(RETRY_PAUSE, results.next()).await else { continue };
            let Some(result) = next else { return Ok(()) };
            each(result?)?;
            finished += 1;
            self.advanced.set(clock::monotonic());
        }
    }
}
