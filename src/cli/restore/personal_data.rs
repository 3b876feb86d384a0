//! Finds the erasures that a restore has to repeat, and says what a backup or a restored directory has of personal data.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, bail};

use crate::base::{files, limits};
use crate::cli::output::{self, rfc3339};
use crate::node::restore::{RestoreSource, RestoredRegion};
use crate::rules::cluster_config::erasures::ErasureList;
use crate::storage::backup::bucket::{Bucket, BucketError};
use crate::storage::backup::{self, Manifest};

/// Adds the erasures of a list, of a backup, or of the later lists and backups in a folder.
pub(super) fn add_erasures(source: &mut RestoreSource, path: &Path) -> anyhow::Result<()> {
    let name = path.display();
    let kind = fs::metadata(path).with_context(|| format!("cannot read {name}"))?;
    if kind.is_dir() {
        return add_folder(source, path);
    }
    // A pipe can be read only once.
    let list = match kind.is_file().then(|| backup::manifest_of(path)).flatten() {
        Some(Manifest { protection: Some(protection), .. }) => protection.erased,
        Some(Manifest { program, .. }) => {
            bail!("{name} is from version {program}, whose backups list no erasures: omit it")
        }
        None => read_list(path).with_context(|| {
            format!("{name} is neither the output of `holdfast ctl data erasures` nor a complete backup")
        })?,
    };
    source.add_erasures(list).with_context(|| name.to_string())
}

/// Adds the erasures of the cluster's backups and saved lists in a folder that are later than the data.
fn add_folder(source: &mut RestoreSource, folder: &Path) -> anyhow::Result<()> {
    let lists = later_lists(source, folder).with_context(|| format!("cannot read {}", folder.display()))?;
    add_later_lists(source, lists, &folder.to_string_lossy())
}

/// The same for a folder in a bucket, or for one of its objects.
pub(super) fn add_bucket(source: &mut RestoreSource, bucket: &Bucket, object: Option<&str>) -> anyhow::Result<()> {
    if let Some(name) = object {
        return source.add_erasures(list_in(bucket, name)?).with_context(|| bucket.url_of(name));
    }
    let mut lists = Vec::new();
    for name in bucket.backups()?.into_iter().chain(bucket.names()?.into_iter().filter(|name| is_list(name))) {
        match list_in(bucket, &name) {
            Err(BucketError::Damaged(url) | BucketError::Missing(url)) => warn_unreadable(&url),
            list => lists.extend(Some(list?).filter(|list| source.is_older_than(list))),
        }
    }
    add_later_lists(source, lists, &bucket.url_of(""))
}

/// The erasures in a backup or a saved list.
fn list_in(bucket: &Bucket, name: &str) -> Result<ErasureList, BucketError> {
    let list = match bucket.manifest(name) {
        Err(BucketError::Damaged(_)) => {
            // A shell of Windows saves output as UTF-16.
            serde_json::from_str(&encoding_rs::UTF_8.decode(&bucket.read(name)?).0).ok()
        }
        manifest => manifest?.protection.map(|protection| protection.erased),
    };
    list.ok_or_else(|| BucketError::Damaged(bucket.url_of(name)))
}

fn is_list(name: &str) -> bool {
    name.starts_with("erasures") && name.ends_with(".json")
}

fn warn_unreadable(name: &str) {
    output::emit_stderr(&format!("holdfast: warning: cannot read the erasures in {name}"));
}

fn add_later_lists(source: &mut RestoreSource, mut lists: Vec<ErasureList>, name: &str) -> anyhow::Result<()> {
    lists.sort_by_key(|list| list.until_unix_ms);
    if lists.is_empty() {
        output::emit_stderr(&format!(
            "holdfast: warning: {name} has no later backup or erasures*.json of this cluster"
        ));
    }
    lists.into_iter().try_for_each(|list| source.add_erasures(list))?;
    Ok(())
}

/// A damaged file must not prevent a restore, so it is only reported.
fn later_lists(source: &RestoreSource, folder: &Path) -> std::io::Result<Vec<ErasureList>> {
    let warn = |file: &Path| warn_unreadable(&file.to_string_lossy());
    let is_later = |list: &ErasureList| source.is_older_than(list);
    let mut lists = Vec::new();
    for file in backup::backups_in(folder)? {
        match backup::manifest_of(&file) {
            Some(manifest) => lists.extend(manifest.protection.map(|protection| protection.erased).filter(is_later)),
            None => warn(&file),
        }
    }
    for entry in fs::read_dir(folder)? {
        let file = entry?.path();
        if file.file_name().is_some_and(|name| is_list(&name.to_string_lossy())) {
            lists.extend(read_list(&file).inspect_err(|_| warn(&file)).ok().filter(is_later));
        }
    }
    Ok(lists)
}

/// The lines of `--check` on encryption and erasure.
pub(super) fn describe_backup(manifest: &Manifest) -> String {
    let Some(protection) = &manifest.protection else {
        let program = &manifest.program;
        return format!("version {program} did not record whether it is encrypted: a restore names its root key\n");
    };
    let encryption = match &protection.root_key_id {
        Some(id) => format!("a restored node needs root key {id}"),
        None => "it is not encrypted".to_owned(),
    };
    let warning = protection.warning().map(|warning| format!("warning: {warning}\n")).unwrap_or_default();
    format!("{encryption}\nerasures that it lists: {}\n{warning}", protection.erased.erasures.len())
}

/// Prints the root key that a restored node needs, and which erasures hold.
pub(super) fn report(restored: &RestoredRegion) -> std::io::Result<()> {
    if let Some(id) = restored.root_key {
        output::emit(&format!("the node needs root key {id}\n"))?;
    }
    output::emit(&format!("erasures that the data lacked, and that are repeated: {}\n", restored.repeated_erasures))?;
    output::emit_stderr(&format!(
        "holdfast: warning: erasures after {} are unknown, and what they erased is replayed again. If there were any, \
         run `holdfast restore` on this directory with --erasures before you start the node, or repeat them with \
         `holdfast ctl data erase` (docs/operations/restore.md)",
        rfc3339(restored.erasures_known_until.unix_ms())
    ));
    Ok(())
}

fn read_list(path: &Path) -> anyhow::Result<ErasureList> {
    Ok(serde_json::from_str(&files::read_text(path, limits::MAX_ERASURE_LIST_BYTES as u64)?)?)
}
