//! The file `runs`: the starts of this node, and what it has seen of other nodes. `peers` gives it its meaning.

use std::sync::{Mutex, PoisonError};

use super::{Store, StoreError, checked_file};
use crate::storage::codec::{self, pb};

const FILE: &str = "runs";

impl pb::RunMark {
    /// Whether a directory with these runs and this end of its log has never been at the mark. `false` if the mark is older
    /// than all of the runs, since nothing shows it then.
    pub(crate) fn is_missing_in(self, runs: &[pb::Run], log_end: u64) -> bool {
        let mut since = runs.iter().skip_while(|run| run.number < self.number);
        let Some(run) = since.next() else { return true };
        let run_end = since.next().map_or(log_end, |next| next.log_start);
        run.number == self.number && (run.id != self.id || run_end < self.log_end)
    }
}

impl Store {
    /// Reads the file. The result is empty if there is none. Blocks.
    ///
    /// # Errors
    /// If the disk fails, or the file is damaged.
    pub fn runs(&self) -> Result<pb::Runs, StoreError> {
        let Some(body) = checked_file::read(&self.inner.path, FILE)? else { return Ok(pb::Runs::default()) };
        Ok(codec::decode_message("the file of runs", body)?)
    }

    /// Replaces the file with what `current` returns once earlier writes have ended, so that the newest state stays.
    /// Blocks until it is synced.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn save_runs(&self, current: impl FnOnce() -> pb::Runs) -> Result<(), StoreError> {
        static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
        let _turn = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
        let runs = current();
        // A node that can expose an outdated member after a power cut also has to know what that one has forgotten.
        self.inner.log.commit_marks().sync();
        checked_file::write(&self.inner.path, FILE, &codec::encode_message(&runs))
    }
}
