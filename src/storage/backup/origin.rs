//! Tells the backups of a cluster from those of another one with the same id.
//!
//! Operators choose the id. If all disks are lost and the nodes start again, they create an empty cluster with that id.
//! A node that returns to a snapshot of its volume is like that too, for the backups since the snapshot.
//! Its scheduled backups must not replace the only copies of the data, and a restore must not take one for the newest.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::{Manifest, hex};
use crate::storage::codec::pb::{Run, RunMark};
use crate::storage::codec::token::ClusterKey;

/// What a cluster with the same id would not have.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct BackupOrigin {
    /// Digests of random values. None lasts for ever: the cluster keys outlast a restore and a change of the node, and
    /// the name of the data directory outlasts rotations of the keys.
    digests: BTreeSet<String>,
    /// When the first cluster key was created, while the cluster has it.
    founded_unix_ms: Option<u64>,
    /// `None` if a program before 0.10.0 made the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    history: Option<DiskHistory>,
}

/// The life of a data directory up to a backup. One that returns to a snapshot of its volume has another from there on.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct DiskHistory {
    disk: String,
    /// Its last runs, each with its number, its random id, and the end of the log at its start.
    runs: Vec<[u64; 3]>,
    log_end: u64,
    /// The origin of the cluster's positions. It changes when an operator accepts a loss.
    #[serde(default)]
    positions_from: u64,
}

impl DiskHistory {
    /// Whether the same directory was at `earlier`, and this history has not passed there.
    fn lacks(&self, earlier: &Self) -> bool {
        let Some([number, id, _]) = earlier.runs.last().copied().filter(|_| self.disk == earlier.disk) else {
            return false;
        };
        let runs = Vec::from_iter(self.runs.iter().map(|[number, id, log_start]| Run {
            number: *number,
            id: *id,
            log_start: *log_start,
        }));
        // Within its last run a directory only grows, so a backup that seems ahead has merely begun later.
        RunMark { number, id, log_end: earlier.log_end }.is_missing_in(&runs, u64::MAX)
    }
}

/// A manifest as it is stored.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct StoredManifest {
    #[serde(flatten)]
    pub(super) content: Manifest,
    /// `None` if a program before 0.6.0 made the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) origin: Option<BackupOrigin>,
}

/// The backups that have the cluster id of a given one, in their original order.
pub(super) struct SameId<Name> {
    /// Those of the same cluster, or of the one that it was restored from.
    pub(super) own: Vec<Name>,
    pub(super) unrelated: Unrelated<Name>,
}

/// The backups whose data a given one may lack.
#[derive(Default)]
pub(crate) struct Unrelated<Name> {
    pub(crate) backups: Vec<Name>,
    /// The origin of positions, if one of those shows that the node has gone back in time and no operator has accepted that.
    pub(crate) unaccepted_loss: Option<u64>,
}

impl BackupOrigin {
    /// `disk` is the random name of the data directory, which the oldest directories lack.
    pub(crate) fn new(keys: &[ClusterKey], disk: &str, runs: &[Run], log_end: u64, positions_from: u64) -> Self {
        let runs = runs.iter().map(|run| [run.number, run.id, run.log_start]).collect();
        let values = keys.iter().map(|key| key.secret.as_slice()).chain([disk.as_bytes()]);
        let digest = |value: &[u8]| hex(Sha256::new_with_prefix("holdfast backup origin").chain_update(value));
        let founded = keys.iter().filter(|key| key.id == 1).map(|key| key.created_at.unix_ms()).min();
        Self {
            digests: values.filter(|value| !value.is_empty()).map(digest).collect(),
            founded_unix_ms: founded.filter(|unix_ms| *unix_ms > 0),
            history: Some(DiskHistory { disk: hex(Sha256::new_with_prefix(disk)), runs, log_end, positions_from }),
        }
    }
}

impl StoredManifest {
    pub(super) fn founded_unix_ms(&self) -> Option<u64> {
        self.origin.as_ref()?.founded_unix_ms
    }

    /// Whether `divide` has only the log positions to judge `other` by.
    pub(super) fn judges_by_position(&self, other: &Self) -> bool {
        self.origin.is_none() || (other.origin.is_none() && self.founded_unix_ms().is_none())
    }

