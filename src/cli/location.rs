//! An argument that is a local path or the URL of a bucket.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use tokio::runtime::Handle;

use crate::cli::exit::CommandError;
use crate::cli::output;
use crate::storage::backup::bucket::Bucket;

/// Where backups are. A URL is checked when it is opened, since an error of the parser would print it with any password.
#[derive(Clone, Debug)]
pub(crate) enum Location {
    Local(PathBuf),
    Remote(BucketUrl),
}

#[derive(Clone, Debug)]
pub(crate) struct BucketUrl {
    pub(crate) folder: String,
    /// The last part of the URL, if it names a backup or a list of erasures.
    pub(crate) object: Option<String>,
}

impl From<OsString> for Location {
    fn from(argument: OsString) -> Self {
        let path = PathBuf::from(argument);
        let Some(url) = path.to_str().filter(|_| scheme_of(&path).is_some()) else { return Self::Local(path) };
        Self::Remote(match url.rsplit_once('/').filter(|_| url.ends_with(".json")) {
            Some((folder, object)) => BucketUrl { folder: folder.to_owned(), object: Some(object.to_owned()) },
            None => BucketUrl { folder: url.to_owned(), object: None },
        })
    }
}

impl BucketUrl {
    /// Opens the folder, for the current runtime.
    pub(crate) fn open(&self) -> Result<Bucket, CommandError> {
        let bucket = Bucket::open(&self.folder, Handle::current()).map_err(CommandError::usage)?;
        Ok(bucket.with_warnings(|text| output::emit_stderr(&format!("holdfast: warning: {text}"))))
    }
}

/// The scheme of a path that is a URL.
pub(crate) fn scheme_of(path: &Path) -> Option<&str> {
    Some(path.to_str()?.split_once("://")?.0).filter(|scheme| !scheme.contains('/'))
}
