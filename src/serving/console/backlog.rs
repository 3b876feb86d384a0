//! The keys whose outcome is unknown, of all tenants. Their index is ordered by name, so one task reads all of it again and
//! again, and keeps the oldest. It shares the pace of lists, which leaves the processors to calls.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::history::SAMPLE_MS;
use crate::base::ids::{PartitionId, TenantId};
use crate::base::{clock, limits};
use crate::region::Region;
use crate::region::failure::Failure;
use crate::region::queries::lists::KeyScan;
use crate::rules::reservation::record::RecordState;
use crate::rules::reservation::summary::{KeyFilter, KeySummary};
use crate::serving::api::config::default_deadline;

/// Keys that one scan checks.
const SCAN_KEYS: usize = 250;
/// The pause after a pass is at least this many times as long as the pass.
const PAUSE_FACTOR: u32 = 4;

/// The result of one pass.
#[derive(Clone, Debug, Default)]
pub(super) struct Backlog {
    /// When it began. 0 before the first one has ended.
    pub(super) at_unix_ms: u64,
    /// The number of keys that it found.
    pub(super) total: usize,
    /// Whether it has read everything. Otherwise there may be more keys, also older ones.
    pub(super) is_complete: bool,
    /// The oldest keys, oldest first.
    pub(super) oldest: Vec<(TenantId, KeySummary)>,
}

/// Keeps the result of the last pass.
#[derive(Default)]
pub(super) struct BacklogScanner {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    latest: Arc<Backlog>,
    /// The listed keys that were resolved since the running pass began, which may have read them before that.
    resolved: Vec<(String, String)>,
}

impl BacklogScanner {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn latest(&self) -> Arc<Backlog> {
        Arc::clone(&self.state().latest)
    }

    /// Removes a key that was resolved, so that it does not stay until the next pass.
    pub(super) fn remove(&self, tenant: &str, key: &str) {
        let mut state = self.state();
        if Arc::make_mut(&mut state.latest).remove(tenant, key) {
            state.resolved.push((tenant.to_owned(), key.to_owned()));
        }
    }

    fn end_pass(&self, mut backlog: Backlog) {
        backlog.keep_oldest();
        let mut state = self.state();
        for (tenant, key) in &state.resolved {
            backlog.remove(tenant, key);
        }
        state.latest = Arc::new(backlog);
    }

    /// Makes passes for as long as it is polled.
    pub(super) async fn run(&self, region: &Arc<Region>) {
        loop {
            let begun = clock::monotonic();
            self.state().resolved.clear();
            let mut backlog = Backlog { at_unix_ms: clock::wall_unix_ms(), is_complete: true, ..Backlog::default() };
            for partition in region.partition_count().all() {
                backlog.is_complete &= backlog.scan(region, partition).await.is_ok();
            }
            self.end_pass(backlog);
            let pause = clock::monotonic().since(begun).saturating_mul(PAUSE_FACTOR);
            tokio::time::sleep(pause.max(Duration::from_millis(SAMPLE_MS))).await;
        }
    }
}

impl Backlog {
    /// Adds the keys of a partition.
    async fn scan(&mut self, region: &Region, partition: PartitionId) -> Result<(), Failure> {
        let mut last_tenant = None;
        while let Some(tenant) = region.key_queries().next_unfinished_tenant(partition, last_tenant).await? {
            let filter = KeyFilter { state: Some(RecordState::OutcomeUnknown), ..KeyFilter::default() };
            let mut scan = KeyScan { tenant, filter, partition, after: String::new() };
            loop {
                let scanned = region.key_queries().scan(&scan, SCAN_KEYS, default_deadline()).await?;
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
    fn remove(&mut self, tenant: &str, key: &str) -> bool {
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
pub(super) fn place((tenant, summary): &(TenantId, KeySummary)) -> (u64, &str, &str) {
    (summary.changed_at.unix_ms(), tenant.as_str(), &summary.key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{Epoch, FencingToken};
    use crate::base::time::LogTime;

    #[test]
    fn a_key_that_is_resolved_during_a_pass_does_not_return() {
        let unknown = |key: &str| {
            let summary = KeySummary {
                key: key.to_owned(),
                state: RecordState::OutcomeUnknown,
                endpoint: String::new(),
                token: FencingToken { epoch: Epoch(1), sequence: 1 },
                attempt: 1,
                changed_at: LogTime::from_unix_ms(1),
                checkpoint_name: None,
                expires_at: None,
            };
            (TenantId::parse("acme").unwrap(), summary)
        };
        let pass = Backlog { total: 2, oldest: vec![unknown("a"), unknown("b")], ..Backlog::default() };
        let scanner = BacklogScanner::default();
        scanner.end_pass(pass.clone());
        scanner.remove("acme", "a");
        scanner.end_pass(pass);
        let latest = scanner.latest();
        assert_eq!((latest.total, latest.oldest.as_slice()), (1, [unknown("b")].as_slice()));
    }
}
