//! Fills a group with whole tables, so that a measurement gets a store of production size in minutes. A node never does
//! this: the rows pass neither the log nor the state machine.

use rocksdb::{IngestExternalFileOptions, SstFileWriter};

use super::{GroupStore, StoreError, snapshot_dirs};
use crate::base::limits;

impl GroupStore {
    /// Adds rows, whose keys have to ascend, to the lowest level that has no row in their range.
    ///
    /// # Errors
    /// If the keys do not ascend, or the disk fails or is full.
    pub fn bulk_load(&self, rows: impl Iterator<Item = (Vec<u8>, Vec<u8>)>) -> Result<(), StoreError> {
        let directory = self.inner.snapshots.create_export_dir(self.id())?;
        let path = snapshot_dirs::file_path(&directory, 0);
        let options = self.inner.options.state();
        let mut moving = IngestExternalFileOptions::default();
        moving.set_move_files(true);
        let mut rows = rows.peekable();
        while rows.peek().is_some() {
            self.inner.require_free_space(limits::SNAPSHOT_FILE_BYTES)?;
            let mut table = SstFileWriter::create(&options);
            table.open(&path)?;
            while table.file_size() < limits::SNAPSHOT_FILE_BYTES
                && let Some((key, value)) = rows.next()
            {
                table.put(key, value)?;
            }
            table.finish()?;
            self.inner.db.ingest_external_file_cf_opts(&self.family()?, &moving, vec![&path])?;
        }
        snapshot_dirs::remove_dir(&directory)
    }
}
