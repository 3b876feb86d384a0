//! The keys whose outcome is unknown, of all tenants. Their index is ordered by name, so one task reads all of it again and
//! again, and keeps the oldest. It shares the pace of lists, which leaves the processors to calls.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::history::SAMPLE_MS;
use crate::base::clock;
use crate::region::Region;
use crate::region::queries::backlog::Backlog;

/// The pause after a pass is at least this many times as long as the pass.
const PAUSE_FACTOR: u32 = 4;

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
            let mut backlog = Backlog::default();
            backlog.read(region).await;
            self.end_pass(backlog);
            let pause = clock::monotonic().since(begun).saturating_mul(PAUSE_FACTOR);
            tokio::time::sleep(pause.max(Duration::from_millis(SAMPLE_MS))).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{Epoch, FencingToken, TenantId};
    use crate::base::time::LogTime;
    use crate::rules::reservation::record::RecordState;
    use crate::rules::reservation::summary::KeySummary;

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
