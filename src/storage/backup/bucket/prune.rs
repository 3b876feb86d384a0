//! Removes old backups, and every object that no backup needs.
//!
//! A run writes its mark before it reads any index, and prunes only while its mark is the only one. So a run that
//! begins after the last check finds only indexes and receipts whose objects stay, and none of its own objects is a
//! candidate. Time decides only when the mark of an idle run is removed; that run then fails.

use std::collections::BTreeSet;

use object_store::path::Path;

use super::index::{StoredFile, backup_name, run_of};
use super::{BackupRun, BucketError, DATA, RUNNING, SENT};
use crate::base::limits;

/// The result of pruning.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Pruned {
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
    pub(crate) fn prune(self, cluster_id: &str, keep: usize, idle_ms: i64) -> Result<Pruned, BucketError> {
        if let Some(other) = self.other_run(idle_ms)? {
            return Ok(Pruned { backups: 0, deferred_by: Some(other) });
        }
        let backups = self.remove_indexes(cluster_id, keep)?;
        self.remove_receipts(|_| true)?;
        Ok(Pruned { backups, deferred_by: self.remove_unused(idle_ms)? })
    }

    /// Removes what unfinished runs have sent and no run can reuse, and all of the older ones if they are too many. Only
    /// a complete backup prunes, so runs that keep failing would fill the bucket without this.
    pub(super) fn limit_unfinished(&self) -> Result<(), BucketError> {
        let objects = self.bucket.list(DATA)?;
        let mut unfinished: BTreeSet<&str> = objects.iter().filter_map(|object| run_of(&object.location)).collect();
        for backup in self.bucket.backups()? {
            for stored in self.bucket.index(&backup)?.files {
                unfinished.remove(stored.source.split('/').next().unwrap_or_default());
            }
        }
        if unfinished.len() > limits::MAX_UNFINISHED_BACKUPS {
            (self.bucket.warn)(&format!(
                "{} backups have not finished, and the tables of the older ones are removed: find out what ends them",
                unfinished.len()
            ));
            let kept: Vec<&str> = unfinished.into_iter().rev().take(limits::MAX_UNFINISHED_BACKUPS / 2).collect();
            self.remove_receipts(|run| !kept.contains(&run))?;
            // A job that is killed and started again at once always finds a recent mark, so none is waited for.
            self.remove_unused(i64::MIN)?;
        } else if !unfinished.is_empty() {
            self.remove_unused(limits::BUCKET_RUN_IDLE_MS)?;
        }
        Ok(())
    }

    /// Removes the receipts of the chosen runs. Their objects stay, so a run that counts on them is not harmed.
    pub(super) fn remove_receipts(&self, is_chosen: impl Fn(&str) -> bool) -> Result<(), BucketError> {
        let receipts = self.bucket.list(SENT)?.into_iter().map(|object| object.location);
        self.bucket.delete(receipts.filter(|path| run_of(path).is_some_and(&is_chosen)).collect())
    }

    /// Removes the objects that no index and no receipt names, or returns the URL of the mark of another run.
    fn remove_unused(&self, idle_ms: i64) -> Result<Option<String>, BucketError> {
        let objects = self.bucket.list(DATA)?.into_iter().map(|object| object.location);
        let mut unused: BTreeSet<Path> = objects.filter(|path| run_of(path).is_some()).collect();
        if let Some(other) = self.other_run(idle_ms)? {
            return Ok(Some(other));
        }
        let mut keep = |stored: &StoredFile| {
            for (object, _) in stored.objects() {
                unused.remove(&Path::from(object));
            }
        };
        self.bucket.receipts()?.iter().for_each(|(stored, _)| keep(stored));
        for backup in self.bucket.backups()? {
            self.bucket.index(&backup)?.files.iter().for_each(&mut keep);
        }
        self.bucket.delete(unused.into_iter().collect())?;
        Ok(None)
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
