//! Backups in object storage, which share the tables that they have in common. All functions block.
//!
//! | object | content |
//! |---|---|
//! | `holdfast-RUN.json` | the `index` of a backup. It is written last, so a backup exists only once it is whole |
//! | `holdfast-data/RUN/FILE.PART` | the files that this run has sent. No name is ever used again |
//! | `holdfast-sent/RUN/FILE` | a receipt: this table is whole, so the next run need not send it if this one fails |
//! | `holdfast-running/RUN` | nothing: the run has not ended, so nothing may be pruned |
//!
//! `upload` makes a backup with the tables that `reuse` finds, `prune` removes old ones, and `download` turns one into
//! an archive again. `retry` waits for the provider. They rely on lists that show all finished writes, and
//! need no conditional writes. `clusters` finds the backups among which a restore has to choose.

mod clusters;
mod download;
mod index;
mod prune;
mod retry;
mod reuse;
#[cfg(test)]
mod tests;
mod upload;

use std::error::Error as _;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt as _, PutOptions};
use tokio::runtime::Handle;

pub(crate) use self::download::StreamReader;
use self::retry::ProviderState;
pub(crate) use self::upload::{BackupRun, StoredBackup};
use crate::base::limits;

const DATA: &str = "holdfast-data";
const SENT: &str = "holdfast-sent";
const RUNNING: &str = "holdfast-running";

/// A folder in a bucket.
#[derive(Clone)]
pub(crate) struct Bucket {
    store: Arc<dyn ObjectStore>,
    url: String,
    runtime: Handle,
    provider: Arc<ProviderState>,
    warn: fn(&str),
}

/// Why a backup in a bucket cannot be made or read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BucketError {
    /// The URL names no bucket. It is not repeated, because it may have a password.
    #[error(
        "this URL is not supported: write a local path, s3://BUCKET/FOLDER, gs://BUCKET/FOLDER or \
         az://CONTAINER/FOLDER, with the credentials in the environment"
    )]
    Url,
    /// The provider failed, or refused a request.
    #[error("{}: {} (docs/operations/backups.md#buckets)", with_cause(.0), advice(.0))]
    Provider(Box<object_store::Error>),
    /// An object does not exist.
    #[error("the object {0} is missing")]
    Missing(String),
    /// An object has other bytes than were sent.
    #[error("the object {0} is damaged, or from a later version")]
    Damaged(String),
    /// The archive of the node cannot be read.
    #[error("the node has not sent a whole backup: {0}")]
    Archive(std::io::Error),
    /// The mark of the run is gone.
    #[error("this backup was taken for a killed one, and its objects may be pruned: make another one")]
    Revoked,
}

impl From<object_store::Error> for BucketError {
    fn from(error: object_store::Error) -> Self {
        Self::Provider(Box::new(error))
    }
}

/// The error with its first cause, which the HTTP client omits: that the system has no CA certificates, for example.
fn with_cause(error: &object_store::Error) -> String {
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    let text = error.to_string();
    match causes.last().map(ToString::to_string) {
        Some(cause) if !text.contains(&cause) => format!("{text}: {cause}"),
        Some(_) | None => text,
    }
}

fn advice(error: &object_store::Error) -> &'static str {
    let text = error.to_string().to_lowercase();
    // Providers name the header that they miss, and not always the reason.
    if ["object lock", "content-md5", "x-amz-checksum"].iter().any(|sign| text.contains(sign)) {
        "a bucket with Object Lock needs checksums: set AWS_CHECKSUM_ALGORITHM=sha256"
    } else if ProviderState::default().is_transient(error) {
        "run the command again when the provider is available"
    } else {
        "check the URL, the credentials and their rights"
    }
}

