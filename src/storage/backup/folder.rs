//! A folder of backups, of which the newest are kept. A file gets its name only when it is verified, and older ones are
//! removed after that, so a run that fails or is killed leaves the earlier backups as they were.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use chrono::{DateTime, NaiveDateTime};

use super::Unrelated;
use super::reader::{manifest_of, stored_manifest_of};
use crate::base::clock;

/// The name of a backup, with the time at which it began.
const NAME: &str = "holdfast-%Y%m%dT%H%M%S%.3fZ.tar";
/// The beginning of the name of a backup that is being written. The next run removes one that a killed run has left.
const PARTIAL: &str = "holdfast.partial-";

/// A folder that this process has locked. Dropping it removes an unfinished backup.
#[derive(Debug)]
pub(crate) struct BackupFolder {
    path: PathBuf,
    lock: File,
    partial: PathBuf,
}

impl BackupFolder {
    /// Opens the folder, and creates it if it does not exist.
    ///
    /// # Errors
    /// If the disk fails, or another backup is being written there.
    pub(crate) fn lock(path: &Path) -> io::Result<Self> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
        let lock = File::open(path)?;
        match lock.try_lock() {
            Err(TryLockError::WouldBlock) => Err(io::Error::other("another backup is being written there")),
            // Some network file systems cannot lock a folder. Of two runs at once, the first then loses its file.
            Ok(()) | Err(TryLockError::Error(_)) => {
                let partial = path.join(format!("{PARTIAL}{}", clock::wall_since_epoch().as_nanos()));
                Ok(Self { path: path.to_owned(), lock, partial })
            }
        }
    }

    /// The path of the unfinished backup.
    #[must_use]
    pub(crate) fn partial(&self) -> &Path {
        &self.partial
    }

    /// Creates the unfinished backup, for its owner only.
    ///
    /// # Errors
    /// If the disk fails.
    pub(crate) fn create(&self) -> io::Result<File> {
        for name in names_in(&self.path)?.iter().filter(|name| name.starts_with(PARTIAL)) {
            fs::remove_file(self.path.join(name))?;
        }
        File::options().write(true).create_new(true).mode(0o600).open(self.partial())
    }

    /// Gives the unfinished backup its name, and removes the oldest others, so that `keep` are left. Files with other
    /// names stay, and so do the backups of other clusters, and files that are no complete backups. Returns the path, and the number of removed files.
    ///
    /// # Errors
    /// If the disk fails.
    pub(crate) fn finish(self, created_unix_ms: u64, keep: usize) -> io::Result<(PathBuf, usize)> {
        let created = i64::try_from(created_unix_ms).ok().and_then(DateTime::from_timestamp_millis);
        let name = created.unwrap_or_default().format(NAME).to_string();
        fs::rename(self.partial(), self.path.join(&name))?;
        self.lock.sync_all()?;
        let new = self.path.join(name);
        let unrelated = unrelated_to(&new)?;
        let cluster_of = |backup: &Path| manifest_of(backup).map(|manifest| manifest.cluster_id);
        let cluster = cluster_of(&new);
        let mut others = backups_in(&self.path)?;
        others.retain(|other| !unrelated.backups.contains(other));
        // The new one is kept also if the clock was set back.
        others.retain(|other| *other != new && cluster_of(other).is_some_and(|of| Some(of) == cluster));
        others.truncate(others.len().saturating_sub(keep.saturating_sub(1)));
        others.iter().try_for_each(fs::remove_file)?;
        Ok((new, others.len()))
    }
}

/// The files in a folder that [`BackupFolder`] has named, the oldest first.
///
/// # Errors
/// If the folder cannot be read.
pub fn backups_in(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let mut names = names_in(folder)?;
    names.retain(|name| NaiveDateTime::parse_from_str(name, NAME).is_ok());
    names.sort_unstable();
    Ok(names.iter().map(|name| folder.join(name)).collect())
}

