//! Orders that a region completes while it is cut off, and whose callers then ask another region.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context as _;
use holdfast_client::client::Client;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::effect_log::{Order, OrderKind, OrderLog};
use super::{DEADLINE, PaymentsWorkload, ServiceResponse, TENANT, locked, spawn};

/// Their numbers, above those of all other orders.
const ORDERS: std::ops::RangeFrom<Order> = 1 << 40..;
/// Some services die, so one order of each kind would not be enough.
const ORDERS_AT_ONCE: usize = 18;

impl PaymentsWorkload {
    /// Executes payments, mails and transfers at the nodes of one region. Their keys are tagged, and so need no other region.
    /// Returns whether a payment and a mail were completed.
    ///
    /// # Errors
    /// If an address or the name of the region is invalid.
    pub(crate) async fn complete_tail(self: &Arc<Self>, region: usize, nodes: &[SocketAddr]) -> anyhow::Result<bool> {
        let (home, usual) = self.regions.get(region).context("there is no such region")?;
        // A client that knows other regions repeats its completions there after a failover, which ends the doubt.
        let nodes = nodes.iter().map(ToString::to_string);
        let client = Client::builder().nodes(nodes).deadline(DEADLINE).connect_lazy()?;
        let mut requests = JoinSet::new();
        let earlier = locked(&self.effect_log).range(ORDERS).count();
        let classes = [OrderKind::Payment, OrderKind::Mail, OrderKind::Transfer].into_iter().cycle();
        for (order, class) in ORDERS.skip(earlier).take(ORDERS_AT_ONCE).zip(classes) {
            let (key, client, workload) = (usual.mint_key(TENANT, home)?, client.clone(), Arc::clone(self));
            locked(&self.effect_log).insert(order, OrderLog::new(class, "caller of a lost region", key.as_str()));
            requests.spawn(async move { workload.serve_with(&client, order, class, key.as_str()).await });
        }
        // The responses are lost with the region.
        requests.join_all().await;
        let effect_log = locked(&self.effect_log);
        let completed = || effect_log.range(ORDERS).skip(earlier).filter(|(_, logged)| !logged.completed.is_empty());
        Ok([OrderKind::Payment, OrderKind::Mail]
            .iter()
            .all(|kind| completed().any(|(_, logged)| logged.class == *kind)))
    }

    /// Lets the callers of those orders retry in another region, until they have a response.
    pub(crate) fn retry_tail(self: &Arc<Self>, region: usize) {
        let effect_log = locked(&self.effect_log);
        for (&order, logged) in effect_log.range(ORDERS) {
            let (class, key) = (logged.class, logged.key.clone());
            let workload = Arc::clone(self);
            spawn(&self.callers, async move {
                loop {
                    if let ServiceResponse::Done(body) = workload.serve(region, order, class, &key).await {
                        workload.update_order(order, |logged| logged.add_response(&body));
                        return;
                    }
                    sleep(DEADLINE / 10).await;
                }
            });
        }
    }

    /// Whether a completed payment of them was in doubt after the failover, and a mail was completed a second time.
    pub(crate) fn has_met_tail(&self) -> bool {
        let effect_log = locked(&self.effect_log);
        let orders = || effect_log.range(ORDERS).map(|(_, logged)| logged);
        orders().any(|logged| logged.unreplicated.as_ref().is_some_and(|hidden| hidden.is_done))
            && orders().any(|logged| logged.class == OrderKind::Mail && logged.completed.len() > 1)
    }
}