impl Bucket {
    /// Reads the provider's settings from the environment. Another thread has to drive `runtime`.
    ///
    /// # Errors
    /// If the URL or the settings are invalid.
    pub(crate) fn open(url: &str, runtime: Handle) -> Result<Self, BucketError> {
        let url = url.trim_end_matches('/');
        let (scheme, rest) = url.split_once("://").ok_or(BucketError::Url)?;
        let (name, folder) = rest.split_once('/').unwrap_or((rest, ""));
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if name.is_empty() || !name.bytes().all(is_plain) || folder.contains('?') {
            return Err(BucketError::Url);
        }
        let folder = Path::parse(folder).map_err(|_| BucketError::Url)?;
        let store: Box<dyn ObjectStore> = match scheme {
            "s3" => Box::new(AmazonS3Builder::from_env().with_bucket_name(name).build()?),
            "gs" => Box::new(GoogleCloudStorageBuilder::from_env().with_bucket_name(name).build()?),
            "az" => Box::new(MicrosoftAzureBuilder::from_env().with_container_name(name).build()?),
            _ => return Err(BucketError::Url),
        };
        Ok(Self::new(Arc::new(PrefixStore::new(store, folder)), url, runtime))
    }

    fn new(store: Arc<dyn ObjectStore>, url: &str, runtime: Handle) -> Self {
        Self { store, url: url.to_owned(), runtime, provider: Arc::default(), warn: |_| {} }
    }

    /// Sets the function that reports problems which do not end the command.
    pub(crate) fn with_warnings(self, warn: fn(&str)) -> Self {
        Self { warn, ..self }
    }

    /// The URL of an object in the folder.
    #[must_use]
    pub(crate) fn url_of(&self, name: &str) -> String {
        format!("{}/{name}", self.url)
    }

    /// The names of the objects directly in the folder, in ascending order.
    ///
    /// # Errors
    /// If the provider fails.
    pub(crate) fn names(&self) -> Result<Vec<String>, BucketError> {
        let mut names: Vec<_> = self.list_top()?.into_iter().map(|object| object.location.to_string()).collect();
        names.sort_unstable();
        Ok(names)
    }

    /// Reads a whole object.
    ///
    /// # Errors
    /// If it is missing or larger than any of a backup, or the provider fails.
    pub(crate) fn read(&self, name: &str) -> Result<Bytes, BucketError> {
        self.runtime.block_on(self.fetch(name))
    }

    async fn fetch(&self, name: &str) -> Result<Bytes, BucketError> {
        let path = &Path::parse(name).map_err(|_| BucketError::Url)?;
        let get = move || async move {
            let found = self.store.get(path).await?;
            if found.meta.size > limits::MAX_BACKUP_MANIFEST_BYTES as u64 {
                return Ok(None);
            }
            found.bytes().await.map(Some)
        };
        match self.retry(get).await {
            Err(object_store::Error::NotFound { .. }) => Err(BucketError::Missing(self.url_of(name))),
            found => found?.ok_or_else(|| BucketError::Damaged(self.url_of(name))),
        }
    }

    /// Writes an object, and reads it back.
    async fn put_verified(&self, name: &str, bytes: Bytes) -> Result<(), BucketError> {
        let path = Path::from(name);
        self.retry(|| self.store.put_opts(&path, bytes.clone().into(), PutOptions::default())).await?;
        if self.fetch(name).await? == bytes { Ok(()) } else { Err(BucketError::Damaged(self.url_of(name))) }
    }

    fn list_top(&self) -> Result<Vec<ObjectMeta>, BucketError> {
        Ok(self.runtime.block_on(self.retry(|| self.store.list_with_delimiter(None)))?.objects)
    }

    fn list(&self, folder: &str) -> Result<Vec<ObjectMeta>, BucketError> {
        let path = Path::from(folder);
        Ok(self.runtime.block_on(self.retry(|| self.store.list(Some(&path)).try_collect::<Vec<_>>()))?)
    }

    fn delete(&self, objects: Vec<Path>) -> Result<(), BucketError> {
        let delete = || async {
            let mut results = self.store.delete_stream(stream::iter(objects.clone()).map(Ok).boxed());
            while let Some(result) = results.next().await {
                if !matches!(result, Err(object_store::Error::NotFound { .. })) {
                    result?;
                }
            }
            Ok::<(), object_store::Error>(())
        };
        Ok(self.runtime.block_on(self.retry(delete))?)
    }
}
