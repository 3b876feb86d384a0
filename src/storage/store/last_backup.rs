//! When the last good backup of this node began, in a file of the data directory. Only a metric depends on it, so a file
//! that is missing or damaged counts as no backup. An empty file says that backups are expected, and none has succeeded.

use std::path::Path;
use std::sync::{Mutex, PoisonError};

use super::snapshot_dirs::disk_error;
use super::{Store, StoreError};

const FILE: &str = "last-backup";

/// What the file says.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BackupRecord {
    /// Whether a backup was made or is expected.
    pub(crate) is_expected: bool,
    pub(crate) last_unix_ms: Option<u64>,
}

impl Store {
    /// Records in a data directory that backups are expected. The time of the last one stays. Blocks.
    pub(crate) fn expect_backups_in(directory: &Path) -> Result<(), StoreError> {
        let path = directory.join(FILE);
        let opened = std::fs::File::options().create(true).append(true).open(&path);
        opened.map(drop).map_err(|error| disk_error(&path, &error))
    }

    /// The same for the directory of this store.
    pub(crate) fn expect_backups(&self) -> Result<(), StoreError> {
        Self::expect_backups_in(&self.inner.path).map(|()| self.read_backup_record())
    }

    /// The file at its last reading.
    pub(crate) fn backup_record(&self) -> BackupRecord {
        self.inner.readings.values().backup
    }

    /// Reads the file again, which an operator may have deleted. Blocks.
    pub(super) fn read_backup_record(&self) {
        // Without turns, a reading from before a backup could replace the one after it.
        static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
        let _turn = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
        let record =
            BackupRecord { is_expected: self.inner.path.join(FILE).exists(), last_unix_ms: self.last_backup() };
        self.inner.readings.values().backup = record;
    }

    /// Records the time of a backup, in milliseconds since the Unix epoch. Blocks.
    ///
    /// # Errors
    /// If the disk fails.
    pub(crate) fn set_last_backup(&self, unix_ms: u64) -> Result<(), StoreError> {
        let path = self.inner.path.join(FILE);
        // No reader sees half of the file.
        let temporary = path.with_extension("new");
        let written = std::fs::write(&temporary, format!("{unix_ms}\n"));
        written.and_then(|()| std::fs::rename(&temporary, &path)).map_err(|error| disk_error(&path, &error))?;
        self.read_backup_record();
        Ok(())
    }

    /// The time of the last backup, if there is one. Blocks.
    #[must_use]
    pub(crate) fn last_backup(&self) -> Option<u64> {
        std::fs::read_to_string(self.inner.path.join(FILE)).ok()?.trim_end().parse().ok()
    }
}
