//! Opens the backup that a restore or a check reads: a file, stdin, or one in a bucket.

use std::fs::File;
use std::io::{self, Read};

use anyhow::{Context as _, bail};

use crate::cli::exit::CommandError;
use crate::cli::location::Location;
use crate::cli::output;
use crate::storage::backup::backups_in;
use crate::storage::backup::bucket::{Bucket, BucketError};

pub(super) fn open(backup: &Location) -> Result<Box<dyn Read>, CommandError> {
    match backup {
        Location::Local(file) if file.as_os_str() == "-" => Ok(Box::new(io::stdin())),
        Location::Local(file) => {
            let opened = File::open(file).with_context(|| format!("cannot open {}", file.display()));
            Ok(Box::new(opened.map_err(CommandError::usage)?))
        }
        Location::Remote(url) => {
            let bucket = url.open()?;
            let name = url.object.clone().map_or_else(|| newest(&bucket), Ok)?;
            Ok(Box::new(bucket.archive(&name).context("the backup cannot be read")?))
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
fn newest(bucket: &Bucket) -> anyhow::Result<String> {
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
    if clusters.len() > 1 {
        let choices = clusters.iter().map(|backup| {
            let founded = backup.founded_unix_ms.map_or_else(|| "an unknown time".to_owned(), output::rfc3339);
            format!("{} ({}, cluster created at {founded})", bucket.url_of(&backup.name), output::bytes(backup.bytes))
        });
        bail!(
            "the folder has backups of several clusters with the id {cluster}, and one that was created later may have \
             started empty after a loss: name {}",
            choices.collect::<Vec<_>>().join(", or ")
        );
    }
    output::emit(&format!("the newest backup is {}\n", bucket.url_of(&newest)))?;
    Ok(newest)
}
