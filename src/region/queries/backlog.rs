//! Counts the keys whose outcome is unknown, of all tenants, and keeps the oldest. It shares the pace of lists.

use std::time::Duration;

use crate::base::ids::{PartitionId, TenantId};
use crate::base::{clock, humanize, limits};
use crate::region::Region;
use crate::region::failure::Failure;
use crate::region::queries::lists::KeyScan;
use crate::rules::reservation::record::RecordState;
use crate::rules::reservation::summary::{KeyFilter, KeySummary};

/// Keys that one scan checks.
const SCAN_KEYS: usize = 250;

/// The result of one pass.
#[derive(Clone, Debug, Default)]
pub(crate) struct Backlog {
    /// When it began. 0 before the first one has ended.
    pub(crate) at_unix_ms: u64,
    /// The number of keys that it found.
    pub(crate) total: usize,
    /// Whether it has read everything. Otherwise there may be more keys, also older ones.
    pub(crate) is_complete: bool,
    /// The oldest keys, oldest first.
    pub(crate) oldest: Vec<(TenantId, KeySummary)>,
}

impl Backlog {
    /// Makes a pass. If it is cancelled, the backlog has the keys that were found until then.
    pub(crate) async fn read(&mut self, region: &Region) {
        self.at_unix_ms = clock::wall_unix_ms();
        let mut is_complete = true;
        for partition in region.partition_count().all() {
            is_complete &= self.scan(region, partition).await.is_ok();
        }
        self.is_complete = is_complete;
        self.keep_oldest();
    }

    /// How many keys there are, and the endpoint of the oldest, with its tenant. `None` if none was found.
    pub(crate) fn summary(&self) -> Option<(String, &TenantId)> {
        let (tenant, oldest) = self.oldest.iter().min_by_key(|key| place(key))?;
        let (least, keys) = (if self.is_complete { "" } else { "At least " }, humanize::counted(self.total, "request"));
        let which = if self.total > 1 { "the oldest " } else { "" };
        Some((format!("{least}{keys} with an unknown outcome, {which}on {}", oldest.endpoint), tenant))
    }

    /// Adds the keys of a partition.
    async fn scan(&mut self, region: &Region, partition: PartitionId) -> Result<(), Failure> {
        let mut last_tenant = None;
        while let Some(tenant) = region.key_queries().next_unfinished_tenant(partition, last_tenant).await? {
            let filter = KeyFilter { state: Some(RecordState::OutcomeUnknown), ..KeyFilter::default() };
            let mut scan = KeyScan { tenant, filter, partition, after: String::new() };
            loop {
                let until = clock::monotonic().plus(Duration::from_millis(limits::CALL_TIMEOUT_MS));
                let scanned = region.key_queries().scan(&scan, SCAN_KEYS, until).await?;
                self.total += scanned.keys.len();
                self.oldest.extend(scanned.keys.into_iter().map(|summary| (scan.tenant.clone(), summary)));
                if self.oldest.len() > limits::MAX_BACKLOG_KEYS + SCAN_KEYS {
                    self.keep_oldest();
                }
                let Some(last) = scanned.last else { break };
                scan.after = last;
            }
            last_tenant = Some(scan.tenant);
        }
        Ok(())
    }

    /// Removes a key, and returns whether it was listed.
    pub(crate) fn remove(&mut self, tenant: &str, key: &str) -> bool {
        let listed = self.oldest.len();
        self.oldest.retain(|(of, summary)| of.as_str() != tenant || summary.key != key);
        self.total -= listed - self.oldest.len();
        self.oldest.len() < listed
    }

    fn keep_oldest(&mut self) {
        self.oldest.sort_by(|a, b| place(a).cmp(&place(b)));
        self.oldest.truncate(limits::MAX_BACKLOG_KEYS);
    }
}

/// The order of the keys: oldest first.
pub(crate) fn place((tenant, summary): &(TenantId, KeySummary)) -> (u64, &str, &str) {
    (summary.changed_at.unix_ms(), tenant.as_str(), &summary.key)
}
