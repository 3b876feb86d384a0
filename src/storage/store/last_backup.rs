//! When the last good backup of this node began, in a file of the data directory. Only a metric depends on it, so a file
//! that is missing or damaged counts as no backup.

use super::snapshot_dirs::disk_error;
use super::{Store, StoreError};

const FILE: &str = "last-backup";

impl Store {
    /// Records the time of a backup, in milliseconds since the Unix epoch. Blocks.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn set_last_backup(&self, unix_ms: u64) -> Result<(), StoreError> {
        let path = self.inner.path.join(FILE);
        // A scrape never reads half of the file.
        let temporary = path.with_extension("new");
        let written = std::fs::write(&temporary, format!("{unix_ms}\n"));
        written.and_then(|()| std::fs::rename(&temporary, &path)).map_err(|error| disk_error(&path, &error))
    }

    /// The time of the last backup, if there is one. Blocks.
    #[must_use]
    pub fn last_backup(&self) -> Option<u64> {
        std::fs::read_to_string(self.inner.path.join(FILE)).ok()?.trim_end().parse().ok()
    }
}
