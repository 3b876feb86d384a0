//! Stores a partial archive of a node as a whole backup, with the tables of earlier ones.

use std::collections::BTreeMap;
use std::io::{self, Read};

use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use tokio::task::JoinSet;

use super::index::{BackupIndex, StoredFile, backup_name, run_name};
use super::{Bucket, BucketError, DATA, RUNNING};
use crate::base::limits;
use crate::storage::backup::partial::PartialManifest;
use crate::storage::backup::{MANIFEST, Manifest, hex, is_data_file};

/// A backup that is being made. While it exists, no other run prunes. Dropping it blocks.
pub struct BackupRun {
    pub(super) bucket: Bucket,
    pub(super) name: String,
    /// The backups that existed when it began, the oldest first.
    pub(super) earlier: Vec<String>,
    /// The tables that the bucket has, by their ids.
    known: BTreeMap<String, StoredFile>,
}

/// A backup that is complete.
pub struct StoredBackup {
    /// What names it in a restore.
    pub url: String,
    /// It has all files.
    pub manifest: Manifest,
    /// Bytes of the files that the bucket lacked.
    pub sent_bytes: u64,
}

type Uploads = JoinSet<Result<(), BucketError>>;

impl BackupRun {
    /// Marks a run in the bucket, and then finds the tables of earlier backups whose objects are all there.
    ///
    /// # Errors
    /// If the provider fails.
    pub fn begin(bucket: Bucket, unix_ms: u64, random: u32) -> Result<Self, BucketError> {
        let name = run_name(unix_ms, random);
        bucket.runtime.block_on(bucket.put_verified(&mark_of(&name), Bytes::from_static(b"\n")))?;
        let mut run = Self { bucket, name, earlier: Vec::new(), known: BTreeMap::new() };
        let sizes = run.object_sizes()?;
        run.earlier = run.bucket.backups()?;
        for backup in run.earlier.iter().rev() {
            let index = match run.bucket.index(backup) {
                Err(BucketError::Missing(_) | BucketError::Damaged(_)) => continue,
                index => index?,
            };
            for stored in index.files.into_iter().filter(|stored| missing_object(stored, &sizes).is_none()) {
                if let Some(id) = stored.table_id.clone().filter(|_| run.known.len() < limits::MAX_KNOWN_TABLES) {
                    run.known.entry(id).or_insert(stored);
                }
            }
        }
        Ok(run)
    }

    /// The ids of the tables that the node can omit.
    #[must_use]
    pub fn known_tables(&self) -> Vec<String> {
        self.known.keys().cloned().collect()
    }

    /// Once this backup is stored: the URLs of those that another cluster with the same id has made.
    pub(crate) fn unrelated(&self) -> Result<Vec<String>, BucketError> {
        Ok(self.bucket.unrelated_to(&backup_name(&self.name))?.iter().map(|name| self.bucket.url_of(name)).collect())
    }

    /// Stores the files of a partial archive, reads them back, checks that all others exist, and writes the index.
    ///
    /// # Errors
    /// If the archive is incomplete, the provider fails, or an object is gone.
    pub fn store(&self, archive: impl Read) -> Result<StoredBackup, BucketError> {
        let (mut files, PartialManifest { mut sent, mut tables }) =
            self.send_files(archive).inspect_err(|_| drop(self.discard()))?;
        if !files.iter().map(|stored| &stored.file).eq(&std::mem::take(&mut sent.content.files)) {
            return Err(invalid("its files differ from its manifest"));
        }
        let sent_bytes = files.iter().map(|stored| stored.file.bytes).sum();
        files.iter_mut().for_each(|stored| stored.table_id = tables.remove(&stored.file.name));
        for (name, id) in tables {
            let mut stored = self.known.get(&id).cloned().ok_or_else(|| invalid("it lacks a new table"))?;
            stored.file.name = name;
            files.push(stored);
        }
        let sizes = self.object_sizes()?;
        self.require_mark()?;
        if let Some(object) = files.iter().find_map(|stored| missing_object(stored, &sizes)) {
            return Err(BucketError::Missing(self.bucket.url_of(&object)));
        }
        let index = BackupIndex { manifest: sent, files };
        let name = backup_name(&self.name);
        let written =
            self.bucket.runtime.block_on(self.bucket.put_verified(&name, index.encode().map_err(invalid)?.into()));
        // A run that removes the mark after this check finds the index, and keeps its objects.
        if let Err(error) = written.and_then(|()| self.require_mark()) {
            self.bucket.delete(vec![name.into()])?;
            return Err(error);
        }
        Ok(StoredBackup { url: self.bucket.url_of(&name), manifest: index.into_manifest(), sent_bytes })
    }