/// The backups beside this one that another cluster with the same id has made, the oldest first.
pub(crate) fn unrelated_to(backup: &Path) -> io::Result<Unrelated<PathBuf>> {
    let Some((folder, manifest)) = backup.parent().zip(stored_manifest_of(backup)) else {
        return Ok(Unrelated::default());
    };
    let others = backups_in(folder)?.into_iter().filter(|other| other != backup);
    let others = others.filter_map(|other| stored_manifest_of(&other).map(|manifest| (other, manifest)));
    Ok(manifest.divide(others.collect()).unrelated)
}

fn names_in(folder: &Path) -> io::Result<Vec<String>> {
    fs::read_dir(folder)?.map(|entry| Ok(entry?.file_name().into_string().unwrap_or_default())).collect()
}

impl Drop for BackupFolder {
    fn drop(&mut self) {
        // There is none after `finish`.
        let _ = fs::remove_file(self.partial());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::backup::writer::write_end;

    fn names(path: &Path) -> Vec<String> {
        let mut names: Vec<_> =
            fs::read_dir(path).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    fn back_up_cluster(path: &Path, cluster_id: &str, created_unix_ms: u64, keep: usize) -> usize {
        let manifest = serde_json::json!({
            "format": 1, "program": "", "cluster_id": cluster_id, "region": "eu", "node_id": 1,
            "created_unix_ms": created_unix_ms, "positions": [], "files": [],
        });
        let mut archive = Vec::new();
        write_end(&serde_json::from_value::<crate::storage::backup::Manifest>(manifest).unwrap(), &mut archive)
            .unwrap();
        let folder = BackupFolder::lock(path).unwrap();
        fs::write(folder.partial(), archive).unwrap();
        folder.finish(created_unix_ms, keep).unwrap().1
    }

    fn back_up(path: &Path, hour: u64, keep: usize) -> usize {
        back_up_cluster(path, "a", hour * 3_600_000, keep)
    }

    #[test]
    fn only_complete_backups_count() {
        let place = tempfile::tempdir().unwrap();
        back_up(place.path(), 1, 2);
        let whole = fs::read(place.path().join("holdfast-19700101T010000.000Z.tar")).unwrap();
        for (hour, bytes) in [(2, 0), (3, 600)] {
            fs::write(place.path().join(format!("holdfast-19700101T0{hour}0000.000Z.tar")), &whole[..bytes]).unwrap();
        }
        assert_eq!([4, 5].map(|hour| back_up(place.path(), hour, 2)), [0, 1]);
    }

    #[test]
    fn the_newest_backups_and_all_other_files_stay() {
        let place = tempfile::tempdir().unwrap();
        fs::write(place.path().join("holdfast-before-upgrade.tar"), "").unwrap();
        let removed: Vec<usize> = [5, 6, 7, 1].into_iter().map(|hour| back_up(place.path(), hour, 2)).collect();
        assert_eq!(removed, [0, 0, 1, 1]);
        let kept =
            ["holdfast-19700101T010000.000Z.tar", "holdfast-19700101T070000.000Z.tar", "holdfast-before-upgrade.tar"];
        assert_eq!(names(place.path()), kept);
    }

    #[test]
    fn backups_of_another_cluster_stay() {
        let place = tempfile::tempdir().unwrap();
        let removed = [(1, "a"), (2, "b"), (3, "b")].map(|(created, id)| back_up_cluster(place.path(), id, created, 1));
        assert_eq!(removed, [0, 0, 1]);
    }

    #[test]
    fn a_run_that_fails_changes_nothing_and_only_one_runs() {
        let place = tempfile::tempdir().unwrap();
        back_up(place.path(), 1, 1);
        let before = names(place.path());
        fs::write(place.path().join(PARTIAL), "of a killed run").unwrap();
        let folder = BackupFolder::lock(place.path()).unwrap();
        assert_eq!(folder.create().unwrap().metadata().unwrap().len(), 0);
        assert!(BackupFolder::lock(place.path()).is_err_and(|error| error.to_string().contains("another backup")));
        assert!(folder.partial().exists());
        drop(folder);
        assert_eq!(names(place.path()), before);
    }
}
