//! Bounds the reads of the disk that calls cause, and shares them among tenants.
//!
//! A consumer whose offset was reset replays a day's keys, and none of them is cached. Each tenant's calls therefore wait in
//! a queue of their own, and only the first few of each reach the common one.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::base::ids::{RecordKey, TenantId};
use crate::base::telemetry::metrics::Overload;
use crate::base::{limits, platform};
use crate::region::admission::tenant_queues::TenantQueues;
use crate::region::failure::{Failure, overloaded};
use crate::region::partition::Partition;
use crate::storage::store::GroupStore;

/// Where a call waits for its turn.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Queueing {
    /// Behind the other calls of its tenant.
    Behind,
    /// In front of them. Another region has admitted the grant already, and waits for this vote.
    Ahead,
}

/// The reads of one node.
pub(crate) struct DiskReads {
    all: Arc<Semaphore>,
    tenants: TenantQueues,
}

impl DiskReads {
    pub(crate) fn new(cores: usize) -> Self {
        let per_tenant = cores.max(limits::MIN_DISK_READS);
        Self {
            all: Arc::new(Semaphore::new(per_tenant * limits::DISK_READS_FACTOR)),
            tenants: TenantQueues::new(per_tenant),
        }
    }

    /// Brings the records of a key into the cache, if they are not there. A call does that before it reads any state, so
    /// that the wait does not fall between reads whose order matters (R7).
    pub(crate) async fn read_ahead(
        &self,
        partition: &Partition,
        key: &RecordKey,
        queueing: Queueing,
    ) -> Result<(), Failure> {
        let merged = partition.global_view.as_ref().map(|view| view.replica.group().store());
        let cold =
            [Some(partition.group.store()), merged].map(|store| store.filter(|store| !store.is_cached(key)).cloned());
        if cold.iter().all(Option::is_none) {
            return Ok(());
        }
        // A follower reads a key only to spare the leader a replay. Callers that know only this node would otherwise keep
        // waiting for its disk after it has given way.
        let leadership = partition.group.leader();
        if !leadership.leads && leadership.leader.is_some() && partition.group.store().hung_read().is_some() {
            return Err(Failure::NotLeader { leader: leadership.leader });
        }
        Box::pin(self.load(cold, key.clone(), queueing)).await
    }

    async fn load(&self, stores: [Option<GroupStore>; 2], key: RecordKey, queueing: Queueing) -> Result<(), Failure> {
        let turn = self.wait_for_turn(&key.tenant, queueing).await?;
        let running = stores.iter().flatten().next().map(GroupStore::begin_read);
        // The work owns the turn, so callers that leave cannot pile up threads behind a slow disk.
        platform::run_disk_read(Box::new(move || {
            stores.iter().flatten().for_each(|store| store.load_into_cache(&key));
            drop((running, turn));
        }))
        .await;
        Ok(())
    }

    async fn wait_for_turn(
        &self,
        tenant: &TenantId,
        queueing: Queueing,
    ) -> Result<[Option<OwnedSemaphorePermit>; 2], Failure> {
        let turn = async {
            let own = match queueing {
                Queueing::Behind => Some(self.tenants.turn(tenant).await),
                Queueing::Ahead => None,
            };
            [own, Arc::clone(&self.all).acquire_owned().await.ok()]
        };
        // Also on endpoints that fail open. Middleware takes a timeout for an outage, and executes a completed key again.
        // After a refusal it looks the key up first.
        timeout(Duration::from_millis(limits::MAX_DISK_READ_WAIT_MS), turn)
            .await
            .map_err(|_| overloaded(Overload::DiskReads))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_tenant_waits_only_for_its_own_reads() {
        let (reads, [busy, other]) = (DiskReads::new(1), ["busy", "other"].map(|name| TenantId::parse(name).unwrap()));
        let turns = join_all((0..20).map(|_| reads.wait_for_turn(&busy, Queueing::Behind))).await;
        assert_eq!(turns.iter().flatten().count(), limits::MIN_DISK_READS);
        assert!(reads.wait_for_turn(&other, Queueing::Behind).await.is_ok());
        assert!(reads.wait_for_turn(&busy, Queueing::Ahead).await.is_ok());
        drop(turns);
        assert!(reads.wait_for_turn(&busy, Queueing::Behind).await.is_ok());
    }
}
