//! Removes old backups, and every object that no backup needs.
//!
//! A run writes its mark before it reads any index, and prunes only while its mark is the only one. So a run that
//! begins after the last check finds only indexes that stay, and none of its own objects is a candidate. Time decides
//! only when the mark of an idle run is removed; that run then fails.

use std::collections::BTreeSet;

use object_store::path::Path;

use super::index::{StoredFile, backup_name, is_run};
use super::{BackupRun, BucketError, DATA, RUNNING};

/// The result of pruning.
#[derive(Debug, PartialEq, Eq)]
pub struct Pruned {
    /// The number of backups that were removed.
    pub backups: usize,
    /// The URL of the mark of another run, because of which objects are left for a later one.
    pub deferred_by: Option<String>,
}

impl BackupRun {
    /// Leaves `keep` backups of a cluster, with that of this run. Another run counts as killed if it had stored nothing
    /// for `idle_ms` when this one began, by the clock of the provider.
    ///
    /// # Errors
    /// If the provider fails, or an index is damaged, so that it is unknown which objects it needs.
    pub fn prune(self, cluster_id: &str, keep: usize, idle_ms: i64) -> Result<Pruned, BucketError> {
        if let Some(other) = self.other_run(idle_ms)? {
            return Ok(Pruned { backups: 0, deferred_by: Some(other) });
        }
        let backups = self.remove_indexes(cluster_id, keep)?;
        let objects = self.bucket.list(DATA)?.into_iter().map(|object| object.location);
        let mut unused: BTreeSet<Path> = objects.filter(|path| run_of(path).is_some()).collect();
        let deferred_by = self.other_run(idle_ms)?;
        if deferred_by.is_none() {
            for backup in self.bucket.backups()? {
                for (object, _) in self.bucket.index(&backup)?.files.iter().flat_map(StoredFile::objects) {
                    unused.remove(&object.into());
                }
            }
            self.bucket.delete(unused.into_iter().collect())?;
        }
        Ok(Pruned { backups, deferred_by })
    }

    fn remove_indexes(&self, cluster_id: &str, keep: usize) -> Result<usize, BucketError> {
        let mut older = Vec::new();
        // A backup that has ended meanwhile may be newer than this one, whatever the clocks say.
        for backup in self.bucket.backups()?.into_iter().filter(|backup| self.earlier.contains(backup)) {
            let manifest = self.bucket.index(&backup)?.manifest;
            if manifest.content.cluster_id == cluster_id {
                older.push((Path::from(backup), manifest));
            }
        }
        let mut older = self.bucket.index(&backup_name(&self.name))?.manifest.divide(older).own;
        let count = older.len().saturating_sub(keep.saturating_sub(1));
        older.truncate(count);
        self.bucket.delete(older)?;
        Ok(count)
    }

    /// Removes the marks of killed runs, and returns the URL of any other.
    fn other_run(&self, idle_ms: i64) -> Result<Option<String>, BucketError> {
        let marks = self.bucket.list(RUNNING)?;
        let own = marks.iter().find(|mark| run_of(&mark.location) == Some(&self.name)).ok_or(BucketError::Revoked)?;
        for mark in &marks {
            let Some(run) = run_of(&mark.location).filter(|run| *run != self.name) else { continue };
            let sent = self.bucket.list(&format!("{DATA}/{run}"))?;
            let active_at = sent.iter().map(|object| object.last_modified).fold(mark.last_modified, Ord::max);
            if (own.last_modified - active_at).num_milliseconds() < idle_ms {
                return Ok(Some(self.bucket.url_of(mark.location.as_ref())));
            }
            self.bucket.delete(vec![mark.location.clone()])?;
        }
        Ok(None)
    }
}

/// The run that has written an object or a mark. `None` for what others have put there.
fn run_of(path: &Path) -> Option<&str> {
    path.as_ref().split('/').nth(1).filter(|name| is_run(name))
}
