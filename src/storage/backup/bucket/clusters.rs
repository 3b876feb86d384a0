//! Finds the clusters with one id among which a restore has to choose.

use super::index::BackupIndex;
use super::{Bucket, BucketError};

type NamedIndex = (String, BackupIndex);

/// The newest backup of a cluster, with what shows whether that cluster has started empty.
pub(crate) struct ClusterBackup {
    pub(crate) name: String,
    pub(crate) bytes: u64,
    pub(crate) founded_unix_ms: Option<u64>,
    pub(crate) created_unix_ms: u64,
    /// Only its longer log tells it from the newest backup of all. A restore shortens the log as an empty start does, so
    /// both may be of one cluster.
    pub(crate) is_uncertain: bool,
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
    let last = backups.last().map(|(_, index)| index.manifest.clone());
    while let Some((name, newest)) = backups.pop() {
        let manifests = backups.iter().map(|(name, index)| (name.clone(), index.manifest.clone())).collect();
        let unrelated: Vec<String> = newest.manifest.divide(manifests).unrelated.backups;
        backups.retain(|(name, _)| unrelated.contains(name));
        let bytes = newest.files.iter().map(|stored| stored.file.bytes).sum();
        clusters.push(ClusterBackup {
            name,
            bytes,
            founded_unix_ms: newest.manifest.founded_unix_ms(),
            created_unix_ms: newest.manifest.content.created_unix_ms,
            is_uncertain: last.as_ref().is_some_and(|last| last.judges_by_position(&newest.manifest)),
        });
    }
    clusters
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A backup with one table, whose name and size are its position.
    fn backup(position: u64, founded: Option<u64>) -> NamedIndex {
        let origin = founded.map(|unix_ms| json!({ "digests": [unix_ms.to_string()], "founded_unix_ms": unix_ms }));
        let manifest = json!({
            "format": 1, "program": "", "cluster_id": "pay", "region": "eu", "node_id": 1,
            "created_unix_ms": 1, "positions": [position], "files": [], "origin": origin,
        });
        let file = json!({
            "name": "", "bytes": position, "sha256": "", "source": "", "part_bytes": 1,
        });
        (position.to_string(), serde_json::from_value(json!({ "manifest": manifest, "files": [file] })).unwrap())
    }

    #[test]
    fn without_an_origin_a_shorter_log_does_not_prove_another_cluster() {
        for (earlier, later, is_uncertain) in [(None, None, true), (None, Some(6), false), (Some(5), Some(6), false)] {
            let clusters = newest_of_each(vec![backup(30, earlier), backup(20, later)]);
            assert_eq!(clusters[1].is_uncertain, is_uncertain, "{earlier:?} {later:?}");
        }
    }

    #[test]
    fn every_cluster_is_offered_with_its_size_and_founding_time() {
        let history = [(30, 5), (1, 6), (2, 7), (40, 5)];
        let backups = history.map(|(position, founded)| backup(position, Some(founded)));
        let found: Vec<_> = newest_of_each(backups.into()).iter().map(|one| (one.bytes, one.founded_unix_ms)).collect();
        assert_eq!(found, [(40, Some(5)), (2, Some(7)), (1, Some(6))]);
    }
}
