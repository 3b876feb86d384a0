//! What the regions say about each order at the end, when all faults are repaired.

use std::sync::Arc;
use std::time::Duration;

use holdfast_client::client::{KeyState, ListKeys, Outcome};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::effect_log::{FinalResponse, Order, OrderKind, OrderLog};
use super::{DEADLINE, PaymentsWorkload, TENANT, locked, reserve_call};
use crate::{clock, harness};

/// Deadline for all regions to return the same responses after all faults were repaired.
const AGREEMENT_DEADLINE: Duration = Duration::from_secs(120);
/// Concurrent requests in that check, and the approximate maximum of orders.
const MAX_CONCURRENT_CHECKS: usize = 32;
const MAX_CHECKED_ORDERS: usize = 50_000;

impl PaymentsWorkload {
    /// Marks the transfers whose keys a region lists as held.
    ///
    /// # Errors
    /// If a region does not list its keys.
    pub async fn find_held_transfers(&self) -> anyhow::Result<()> {
        let held = ListKeys::new(TENANT).state(KeyState::OutcomeUnknown).endpoint(OrderKind::Transfer.endpoint());
        for (_, client) in &self.regions {
            let mut next = Some(String::new());
            while let Some(after) = next {
                let list = async || Ok(client.list_keys(held.clone().after(&after)).await.ok());
                let page = harness::until("a region lists its keys", AGREEMENT_DEADLINE, list).await?;
                for logged in locked(&self.effect_log).values_mut() {
                    logged.is_held |= page.keys.iter().any(|held| held.key == logged.key);
                }
                next = page.next;
            }
        }
        Ok(())
    }

    /// Requests every response from every region again, and records the results.
    pub async fn check_final_responses(self: &Arc<Self>) {
        let orders: Vec<(Order, OrderKind, String)> = {
            let effect_log = locked(&self.effect_log);
            let answered = effect_log.iter().filter(|(_, logged)| !logged.responses.is_empty());
            let every = (effect_log.len() / MAX_CHECKED_ORDERS).max(1);
            let is_odd = |logged: &OrderLog| {
                logged.effects.len() > 1 || logged.completed.len() > 1 || logged.responses.len() > 1
            };
            let picked = answered.enumerate().filter(|(at, (_, logged))| at % every == 0 || is_odd(logged));
            picked.map(|(_, (order, logged))| (*order, logged.class, logged.key.clone())).collect()
        };
        let end = clock::now() + AGREEMENT_DEADLINE;
        let mut tasks = JoinSet::new();
        for (order, class, key) in orders {
            if tasks.len() >= MAX_CONCURRENT_CHECKS {
                tasks.join_next().await;
            }
            let workload = Arc::clone(self);
            tasks.spawn(async move { workload.request_from_all_regions(order, class, &key, end).await });
        }
        while tasks.join_next().await.is_some() {}
    }

    /// Requests a response from each region. Regions that granted the order as `local` agree only after some time.
    async fn request_from_all_regions(&self, order: Order, class: OrderKind, key: &str, end: Duration) {
        loop {
            let mut last = Vec::new();
            for region in 0..self.regions.len() {
                last.extend(self.final_response(region, order, class, key, end).await);
            }
            let first = last.first().map(|first| first.body.clone());
            let agree = last.iter().all(|one| Some(&one.body) == first.as_ref());
            if agree || !self.has_local_grants(order) || clock::now() > end {
                self.update_order(order, |logged| logged.final_responses = last);
                return;
            }
            sleep(DEADLINE / 10).await;
        }
    }

    async fn final_response(
        &self,
        at: usize,
        order: Order,
        class: OrderKind,
        key: &str,
        end: Duration,
    ) -> Option<FinalResponse> {
        let (region, client) = self.regions.get(at)?;
        let found = loop {
            match client.reserve(reserve_call(TENANT, order, class, key)).await {
                Ok(Outcome::Replay(replay)) => {
                    let body = self.replayed(replay.envelope.body);
                    return Some(FinalResponse { region, body, winner: replay.fencing });
                }
                // This region has not received the order yet.
                Ok(Outcome::Granted(grant)) if self.has_local_grants(order) && clock::now() <= end => {
                    let _lapses = grant.release().await;
                    sleep(DEADLINE / 10).await;
                }
                // No further replication corrects these outcomes.
                Ok(found @ (Outcome::Granted(_) | Outcome::Mismatch | Outcome::Expired)) => break format!("{found:?}"),
                Ok(found) if clock::now() > end => break format!("{found:?}"),
                Err(error) if clock::now() > end => break error.to_string(),
                Ok(_) | Err(_) => sleep(DEADLINE / 10).await,
            }
        };
        // All faults are repaired, and grants to other requests have lapsed, so no shared key excuses this.
        self.update_order(order, |logged| {
            (logged.refused, logged.is_shared) = (Some(format!("{region} returned {found}")), false)
        });
        None
    }

    /// Whether regions granted an order as `local`, and so agree on it only after some time.
    fn has_local_grants(&self, order: Order) -> bool {
        locked(&self.effect_log).get(&order).is_some_and(OrderLog::has_local_grants)
    }
}