    /// Divides other backups, which are given with the oldest first. Those with another cluster id are omitted.
    pub(super) fn divide<Name>(&self, others: Vec<(Name, Self)>) -> SameId<Name> {
        let mut digests: BTreeSet<String> = self.origin.iter().flat_map(|origin| origin.digests.clone()).collect();
        let mut divided =
            SameId { own: Vec::new(), unrelated: Unrelated { backups: Vec::new(), unaccepted_loss: None } };
        // From the newest back, so that each backup links this one to the keys and the node before it.
        for (name, other) in others.into_iter().rev() {
            if other.content.cluster_id != self.content.cluster_id {
                continue;
            }
            let is_own = match (&self.origin, &other.origin) {
                (Some(ours), Some(theirs)) => {
                    let histories = ours.history.as_ref().zip(theirs.history.as_ref());
                    let is_earlier = other.content.created_unix_ms <= self.content.created_unix_ms;
                    let lost = histories.filter(|(ours, theirs)| is_earlier && ours.lacks(theirs));
                    if let Some((ours, _)) = lost.filter(|(ours, theirs)| theirs.positions_from >= ours.positions_from)
                    {
                        divided.unrelated.unaccepted_loss = Some(ours.positions_from);
                    }
                    !digests.is_disjoint(&theirs.digests) && lost.is_none()
                }
                (Some(BackupOrigin { founded_unix_ms: Some(founded), .. }), None) => {
                    other.content.created_unix_ms >= *founded
                }
                _ => !is_behind(&self.content, &other.content),
            };
            if is_own {
                digests.extend(other.origin.into_iter().flat_map(|origin| origin.digests));
                divided.own.insert(0, name);
            } else {
                divided.unrelated.backups.insert(0, name);
            }
        }
        divided
    }
}

/// Whether the later backup of a region has the shorter log. Manifests without an origin show a new cluster only by that.
fn is_behind(later: &Manifest, earlier: &Manifest) -> bool {
    later.region == earlier.region
        && later.created_unix_ms >= earlier.created_unix_ms
        && later.positions.iter().zip(&earlier.positions).any(|(later, earlier)| later < earlier)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn backup(created: u64, position: u64, origin: &Value) -> StoredManifest {
        let manifest = json!({
            "format": 1, "program": "", "cluster_id": "pay", "region": "eu", "node_id": 1,
            "created_unix_ms": created, "positions": [position], "files": [], "origin": origin,
        });
        serde_json::from_value(manifest).unwrap()
    }

    #[test]
    fn backups_are_linked_across_rotations_and_nodes() {
        let of = |digests: [&str; 2]| backup(1, 1, &json!({ "digests": digests }));
        let others = [["key 1", "disk a"], ["key x", "disk x"], ["key 3", "disk a"]].map(of);
        let divided = of(["key 3", "disk b"]).divide(others.into_iter().enumerate().collect());
        assert_eq!((divided.own, divided.unrelated.backups), (vec![0, 2], vec![1]));
    }

    #[test]
    fn backups_from_after_a_snapshot_that_has_returned_are_not_continued() {
        let of = |created, disk: &str, runs: &[[u64; 3]], log_end: u64| {
            let history = json!({ "disk": disk, "runs": runs, "log_end": log_end });
            backup(created, log_end, &json!({ "digests": ["key"], "history": history }))
        };
        // The snapshot is from run 1, at 50. The directory has grown far beyond what it has lost.
        let (first, lost, returned) = ([1, 11, 0], [2, 22, 90], [2, 33, 50]);
        let others = [of(1, "a", &[first], 40), of(2, "a", &[first], 60), of(3, "a", &[first, lost], 95)];
        let others = others.into_iter().chain([of(4, "b", &[lost], 99), of(5, "a", &[first, returned], 70)]);
        let divided = of(6, "a", &[first, returned], 900).divide(others.enumerate().collect());
        assert_eq!((divided.own, divided.unrelated.backups), (vec![0, 3, 4], vec![1, 2]));
    }

    #[test]
    fn a_backup_without_an_origin_is_judged_by_its_time_or_its_position() {
        let founded = |unix_ms: u64| json!({ "digests": ["key"], "founded_unix_ms": unix_ms });
        for (position, origin, is_own) in
            [(900, founded(15), false), (5, founded(3), true), (5, Value::Null, false), (900, Value::Null, true)]
        {
            let divided = backup(20, position, &origin).divide(vec![("old", backup(10, 100, &Value::Null))]);
            assert_eq!(divided.unrelated.backups.is_empty(), is_own, "{position} {origin}");
        }
    }
}
