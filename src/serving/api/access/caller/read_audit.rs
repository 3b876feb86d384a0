//! Writes the audit entry of a backup, or of a read of stored data, before the data leaves the node.
//!
//! The audit log keeps a fixed number of entries, so bulk reads would displace decisions and drills. Only the first reads
//! of a caller in a day get an entry each. Later ones share an entry, and each is a line in the node's log.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use super::{Caller, UNAUTHENTICATED};
use crate::base::clock::{self, Monotonic};
use crate::base::ids::Digest;
use crate::base::limits;
use crate::region::failure::Cause;
use crate::router::Router;
use crate::rules::cluster_config::audit::AuditAction;
use crate::rules::cluster_config::{ConfigChange, ConfigCommand, Signature};
use crate::serving::api::access::identity::Identity;
use crate::serving::api::error::ApiError;

/// Retry time after a read that could not be audited.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// How a caller gets stored data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::serving::api) enum ReadKind {
    /// A Lookup, or a page of conflicts.
    Query,
    /// A Reserve or a Claim. It is answered even without its entry: a service that fails open would execute the request
    /// whose replay is withheld, and a grant is committed already.
    Reservation,
    Backup,
}

/// The current periods, by the name of the caller and by whether they count its backups.
#[derive(Default)]
pub(in crate::serving::api::access) struct ReadPeriods(Mutex<BTreeMap<(String, bool), Arc<ReadPeriod>>>);

struct ReadPeriod {
    ends: Monotonic,
    reads: AtomicU64,
    /// The number of the last read that a shared entry covers. Locked while such an entry is written.
    covered: tokio::sync::Mutex<u64>,
}

impl Caller {
    /// Whether the caller's reads of stored data are audited.
    pub(in crate::serving::api) fn has_audited_reads(&self) -> bool {
        self.0.as_ref().is_some_and(|caller| {
            caller.identity.has_audited_reads(&caller.gate.router.region().cluster_config().credentials)
        })
    }

    /// Records that the caller gets the stored data of `target`. After an error the data must not be sent.
    pub(in crate::serving::api) async fn audit_read(
        &self,
        router: &Router,
        kind: ReadKind,
        target: &str,
    ) -> Result<(), ApiError> {
        // The user of the socket can read the node's files anyway, and needs a way in while there is no majority.
        let is_enforced = self
            .0
            .as_ref()
            .is_some_and(|caller| caller.gate.is_enforced && !matches!(caller.identity, Identity::AdminSocket));
        let (timeout_ms, needs_entry) = match kind {
            ReadKind::Query | ReadKind::Backup => (limits::READ_AUDIT_TIMEOUT_MS, is_enforced),
            ReadKind::Reservation => (limits::RESERVE_AUDIT_TIMEOUT_MS, false),
        };
        let recording = self.record_read(router, kind, target);
        let reason = match tokio::time::timeout(Duration::from_millis(timeout_ms), recording).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no majority committed the entry within {timeout_ms} ms"),
        };
        if needs_entry {
            let text = format!("the audit log cannot record this read ({reason}): retry, or call through admin.sock");
            return Err(Cause::other(text, RETRY_AFTER).definite().into());
        }
        let (name, digest) = (self.name(), Digest::of(target.as_bytes()));
        tracing::warn!(name, ?kind, ?digest, %reason, "stored data is read without an audit entry");
        Ok(())
    }

    /// Counts a read, and returns when an entry covers it.
    async fn record_read(&self, router: &Router, kind: ReadKind, target: &str) -> Result<(), ApiError> {
        let Some((caller, name)) = self.0.as_ref().zip(self.name()) else {
            return self.commit_read(router, kind, target.to_owned()).await;
        };
        let period = caller.gate.read_periods.current(name, kind, clock::monotonic());
        let number = period.reads.fetch_add(1, Ordering::Relaxed).saturating_add(1);
        if number <= limits::MAX_SINGLY_AUDITED_READS {
            return self.commit_read(router, kind, target.to_owned()).await;
        }
        let mut covered = period.covered.lock().await;
        if number > *covered {
            // The next power of ten, so the entries show the size of a bulk read, also after a crash.
            let last = 10_u64.saturating_pow(number.ilog10() + 1);
            self.commit_read(router, kind, format!("{target}, and more: up to {last} in this day")).await?;
            *covered = last;
        }
        let digest = Digest::of(target.as_bytes());
        tracing::info!(name, ?kind, ?digest, "stored data is read under a shared audit entry");
        Ok(())
    }

    async fn commit_read(&self, router: &Router, kind: ReadKind, target: String) -> Result<(), ApiError> {
        let action = match kind {
            ReadKind::Backup => AuditAction::Backup,
            ReadKind::Query | ReadKind::Reservation => AuditAction::ShowResponse,
        };
        let address = self.0.as_ref().and_then(|caller| caller.address);
        let from = address.map(|address| format!(" from {}", address.ip())).unwrap_or_default();
        let reason = format!("a call to node {}{from}", router.region().node_id());
        let signature = Signature { actor: self.name().unwrap_or(UNAUTHENTICATED).into(), reason: reason.into() };
        let command = ConfigCommand { signature, kind: ConfigChange::Note { action, target } };
        Box::pin(router.change_config(command)).await?;
        Ok(())
    }
}

