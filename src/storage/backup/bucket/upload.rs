//! Stores a partial archive of a node as a whole backup, with the tables of earlier ones.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use tokio::task::JoinSet;

use super::index::{BackupIndex, StoredFile, backup_name, encode, run_name};
use super::reuse::KnownTable;
use super::{Bucket, BucketError, RUNNING, SENT};
use crate::base::limits;
use crate::storage::backup::Unrelated;
use crate::storage::backup::partial::{PartialManifest, TAIL_BYTES, table_id};
use crate::storage::backup::{MANIFEST, Manifest, hex, is_data_file};

/// A backup that is being made. While it exists, no other run prunes. Dropping it blocks.
pub(crate) struct BackupRun {
    pub(super) bucket: Bucket,
    pub(super) name: String,
    /// The backups that existed when it began, the oldest first.
    pub(super) earlier: Vec<String>,
    /// The tables that the bucket has, by their ids.
    known: BTreeMap<String, KnownTable>,
}

/// A backup that is complete.
pub(crate) struct StoredBackup {
    /// What names it in a restore.
    pub url: String,
    /// It has all files.
    pub manifest: Manifest,
    /// Bytes of the files that the bucket lacked.
    pub sent_bytes: u64,
}

type Uploads = JoinSet<Result<(), BucketError>>;

/// What the uploads of one file share. The last one that succeeds writes the receipt.
struct FileProgress {
    run: String,
    objects_left: AtomicUsize,
    /// Set for a table, before the upload of its last object begins.
    receipt: OnceLock<StoredFile>,
}

impl BackupRun {
    /// Marks a run in the bucket, limits what unfinished runs have left, and finds the tables that can be reused.
    ///
    /// # Errors
    /// If the provider fails.
    pub(crate) fn begin(bucket: Bucket, unix_ms: u64, random: u32) -> Result<Self, BucketError> {
        let name = run_name(unix_ms, random);
        bucket.runtime.block_on(bucket.put_verified(&mark_of(&name), Bytes::from_static(b"\n")))?;
        let mut run = Self { bucket, name, earlier: Vec::new(), known: BTreeMap::new() };
        if let Err(error) = run.limit_unfinished() {
            (run.bucket.warn)(&format!("what unfinished backups have left was not removed: {error}"));
        }
        run.earlier = run.bucket.backups()?;
        run.known = run.bucket.reusable_tables(&run.earlier)?;
        Ok(run)
    }

    /// The ids of the tables that the node can omit.
    #[must_use]
    pub(crate) fn known_tables(&self) -> Vec<String> {
        self.known.keys().cloned().collect()
    }

    /// Once this backup is stored: the URLs of those that another cluster with the same id has made.
    pub(crate) fn unrelated(&self) -> Result<Unrelated<String>, BucketError> {
        let found = self.bucket.unrelated_to(&backup_name(&self.name))?;
        Ok(Unrelated { backups: found.backups.iter().map(|name| self.bucket.url_of(name)).collect(), ..found })
    }

    /// Stores the files of a partial archive, reads them back, checks that all others exist, and writes the index.
    ///
    /// # Errors
    /// If the archive is incomplete, the provider fails, or an object is gone.
    pub(crate) fn store(&self, archive: impl Read) -> Result<StoredBackup, BucketError> {
        let mut uploads = Uploads::new();
        let read = self.send_files(archive, &mut uploads);
        // Also if the archive broke off: the running uploads finish tables that the next run can reuse.
        let uploaded = self.wait_for(&mut uploads, 0);
        let (mut files, PartialManifest { mut sent, mut tables }) = read?;
        if !files.iter().map(|stored| &stored.file).eq(&std::mem::take(&mut sent.content.files)) {
            // One of them is for bytes that the node has not sent.
            self.remove_receipts(|run| run == self.name)?;
            return Err(invalid("its files differ from its manifest"));
        }
        uploaded?;
        let sent_bytes = files.iter().map(|stored| stored.file.bytes).sum();
        files.iter_mut().for_each(|stored| stored.table_id = tables.remove(&stored.file.name));
        let listing = self.bucket.list_data()?;
        self.require_mark()?;
        for (name, id) in tables {
            let known = self.known.get(&id).ok_or_else(|| invalid("it lacks a new table"))?;
            // Later runs trust what is older than this index, and would never find the change.
            if listing.written_at(&known.stored) > known.written_at {
                return Err(self.bucket.damaged_file(&known.stored));
            }
            let mut stored = known.stored.clone();
            stored.file.name = name;
            files.push(stored);
        }
        if let Some(object) = files.iter().find_map(|stored| listing.missing_object(stored)) {
            return Err(BucketError::Missing(self.bucket.url_of(&object)));
        }
        let index = BackupIndex { manifest: sent, files };
        let name = backup_name(&self.name);
        let written =
            self.bucket.runtime.block_on(self.bucket.put_verified(&name, encode(&index).map_err(invalid)?.into()));
        // A run that removes the mark after this check finds the index, and keeps its objects.
        if let Err(error) = written.and_then(|()| self.require_mark()) {
            self.bucket.delete(vec![name.into()])?;
            return Err(error);
        }
        Ok(StoredBackup { url: self.bucket.url_of(&name), manifest: index.into_manifest(), sent_bytes })
    }