    fn send_files(&self, archive: impl Read) -> Result<(Vec<StoredFile>, PartialManifest), BucketError> {
        let mut archive = tar::Archive::new(archive);
        let mut uploads = Uploads::new();
        let mut files = Vec::new();
        let mut manifest = None;
        for entry in archive.entries().map_err(BucketError::Archive)? {
            let entry = entry.map_err(BucketError::Archive)?;
            let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
            if name == MANIFEST {
                let text = io::BufReader::new(entry.take(limits::MAX_BACKUP_MANIFEST_BYTES as u64));
                manifest = Some(serde_json::from_reader(text).map_err(invalid)?);
            } else if is_data_file(&name) {
                files.push(self.send_file(StoredFile::new(&self.name, name, entry.size()), entry, &mut uploads)?);
            }
        }
        io::copy(&mut archive.into_inner(), &mut io::sink()).map_err(BucketError::Archive)?;
        self.wait_for(&mut uploads, 0)?;
        Ok((files, manifest.ok_or_else(|| invalid("it has no manifest"))?))
    }

    fn send_file(
        &self,
        mut stored: StoredFile,
        mut file: impl Read,
        uploads: &mut Uploads,
    ) -> Result<StoredFile, BucketError> {
        let mut sum = Sha256::new();
        for (object, bytes) in stored.objects() {
            self.wait_for(uploads, limits::BUCKET_REQUESTS - 1)?;
            let mut part = vec![0; bytes as usize];
            file.read_exact(&mut part).map_err(BucketError::Archive)?;
            sum.update(&part);
            let bucket = self.bucket.clone();
            uploads.spawn_on(async move { bucket.put_verified(&object, part.into()).await }, &self.bucket.runtime);
        }
        stored.file.sha256 = hex(sum);
        Ok(stored)
    }

    /// Waits until at most `left` uploads run.
    fn wait_for(&self, uploads: &mut Uploads, left: usize) -> Result<(), BucketError> {
        while uploads.len() > left
            && let Some(ended) = self.bucket.runtime.block_on(uploads.join_next())
        {
            ended.map_err(object_store::Error::from)??;
        }
        Ok(())
    }

    /// Only a complete backup prunes, so runs that keep failing would fill the bucket.
    fn discard(&self) -> Result<(), BucketError> {
        let sent = self.bucket.list(&format!("{DATA}/{}", self.name))?;
        self.bucket.delete(sent.into_iter().map(|object| object.location).collect())
    }

    fn object_sizes(&self) -> Result<BTreeMap<String, u64>, BucketError> {
        Ok(self.bucket.list(DATA)?.into_iter().map(|object| (object.location.into(), object.size)).collect())
    }

    fn require_mark(&self) -> Result<(), BucketError> {
        match self.bucket.read(&mark_of(&self.name)) {
            Err(BucketError::Missing(_)) => Err(BucketError::Revoked),
            read => read.map(drop),
        }
    }
}

impl Drop for BackupRun {
    fn drop(&mut self) {
        // A mark that stays is removed by a later run.
        let _ = self.bucket.delete(vec![mark_of(&self.name).into()]);
    }
}

fn mark_of(run: &str) -> String {
    format!("{RUNNING}/{run}")
}

fn missing_object(stored: &StoredFile, sizes: &BTreeMap<String, u64>) -> Option<String> {
    stored.objects().find(|(object, bytes)| sizes.get(object) != Some(bytes)).map(|(object, _)| object)
}

fn invalid(why: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> BucketError {
    BucketError::Archive(io::Error::other(why))
}
