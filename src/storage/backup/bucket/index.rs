//! The object that makes a backup: its manifest, and where each file is. It refers to no other backup.

use chrono::{DateTime, NaiveDateTime};
use object_store::path::Path;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use sha2::{Digest as _, Sha256};

use super::{Bucket, BucketError, DATA};
use crate::base::limits;
use crate::storage::backup::Unrelated;
use crate::storage::backup::origin::StoredManifest;
use crate::storage::backup::{ArchivedFile, Manifest, hex};

const FORMAT: u32 = 1;
/// The beginning of the name of a run.
const TIME: &str = "%Y%m%dT%H%M%S%.3fZ-";

#[derive(Serialize, Deserialize)]
pub(super) struct BackupIndex {
    /// Without its files.
    pub(super) manifest: StoredManifest,
    pub(super) files: Vec<StoredFile>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct StoredFile {
    #[serde(flatten)]
    pub(super) file: ArchivedFile,
    /// The run that has sent it, a slash, and its name at that time.
    pub(super) source: String,
    /// The size of its objects, except the last.
    pub(super) part_bytes: std::num::NonZeroU64,
    pub(super) table_id: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct Checksummed {
    format: u32,
    /// Of the text of `backup`.
    sha256: String,
    backup: Box<RawValue>,
}

impl StoredFile {
    /// A file of a run, without its checksum.
    pub(super) fn new(run: &str, name: String, bytes: u64) -> Self {
        Self {
            source: format!("{run}/{name}"),
            file: ArchivedFile { name, bytes, sha256: String::new() },
            part_bytes: limits::BUCKET_OBJECT_BYTES.try_into().expect("the limit is not 0"),
            table_id: None,
        }
    }

    /// The names and sizes of its objects.
    pub(super) fn objects(&self) -> impl Iterator<Item = (String, u64)> {
        let most = self.part_bytes.get();
        (0..self.file.bytes.div_ceil(most))
            .map(move |part| (format!("{DATA}/{}.{part}", self.source), most.min(self.file.bytes - part * most)))
    }
}

impl BackupIndex {
    pub(super) fn into_manifest(self) -> Manifest {
        Manifest { files: self.files.into_iter().map(|stored| stored.file).collect(), ..self.manifest.content }
    }
}

impl Bucket {
    /// The names of the backups, the oldest first.
    ///
    /// # Errors
    /// If the provider fails.
    pub(crate) fn backups(&self) -> Result<Vec<String>, BucketError> {
        let mut names = self.names()?;
        names.retain(|name| {
            let run = name.strip_prefix("holdfast-").and_then(|rest| rest.strip_suffix(".json"));
            run.is_some_and(is_run)
        });
        Ok(names)
    }

    /// The manifest of a backup. Its files may be damaged.
    ///
    /// # Errors
    /// If the manifest is missing or damaged, or the provider fails.
    pub(crate) fn manifest(&self, backup: &str) -> Result<Manifest, BucketError> {
        Ok(self.index(backup)?.into_manifest())
    }

    /// The backups that another cluster with the same id as that of `backup` has made, the oldest first.
    pub(crate) fn unrelated_to(&self, backup: &str) -> Result<Unrelated<String>, BucketError> {
        let others = self.indexes_except(backup)?.into_iter().map(|(name, index)| (name, index.manifest)).collect();
        Ok(self.index(backup)?.manifest.divide(others).unrelated)
    }

    /// The intact indexes of all other backups, the oldest first.
    pub(super) fn indexes_except(&self, backup: &str) -> Result<Vec<(String, BackupIndex)>, BucketError> {
        let mut others = Vec::new();
        for other in self.backups()?.into_iter().filter(|other| other != backup) {
            match self.index(&other) {
                Err(BucketError::Missing(_) | BucketError::Damaged(_)) => {}
                index => others.push((other, index?)),
            }
        }
        Ok(others)
    }

    pub(super) fn index(&self, backup: &str) -> Result<BackupIndex, BucketError> {
        decode(&self.read(backup)?).ok_or_else(|| BucketError::Damaged(self.url_of(backup)))
    }
}

/// The bytes of an index or a receipt, with their checksum.
pub(super) fn encode(content: &impl Serialize) -> serde_json::Result<Vec<u8>> {
    let backup = serde_json::value::to_raw_value(content)?;
    serde_json::to_vec(&Checksummed { format: FORMAT, sha256: hex(Sha256::new_with_prefix(backup.get())), backup })
}

pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let Checksummed { format, sha256, backup } = serde_json::from_slice(bytes).ok()?;
    let is_intact = format == FORMAT && sha256 == hex(Sha256::new_with_prefix(backup.get()));
    serde_json::from_str(backup.get()).ok().filter(|_| is_intact)
}

pub(super) fn run_name(unix_ms: u64, random: u32) -> String {
    let time = i64::try_from(unix_ms).ok().and_then(DateTime::from_timestamp_millis).unwrap_or_default();
    format!("{}{random:08x}", time.format(TIME))
}

/// The run that has written an object, a receipt or a mark. `None` for what others have put there.
pub(super) fn run_of(path: &Path) -> Option<&str> {
    path.as_ref().split('/').nth(1).filter(|name| is_run(name))
}

fn is_run(name: &str) -> bool {
    NaiveDateTime::parse_and_remainder(name, TIME).is_ok()
}

pub(super) fn backup_name(run: &str) -> String {
    format!("holdfast-{run}.json")
}
