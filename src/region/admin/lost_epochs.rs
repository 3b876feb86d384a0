//! How long a region that is declared lost may hide keys: for the longest retention that was in force (R4).

use crate::base::limits;
use crate::base::platform;
use crate::base::time::LogTime;
use crate::consensus::raft::{Group, longest_retention_of};
use crate::region::admin::homes::HomeAdmin;
use crate::region::failure::{Failure, storage_failure, unexpected_reply};
use crate::storage::store::StoreError;

impl HomeAdmin<'_> {
    /// The longest retention that a key of a lost region may have, in milliseconds. `None` in a cluster whose version
    /// cannot store that.
    pub(crate) async fn longest_retention_ms(self) -> Result<Option<u64>, Failure> {
        let Some(global) = self.region.global().filter(|_| self.region.cluster_config().version.has_registration())
        else {
            return Ok(None);
        };
        let (config, unnamed_ms) =
            (self.region.config.client.group().clone(), self.region.config().unnamed_severity().terms().retention_ms);
        let replicas: Vec<Group> = global.replicas().map(|replica| replica.group().clone()).collect();
        let read = platform::run_blocking(move || {
            let of_policies = of_policies(&config)?.max(unnamed_ms);
            replicas.iter().try_fold(of_policies, covering_records)
        });
        read.await.map_err(|panicked| unexpected_reply(&panicked))?.map(Some).map_err(|error| storage_failure(&error))
    }
}

/// The longest retention in any revision of the policies that is kept.
fn of_policies(config: &Group) -> Result<u64, StoreError> {
    config.cluster_config().revisions.keys().try_fold(0, |longest_ms, number| {
        let found = config.store().revision(*number)?.and_then(|(_, sources)| longest_retention_of(&sources));
        Ok(found.map_or(longest_ms, |(retention_ms, _)| retention_ms.max(longest_ms)))
    })
}

/// Doubles a retention until no merged record expires later: a `Complete` may ask for more than its policy.
fn covering_records(mut retention_ms: u64, replica: &Group) -> Result<u64, StoreError> {
    let now = replica.state().log_time.plus_ms(limits::MAX_KEY_TIME_AHEAD_MS);
    while retention_ms < *limits::RETENTION_MS.end()
        && !replica.store().expired(now.plus_ms(retention_ms), LogTime::from_unix_ms(u64::MAX), 1)?.is_empty()
    {
        retention_ms = retention_ms.saturating_mul(2).max(limits::MAX_KEY_TIME_AHEAD_MS);
    }
    Ok(retention_ms)
}
