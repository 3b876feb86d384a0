//! Keeps a storm of replays from delaying everything else on a node whose processors are busy.
//!
//! The runtime gives each task that is ready one turn in a round. A replay needs one turn, but an order or the renewal of a
//! lease needs dozens in a row. With a thousand clients that replay as fast as they can, each of those turns would come
//! after a thousand replays, and the home would fail over although nothing has failed. So a busy node returns only a few
//! replays of each tenant in a round. The others wait here, where they cost no time, and their clients send nothing
//! meanwhile. A round ends when no task is ready, so no processor idles and no fewer replays are served.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::task::yield_now;
use tokio::time::timeout;

use crate::base::ids::TenantId;
use crate::base::limits;
use crate::region::admission::tenant_queues::TenantQueues;

/// The replays of one node that are ready to be returned.
pub(crate) struct ReplayPacing {
    beats_left: AtomicU32,
    tenants: TenantQueues,
    /// A permit for each byte that the bodies of further waiting replays may have.
    memory: Semaphore,
}

impl ReplayPacing {
    pub(crate) fn new(cores: usize) -> Self {
        Self {
            beats_left: AtomicU32::new(0),
            tenants: TenantQueues::new(cores * limits::PACED_REPLAYS_PER_CORE),
            memory: Semaphore::new(limits::PACED_REPLAY_BYTES),
        }
    }

    /// Records how late a task was continued on a beat.
    pub(crate) fn record(&self, late: Duration) {
        // Pacing makes the node prompt. If it ended for that reason, all waiting clients would return at once.
        let is_storm = self.is_on() && self.tenants.is_any_full();
        let beats_left = match is_storm || late >= Duration::from_millis(limits::BUSY_DELAY_MS) {
            true => limits::PACED_BEATS,
            false => self.beats_left.load(Ordering::Relaxed).saturating_sub(1),
        };
        self.beats_left.store(beats_left, Ordering::Relaxed);
    }

    /// Whether replays have to wait for their turns.
    pub(crate) fn is_on(&self) -> bool {
        self.beats_left.load(Ordering::Relaxed) > 0
    }

    /// Waits for the turn of a replay, but no longer than `patience`. It is never refused: its work is done.
    pub(crate) async fn wait_for_turn(&self, tenant: &TenantId, body_bytes: usize, patience: Duration) {
        let Ok(_memory) = self.memory.try_acquire_many(u32::try_from(body_bytes).unwrap_or(u32::MAX)) else { return };
        if let Ok(_turn) = timeout(patience, self.tenants.turn(tenant)).await {
            yield_now().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::AtomicUsize;

    use tokio::task::JoinSet;

    use super::*;

    const CLIENTS: usize = 1_000;
    const BUSY: Duration = Duration::from_millis(limits::BUSY_DELAY_MS);

    /// How many replays a storm gets between two turns of another task, on a node that was so late.
    async fn replays_in_a_round(late: Duration) -> usize {
        let (pacing, served) = (Arc::new(ReplayPacing::new(1)), Arc::new(AtomicUsize::new(0)));
        pacing.record(late);
        let mut clients = JoinSet::new();
        for _ in 0..CLIENTS {
            let (pacing, served) = (Arc::clone(&pacing), Arc::clone(&served));
            clients.spawn(async move {
                for _ in 0..100 {
                    if pacing.is_on() {
                        pacing.wait_for_turn(&TenantId::parse("shop").unwrap(), 512, Duration::from_secs(1)).await;
                    }
                    served.fetch_add(1, Ordering::Relaxed);
                    yield_now().await;
                }
            });
        }
        let mut other = JoinSet::new();
        other.spawn(async move {
            for _ in 0..20 {
                yield_now().await;
            }
            served.load(Ordering::Relaxed) / 20
        });
        other.join_next().await.unwrap().unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn other_work_of_a_busy_node_waits_for_a_few_replays_only() {
        assert!(replays_in_a_round(Duration::ZERO).await > CLIENTS / 2);
        assert!((1..=limits::PACED_REPLAYS_PER_CORE).contains(&replays_in_a_round(BUSY).await));
    }

    #[tokio::test(start_paused = true)]
    async fn a_replay_waits_only_for_its_own_tenant_and_not_beyond_its_patience() {
        let (pacing, [busy, other]) =
            (ReplayPacing::new(1), ["busy", "other"].map(|name| TenantId::parse(name).unwrap()));
        let _all =
            futures_util::future::join_all((0..limits::PACED_REPLAYS_PER_CORE).map(|_| pacing.tenants.turn(&busy)))
                .await;
        let patience = Duration::from_secs(1);
        assert!(timeout(patience / 2, pacing.wait_for_turn(&other, 512, patience)).await.is_ok());
        assert!(timeout(patience / 2, pacing.wait_for_turn(&busy, 512, patience)).await.is_err());
        assert!(timeout(patience * 2, pacing.wait_for_turn(&busy, 512, patience)).await.is_ok());
        let too_large = pacing.wait_for_turn(&busy, limits::PACED_REPLAY_BYTES + 1, patience);
        assert!(timeout(patience / 2, too_large).await.is_ok());
    }

    #[tokio::test]
    async fn pacing_ends_when_the_node_is_prompt_and_no_replay_has_to_wait() {
        let (pacing, tenant) = (ReplayPacing::new(1), TenantId::parse("shop").unwrap());
        pacing.record(BUSY);
        let turns = (0..limits::PACED_REPLAYS_PER_CORE).map(|_| pacing.tenants.turn(&tenant));
        let storm = futures_util::future::join_all(turns).await;
        (0..limits::PACED_BEATS).for_each(|_| pacing.record(Duration::ZERO));
        assert!(pacing.is_on());
        drop(storm);
        (0..limits::PACED_BEATS).for_each(|_| pacing.record(Duration::ZERO));
        assert!(!pacing.is_on());
    }
}
