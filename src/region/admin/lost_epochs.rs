//! How long a region that is declared lost, or a log that has lost entries, may hide keys: for the longest retention that
//! was in force (R4).

use crate::base::time::LogTime;
use crate::base::{clock, limits, platform};
use crate::consensus::raft::{Group, longest_retention_of};
use crate::region::admin::homes::HomeAdmin;
use crate::region::failure::{Failure, storage_failure, unexpected_reply};
use crate::storage::codec::pb::LostEntries;
use crate::storage::store::StoreError;

impl HomeAdmin<'_> {
    /// The longest retention that a key of a lost region may have, in milliseconds. `None` without global groups.
    pub(crate) async fn longest_retention_ms(self) -> Result<Option<u64>, Failure> {
        let Some(global) = self.region.global() else {
            return Ok(None);
        };
        self.retention_covering(global.replicas().map(|replica| replica.group().clone()).collect()).await.map(Some)
    }

    /// Determines when the flag for lost entries ends, unless that is known. Until this has succeeded, it has no end.
    pub(crate) async fn limit_flag_of_lost_entries(self) {
        let runs = self.region.peers.runs();
        if let Some(lost) = runs.latest_loss().filter(|lost| lost.flagged_until_unix_ms == 0)
            && self.region.config().is_recovered()
            && let Ok(until) = self.end_of_retention().await
        {
            runs.record_lost_entries(LostEntries { flagged_until_unix_ms: until.unix_ms(), ..lost });
        }
    }

    /// The time by which every key that was granted until now would have expired.
    pub(crate) async fn end_of_retention(self) -> Result<LogTime, Failure> {
        let retention_ms = self.retention_covering(self.region.all_groups().cloned().collect()).await?;
        let log_times = self.region.all_groups().map(|group| group.state().log_time.unix_ms());
        let now = LogTime::from_unix_ms(log_times.fold(clock::wall_unix_ms(), u64::max));
        Ok(now.plus_ms(retention_ms).plus_ms(limits::MAX_KEY_TIME_AHEAD_MS))
    }

    /// The longest retention of the policies, and of the records in these groups.
    async fn retention_covering(self, replicas: Vec<Group>) -> Result<u64, Failure> {
        let (config, unnamed_ms) =
            (self.region.config.client.group().clone(), self.region.config().unnamed_severity().terms().retention_ms);
        let read = platform::run_blocking(move || {
            let of_policies = of_policies(&config)?.max(unnamed_ms);
            replicas.iter().try_fold(of_policies, covering_records)
        });
        read.await.map_err(|panicked| unexpected_reply(&panicked))?.map_err(|error| storage_failure(&error))
    }
}

/// The longest retention in any revision of the policies that is kept.
fn of_policies(config: &Group) -> Result<u64, StoreError> {
    config.cluster_config().revisions.keys().try_fold(0, |longest_ms, number| {
        let found = config.store().revision(*number)?.and_then(|(_, sources)| longest_retention_of(&sources));
        Ok(found.map_or(longest_ms, |(retention_ms, _)| retention_ms.max(longest_ms)))
    })
}

/// Doubles a retention until no record expires later: a `Complete` may ask for more than its policy.
fn covering_records(mut retention_ms: u64, replica: &Group) -> Result<u64, StoreError> {
    let now = replica.state().log_time.plus_ms(limits::MAX_KEY_TIME_AHEAD_MS);
    while retention_ms < *limits::RETENTION_MS.end()
        && !replica.store().expired(now.plus_ms(retention_ms), LogTime::from_unix_ms(u64::MAX), 1)?.is_empty()
    {
        retention_ms = retention_ms.saturating_mul(2).max(limits::MAX_KEY_TIME_AHEAD_MS);
    }
    Ok(retention_ms)
}
