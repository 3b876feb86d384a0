//! Pages of a tenant's keys, ordered by partition and key. Any node serves them from its own replicas, after it has
//! caught up with the leader of each partition.

use std::collections::BTreeSet;

use futures_util::future::try_join_all;

use super::Router;
use super::call::Subject;
use crate::base::clock::{self, Monotonic};
use crate::base::ids::{PartitionId, RecordKey};
use crate::base::limits;
use crate::region::failure::CallError;
use crate::region::queries::lists::KeyScan;
use crate::rules::reservation::summary::KeySummary;

/// Keys that one scan checks at most: about 2 ms.
const MAX_SCAN_KEYS: usize = 1_000;

/// A page of keys.
#[derive(Debug)]
pub(crate) struct KeyPage {
    /// The keys.
    pub keys: Vec<KeySummary>,
    /// The partition and the key after which the list continues. `None` for the last page.
    pub next: Option<(PartitionId, String)>,
}

impl Router {
    /// Returns the summaries of those of the keys that have a record.
    ///
    /// # Errors
    /// As [`Router::list_keys`].
    pub(crate) async fn summarize_keys(
        &self,
        keys: Vec<RecordKey>,
        until: Monotonic,
    ) -> Result<Vec<KeySummary>, CallError> {
        let partitions: BTreeSet<_> = keys.iter().map(|key| Subject::Key(key).partition(self.region())).collect();
        try_join_all(partitions.into_iter().map(|partition| self.catch_up_partition(partition, until))).await?;
        self.region().key_queries().summarize(keys, until).await.map_err(|failure| CallError { failure, leader: None })
    }

    /// Returns up to `limit` keys, from where `scan` begins.
    ///
    /// # Errors
    /// If a partition has no leader that a majority confirms, or this node is behind or overloaded.
    pub(crate) async fn list_keys(
        &self,
        mut scan: KeyScan,
        limit: usize,
        until: Monotonic,
    ) -> Result<KeyPage, CallError> {
        // While other lists take turns with this one, a short page is better than none.
        let now = clock::monotonic();
        let half_time = now.plus(until.since(now) / 2);
        let (mut keys, mut records_left, mut partitions_left) =
            (Vec::new(), limits::MAX_LIST_RECORDS, limits::MAX_LIST_PARTITIONS);
        let mut is_caught_up = false;
        loop {
            if !is_caught_up {
                self.catch_up_partition(scan.partition, until).await?;
                (is_caught_up, partitions_left) = (true, partitions_left - 1);
            }
            // Scans grow with the keys that the filter has skipped, so that few are read in vain past a full page.
            let skipped = limits::MAX_LIST_RECORDS - records_left - keys.len();
            let wanted = (limit - keys.len()).max(skipped).min(MAX_SCAN_KEYS);
            let scanned = self.region().key_queries().scan(&scan, wanted.min(records_left), until).await;
            let scanned = scanned.map_err(|failure| CallError { failure, leader: None })?;
            records_left -= scanned.checked;
            keys.extend(scanned.keys);
            if keys.len() > limit {
                keys.truncate(limit);
                let next = keys.last().map(|last| (scan.partition, last.key.clone()));
                return Ok(KeyPage { keys, next });
            }
            match scanned.last {
                Some(last) => scan.after = last,
                None if scan.partition.0 + 1 == self.region().partition_count().get().get() => {
                    return Ok(KeyPage { keys, next: None });
                }
                None => (scan.partition.0, scan.after, is_caught_up) = (scan.partition.0 + 1, String::new(), false),
            }
            let is_spent = records_left == 0 || (partitions_left == 0 && !is_caught_up);
            if keys.len() == limit || is_spent || clock::monotonic() > half_time {
                return Ok(KeyPage { keys, next: Some((scan.partition, scan.after)) });
            }
        }
    }
}