impl ReadPeriods {
    /// The period of a caller. It begins with the first read after the previous one has ended.
    fn current(&self, name: &str, kind: ReadKind, now: Monotonic) -> Arc<ReadPeriod> {
        let mut periods = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let id = (name.to_owned(), kind == ReadKind::Backup);
        if let Some(period) = periods.get(&id).filter(|period| now < period.ends) {
            return Arc::clone(period);
        }
        periods.retain(|_, period| now < period.ends);
        if periods.len() >= limits::MAX_COUNTED_READERS {
            periods.pop_first();
        }
        let ends = now.plus(Duration::from_millis(limits::READ_AUDIT_PERIOD_MS));
        let period = Arc::new(ReadPeriod { ends, reads: AtomicU64::new(0), covered: tokio::sync::Mutex::new(0) });
        periods.insert(id, Arc::clone(&period));
        period
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::region::fixture::Fixture;
    use crate::rules::cluster_config::credentials::Proof;
    use crate::serving::api::AuthMode;
    use crate::serving::api::access::Gate;

    #[tokio::test]
    async fn without_an_entry_only_queries_and_backups_over_the_network_are_refused() {
        let node = Fixture::sole_voter().await;
        let router = Router::new(Arc::clone(&node.region), Arc::clone(&node.peers));
        node.region.shutdown().await;
        let is_served = async |mode: AuthMode, identity: Identity, kind: ReadKind| {
            let issuers = crate::serving::issuers::Issuers::start(&[], None, &mut tokio::task::JoinSet::new());
            let caller = Caller::new(Gate::new(router.clone(), mode, issuers).unwrap(), identity, None);
            caller.audit_read(&router, kind, "key acme/a").await.is_ok()
        };
        let token = || Identity::Token(Proof::Token(Digest([7; 32])));
        let served = tokio::join!(
            is_served(AuthMode::Require, token(), ReadKind::Query),
            is_served(AuthMode::Require, token(), ReadKind::Backup),
            is_served(AuthMode::Require, token(), ReadKind::Reservation),
            is_served(AuthMode::Require, Identity::AdminSocket, ReadKind::Backup),
            is_served(AuthMode::Observe, token(), ReadKind::Query),
        );
        assert_eq!(served, (false, false, true, true, true));
    }

    #[test]
    fn each_caller_has_counts_of_its_own_for_a_day() {
        let (periods, day_ms) = (ReadPeriods::default(), limits::READ_AUDIT_PERIOD_MS);
        let earlier_reads = |name, kind, at_ms| {
            periods
                .current(name, kind, Monotonic::at(Duration::from_millis(at_ms)))
                .reads
                .fetch_add(1, Ordering::Relaxed)
        };
        assert_eq!(earlier_reads("ada", ReadKind::Query, 0), 0);
        assert_eq!(earlier_reads("ada", ReadKind::Backup, 0), 0);
        assert_eq!(earlier_reads("bob", ReadKind::Query, 0), 0);
        assert_eq!(earlier_reads("ada", ReadKind::Reservation, day_ms - 1), 1);
        assert_eq!(earlier_reads("ada", ReadKind::Query, day_ms), 0);
        assert_eq!(periods.0.lock().unwrap().len(), 1, "periods that have ended are removed");
    }
}
