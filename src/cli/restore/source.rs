//! Opens the backup that a restore or a check reads: a file, stdin, or one in a bucket.

use std::fs::File;
use std::io::{self, Read};

use anyhow::{Context as _, anyhow, bail};

use crate::cli::exit::CommandError;
use crate::cli::location::Location;
use crate::cli::output;
use crate::storage::backup::backups_in;
use crate::storage::backup::bucket::{Bucket, BucketError};

/// The newest backup of a folder is of a restored cluster or of one that has started empty. Its manifest is from before
/// 0.6.0, so only its data shows which.
pub(super) struct UnknownOrigin {
    /// When a backup with a longer log was made. A cluster that has started empty is younger.
    pub(super) earlier_unix_ms: u64,
    /// The backups among which the operator would have to choose.
    pub(super) choices: String,
}

pub(super) fn several_clusters(choices: &str) -> anyhow::Error {
    anyhow!(
        "the folder has backups of several clusters with the same id, and one that was created later may have started \
         empty after a loss: name {choices}"
    )
}

pub(super) fn open(backup: &Location) -> Result<(Box<dyn Read>, Option<UnknownOrigin>), CommandError> {
    match backup {
        Location::Local(file) if file.as_os_str() == "-" => Ok((Box::new(io::stdin()), None)),
        Location::Local(file) => {
            let opened = File::open(file).with_context(|| format!("cannot open {}", file.display()));
            Ok((Box::new(opened.map_err(CommandError::usage)?), None))
        }
        Location::Remote(url) => {
            let bucket = url.open()?;
            let (name, unknown) = url.object.clone().map_or_else(|| newest(&bucket), |name| Ok((name, None)))?;
            Ok((Box::new(bucket.archive(&name).context("the backup cannot be read")?), unknown))
        }
    }
}

/// The folder of a backup, if `holdfast ctl backup --to` has written to it.
pub(super) fn folder_of(backup: &Location) -> Option<std::ffi::OsString> {
    match backup {
        Location::Local(file) => {
            let folder = file.canonicalize().ok()?.parent()?.to_owned();
            backups_in(&folder).is_ok_and(|backups| !backups.is_empty()).then(|| folder.into())
        }
        Location::Remote(url) => Some(url.folder.clone().into()),
    }
}

/// The name of the newest backup, unless the folder has those of several clusters.
fn newest(bucket: &Bucket) -> anyhow::Result<(String, Option<UnknownOrigin>)> {
    let mut backups = bucket.backups()?;
    let newest = backups.pop().with_context(|| format!("{} has no backup", bucket.url_of("")))?;
    let cluster = bucket.manifest(&newest)?.cluster_id;
    for backup in backups.iter().rev() {
        let other = match bucket.manifest(backup) {
            Err(BucketError::Damaged(_) | BucketError::Missing(_)) => continue,
            manifest => manifest?.cluster_id,
        };
        if other != cluster {
            let [one, another] = [&newest, backup].map(|name| bucket.url_of(name));
            bail!("the folder has backups of several clusters: name {one} for {cluster}, or {another} for {other}");
        }
    }
    let clusters = bucket.clusters(&newest)?;
    let choices = clusters.iter().map(|backup| {
        let founded = backup.founded_unix_ms.map_or_else(|| "an unknown time".to_owned(), output::rfc3339);
        format!("{} ({}, cluster created at {founded})", bucket.url_of(&backup.name), output::bytes(backup.bytes))
    });
    let choices = choices.collect::<Vec<_>>().join(", or ");
    if clusters.iter().skip(1).any(|backup| !backup.is_uncertain) {
        return Err(several_clusters(&choices));
    }
    output::emit(&format!("the newest backup is {}\n", bucket.url_of(&newest)))?;
    let earlier = clusters.iter().skip(1).map(|backup| backup.created_unix_ms).min();
    Ok((newest, earlier.map(|earlier_unix_ms| UnknownOrigin { earlier_unix_ms, choices })))
}