    fn send_files(
        &self,
        archive: impl Read,
        uploads: &mut Uploads,
    ) -> Result<(Vec<StoredFile>, PartialManifest), BucketError> {
        let mut archive = tar::Archive::new(archive);
        let mut files = Vec::new();
        let mut manifest = None;
        for entry in archive.entries().map_err(BucketError::Archive)? {
            let entry = entry.map_err(BucketError::Archive)?;
            let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
            if name == MANIFEST {
                let text = io::BufReader::new(entry.take(limits::MAX_BACKUP_MANIFEST_BYTES as u64));
                manifest = Some(serde_json::from_reader(text).map_err(invalid)?);
            } else if is_data_file(&name) {
                files.push(self.send_file(StoredFile::new(&self.name, name, entry.size()), entry, uploads)?);
            }
        }
        io::copy(&mut archive.into_inner(), &mut io::sink()).map_err(BucketError::Archive)?;
        Ok((files, manifest.ok_or_else(|| invalid("it has no manifest"))?))
    }

    fn send_file(
        &self,
        mut stored: StoredFile,
        mut file: impl Read,
        uploads: &mut Uploads,
    ) -> Result<StoredFile, BucketError> {
        let (mut sum, mut tail) = (Sha256::new(), Vec::<u8>::new());
        let count = stored.objects().count();
        let progress =
            Arc::new(FileProgress { run: self.name.clone(), objects_left: count.into(), receipt: OnceLock::new() });
        for (number, (object, bytes)) in stored.objects().enumerate() {
            self.wait_for(uploads, limits::BUCKET_REQUESTS - 1)?;
            let mut part = vec![0; bytes as usize];
            file.read_exact(&mut part).map_err(BucketError::Archive)?;
            sum.update(&part);
            // The node names the ids only at the end of the archive, which a killed run never sees.
            tail = tail_of(&[tail.as_slice(), tail_of(&part)].concat()).to_vec();
            if number + 1 == count
                && let Some(id) = table_id(&stored.file.name, stored.file.bytes, &tail)
            {
                let mut receipt = StoredFile { table_id: Some(id), ..stored.clone() };
                receipt.file.sha256 = hex(sum.clone());
                progress.receipt.get_or_init(|| receipt);
            }
            let upload = send_object(self.bucket.clone(), object, part.into(), Arc::clone(&progress));
            uploads.spawn_on(upload, &self.bucket.runtime);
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

    fn require_mark(&self) -> Result<(), BucketError> {
        self.bucket.runtime.block_on(require_mark_of(&self.bucket, &self.name))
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

async fn require_mark_of(bucket: &Bucket, run: &str) -> Result<(), BucketError> {
    match bucket.fetch(&mark_of(run)).await {
        Err(BucketError::Missing(_)) => Err(BucketError::Revoked),
        read => read.map(drop),
    }
}

async fn send_object(bucket: Bucket, name: String, part: Bytes, file: Arc<FileProgress>) -> Result<(), BucketError> {
    bucket.put_verified(&name, part).await?;
    let is_last = file.objects_left.fetch_sub(1, Ordering::AcqRel) == 1;
    let Some(table) = file.receipt.get().filter(|_| is_last) else { return Ok(()) };
    // Without the mark, another run may be deleting the objects that the receipt would offer to a third.
    require_mark_of(&bucket, &file.run).await?;
    let receipt = encode(table).map_err(invalid)?;
    bucket.put_verified(&format!("{SENT}/{}", table.source), receipt.into()).await
}

fn tail_of(bytes: &[u8]) -> &[u8] {
    bytes.split_at(bytes.len().saturating_sub(TAIL_BYTES as usize)).1
}

fn invalid(why: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> BucketError {
    BucketError::Archive(io::Error::other(why))
}
