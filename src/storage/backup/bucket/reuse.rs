//! Finds the tables that a backup need not send: those of earlier backups, and those with a receipt of an unfinished run.
//!
//! A list shows that an object exists, not that it can be read. A lifecycle rule may have archived it, its encryption key
//! may be disabled, or it was overwritten. Every later backup would inherit such a table, and be called complete.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::ObjectStoreExt as _;
use object_store::path::Path;
use sha2::{Digest as _, Sha256};

use super::index::{StoredFile, backup_name, decode, run_of};
use super::{Bucket, BucketError, DATA, RUNNING, SENT};
use crate::base::limits;
use crate::storage::backup::hex;

/// The size of every object with data, and when it was written, by the clock of the provider.
pub(super) struct DataListing(BTreeMap<String, (u64, DateTime<Utc>)>);

impl DataListing {
    /// An object of the file that is absent or has another size.
    pub(super) fn missing_object(&self, stored: &StoredFile) -> Option<String> {
        let size = |object: &String| self.0.get(object).map(|(bytes, _)| *bytes);
        stored.objects().find(|(object, bytes)| size(object) != Some(*bytes)).map(|(object, _)| object)
    }

    /// When an object of the file was last written.
    pub(super) fn written_at(&self, stored: &StoredFile) -> DateTime<Utc> {
        stored.objects().filter_map(|(object, _)| self.0.get(&object).map(|(_, at)| *at)).max().unwrap_or_default()
    }
}

/// A table in the bucket.
pub(super) struct KnownTable {
    pub(super) stored: StoredFile,
    pub(super) written_at: DateTime<Utc>,
    /// It may have been written after its index or receipt. That is also so in a copy of the bucket.
    may_have_changed: bool,
}

impl Bucket {
    pub(super) fn list_data(&self) -> Result<DataListing, BucketError> {
        let objects = self.list(DATA)?.into_iter();
        Ok(DataListing(objects.map(|object| (object.location.into(), (object.size, object.last_modified))).collect()))
    }

    /// The intact receipts, each with the time at which it was written.
    pub(super) fn receipts(&self) -> Result<Vec<(StoredFile, DateTime<Utc>)>, BucketError> {
        let listed = self.list(SENT)?.into_iter().filter(|object| run_of(&object.location).is_some());
        let reads = stream::iter(listed).map(|object| async move {
            let bytes = self.unless_unreadable(self.fetch(object.location.as_ref()).await)?;
            let stored = bytes.and_then(|bytes| decode::<StoredFile>(&bytes));
            Ok::<_, BucketError>(stored.map(|stored| (stored, object.last_modified)))
        });
        let read: Vec<_> = self.runtime.block_on(reads.buffered(limits::BUCKET_SMALL_REQUESTS).try_collect())?;
        Ok(read.into_iter().flatten().collect())
    }

    /// The readable tables of these backups and of unfinished runs, by their ids.
    pub(super) fn reusable_tables(&self, backups: &[String]) -> Result<BTreeMap<String, KnownTable>, BucketError> {
        let mut tables = self.listed_tables(backups)?;
        let mut unreadable = Vec::new();
        for (whole, requests) in [(false, limits::BUCKET_SMALL_REQUESTS), (true, limits::BUCKET_REQUESTS)] {
            let chosen = tables.iter().filter(|(_, table)| table.may_have_changed == whole);
            let checks = stream::iter(chosen).map(|(id, table)| async move {
                (id, if whole { self.verify(&table.stored).await } else { self.probe(&table.stored).await })
            });
            let mut checks = checks.buffer_unordered(requests);
            while let Some((id, checked)) = self.runtime.block_on(checks.next()) {
                match checked {
                    Err(error) if self.is_outage(&error) => return Err(error),
                    Err(error) => unreadable.push((id.clone(), error)),
                    Ok(()) => {}
                }
            }
        }
        if let Some((_, error)) = unreadable.first() {
            (self.warn)(&format!(
                "earlier backups cannot be restored, because {} of their tables cannot be read. This backup does not rely \
                 on those. The first: {error}",
                unreadable.len()
            ));
        }
        for (id, _) in &unreadable {
            tables.remove(id);
        }
        Ok(tables)
    }

    /// The newest copy of each table whose objects are all listed.
    fn listed_tables(&self, backups: &[String]) -> Result<BTreeMap<String, KnownTable>, BucketError> {
        // A run with an index may be pruning, and one of 0.5.0 deletes tables that have only a receipt. The marks are
        // read before the data, so that the listing lacks what a run without a mark has deleted.
        let marks = self.list(RUNNING)?;
        let may_be_pruning =
            marks.iter().filter_map(|mark| run_of(&mark.location)).any(|run| backups.contains(&backup_name(run)));
        let receipts = if may_be_pruning { Vec::new() } else { self.receipts()? };
        let listing = self.list_data()?;
        let mut tables = BTreeMap::new();
        let mut add = |stored: StoredFile, may_have_changed: bool| {
            if let Some(id) = stored.table_id.clone()
                && tables.len() < limits::MAX_KNOWN_TABLES
                && listing.missing_object(&stored).is_none()
            {
                let written_at = listing.written_at(&stored);
                tables.entry(id).or_insert(KnownTable { stored, written_at, may_have_changed });
            }
        };
        // Providers count whole seconds. Nearly every table has the time of its receipt, and few that of their index.
        for (stored, recorded_at) in receipts.into_iter().rev() {
            let may_have_changed = listing.written_at(&stored) > recorded_at;
            add(stored, may_have_changed);
        }
        let recorded: BTreeMap<String, _> =
            self.list_top()?.into_iter().map(|object| (object.location.into(), object.last_modified)).collect();
        for backup in backups.iter().rev() {
            let Some(index) = self.unless_unreadable(self.index(backup))? else { continue };
            // A backup without an origin has reused its tables unchecked, so its index can be newer than the damage.
            let is_unchecked = index.manifest.origin.is_none();
            for stored in index.files {
                let may_have_changed =
                    is_unchecked || recorded.get(backup).is_none_or(|at| listing.written_at(&stored) >= *at);
                add(stored, may_have_changed);
            }
        }
        Ok(tables)
    }

    /// Reads one byte of each object. To read them all would download the whole store at every backup.
    async fn probe(&self, stored: &StoredFile) -> Result<(), BucketError> {
        for (object, _) in stored.objects() {
            let path = Path::from(object);
            self.retry(|| self.store.get_range(&path, 0..1)).await?;
        }
        Ok(())
    }

    async fn verify(&self, stored: &StoredFile) -> Result<(), BucketError> {
        let mut sum = Sha256::new();
        for (object, _) in stored.objects() {
            sum.update(self.fetch(&object).await?);
        }
        if hex(sum) == stored.file.sha256 { Ok(()) } else { Err(self.damaged_file(stored)) }
    }

    pub(super) fn damaged_file(&self, stored: &StoredFile) -> BucketError {
        BucketError::Damaged(self.url_of(&format!("{DATA}/{}.*", stored.source)))
    }

    fn unless_unreadable<T>(&self, read: Result<T, BucketError>) -> Result<Option<T>, BucketError> {
        match read {
            Err(error) if self.is_outage(&error) => Err(error),
            read => Ok(read.ok()),
        }
    }

    /// Whether the failure says nothing about the object.
    fn is_outage(&self, error: &BucketError) -> bool {
        matches!(error, BucketError::Provider(cause) if self.provider.is_transient(cause))
    }
}
