//! Finds the clusters with one id among which a restore has to choose. Pruning is stricter, and does not use this.

use std::collections::BTreeSet;

use super::index::BackupIndex;
use super::{Bucket, BucketError};

type NamedIndex = (String, BackupIndex);

/// The newest backup of a cluster, with what shows whether that cluster has started empty.
pub(crate) struct ClusterBackup {
    pub(crate) name: String,
    pub(crate) bytes: u64,
    pub(crate) founded_unix_ms: Option<u64>,
}

impl Bucket {
    /// The newest backup of each cluster that has the id of `newest`, beginning with that one.
    pub(crate) fn clusters(&self, newest: &str) -> Result<Vec<ClusterBackup>, BucketError> {
        let mut backups = self.indexes_except(newest)?;
        backups.push((newest.to_owned(), self.index(newest)?));
        Ok(newest_of_each(backups))
    }
}

/// `backups` has the oldest first.
fn newest_of_each(mut backups: Vec<NamedIndex>) -> Vec<ClusterBackup> {
    let mut clusters = Vec::new();
    while let Some((name, newest)) = backups.pop() {
        let manifests = backups.iter().map(|(name, index)| (name.clone(), index.manifest.clone())).collect();
        let unrelated: Vec<String> = newest.manifest.divide(manifests).unrelated;
        let restored = looks_restored(&newest, &backups, &unrelated);
        backups.retain(|(name, _)| unrelated.contains(name));
        if restored {
            backups.retain(|(_, index)| !newest.manifest.judges_by_position(&index.manifest));
        }
        let bytes = newest.files.iter().map(|stored| stored.file.bytes).sum();
        clusters.push(ClusterBackup { name, bytes, founded_unix_ms: newest.manifest.founded_unix_ms() });
    }
    clusters
}

/// The restore of an older backup shortens the log, as an empty start does. But a restored cluster has tables from before,
/// or has reached one of the backups from before. Those that it has made since show nothing: an empty cluster has them too.
fn looks_restored(newest: &BackupIndex, others: &[NamedIndex], unrelated: &[String]) -> bool {
    let Some(last) = others.iter().rposition(|(name, _)| unrelated.contains(name)) else { return false };
    let (before, since) = others.split_at(last + 1);
    let tables: BTreeSet<&str> = since.iter().map(|(_, index)| index).chain([newest]).flat_map(table_ids).collect();
    before.iter().any(|(name, index)| !unrelated.contains(name) || table_ids(index).any(|id| tables.contains(id)))
}

fn table_ids(index: &BackupIndex) -> impl Iterator<Item = &str> {
    index.files.iter().filter_map(|stored| stored.table_id.as_deref())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A backup with one table, whose name and size are its position.
    fn backup(position: u64, table: &str, founded: Option<u64>) -> NamedIndex {
        let origin = founded.map(|unix_ms| json!({ "digests": [unix_ms.to_string()], "founded_unix_ms": unix_ms }));
        let manifest = json!({
            "format": 1, "program": "", "cluster_id": "pay", "region": "eu", "node_id": 1,
            "created_unix_ms": 1, "positions": [position], "files": [], "origin": origin,
        });
        let file = json!({
            "name": "", "bytes": position, "sha256": "", "source": "", "part_bytes": 1, "table_id": table,
        });
        (position.to_string(), serde_json::from_value(json!({ "manifest": manifest, "files": [file] })).unwrap())
    }

    #[test]
    fn without_an_origin_a_restored_cluster_differs_from_an_empty_one() {
        for (history, clusters) in [
            ([(10, "a"), (30, "b"), (20, "c")], 1),
            ([(30, "a"), (40, "b"), (20, "a")], 1),
            ([(30, "a"), (10, "a"), (20, "b")], 1),
            ([(30, "a"), (40, "a"), (1, "b")], 2),
            ([(30, "a"), (1, "b"), (2, "b")], 2),
        ] {
            let backups = history.map(|(position, table)| backup(position, table, None));
            assert_eq!(newest_of_each(backups.into()).len(), clusters, "{history:?}");
        }
    }

    #[test]
    fn every_cluster_is_offered_with_its_size_and_founding_time() {
        let history = [(30, 5), (1, 6), (2, 7), (40, 5)];
        let backups = history.map(|(position, founded)| backup(position, "a", Some(founded)));
        let found: Vec<_> = newest_of_each(backups.into()).iter().map(|one| (one.bytes, one.founded_unix_ms)).collect();
        assert_eq!(found, [(40, Some(5)), (2, Some(7)), (1, Some(6))]);
    }
}
