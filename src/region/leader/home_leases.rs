//! The home leases of one term: this node's permissions to grant the keys of a home (R1).

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use crate::base::clock::{self, Monotonic};
use crate::base::ids::{Epoch, HomeId};

/// Maximum wait for the first home lease of an epoch or a term. Calls wait until as long after the end of a lease.
const LEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// The home leases by home, each with its epoch and its end.
#[derive(Default)]
pub(crate) struct HomeLeases {
    leases: Mutex<HashMap<HomeId, (Epoch, Monotonic)>>,
    renewed: Notify,
}

impl HomeLeases {
    fn leases(&self) -> MutexGuard<'_, HashMap<HomeId, (Epoch, Monotonic)>> {
        self.leases.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stores a renewed lease, unless the stored one of the same epoch ends later.
    pub(crate) fn renew(&self, home: &HomeId, epoch: Epoch, until: Monotonic) {
        let mut leases = self.leases();
        if leases.get(home).is_none_or(|(known, end)| *known != epoch || *end < until) {
            leases.insert(home.clone(), (epoch, until));
        }
        drop(leases);
        self.renewed.notify_waiters();
    }

    /// The time left of a home lease. Zero if there is none for this epoch.
    pub(crate) fn left(&self, home: &HomeId, epoch: Epoch) -> Duration {
        let held = self.leases().get(home).copied().filter(|(known, _)| *known == epoch);
        held.map_or(Duration::ZERO, |(_, until)| until.since(clock::monotonic()))
    }

    /// Waits for a lease that is about to come: the first of an epoch, which is requested as soon as the epoch begins,
    /// or a renewal that is a little late. Returns whether a lease is running.
    pub(crate) async fn wait_for_lease(&self, home: &HomeId, epoch: Epoch, until: Monotonic) -> bool {
        let end = self.leases().get(home).filter(|(known, _)| *known == epoch).map(|(_, end)| *end);
        let until = until.min(end.unwrap_or_else(clock::monotonic).plus(LEASE_TIMEOUT));
        let is_running = || (!self.left(home, epoch).is_zero()).then_some(());
        clock::wait_until(&self.renewed, until, is_running).await.is_some()
    }
}
