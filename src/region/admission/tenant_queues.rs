//! A queue for each tenant, so that the calls of one never wait behind those of another.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::base::hashing::KeyedHasher;
use crate::base::ids::TenantId;

/// Lets a fixed number of each tenant's calls proceed at a time, in the order of their arrival.
pub(super) struct TenantQueues {
    turns: usize,
    tenants: Mutex<HashMap<TenantId, Weak<Semaphore>, KeyedHasher>>,
}

impl TenantQueues {
    pub(super) fn new(turns: usize) -> Self {
        Self { turns, tenants: Mutex::default() }
    }

    /// Waits for a turn, which lasts until the permit is dropped.
    pub(super) async fn turn(&self, tenant: &TenantId) -> OwnedSemaphorePermit {
        self.queue_of(tenant).acquire_owned().await.expect("a queue is never closed")
    }

    /// Whether the next call of some tenant would have to wait.
    pub(super) fn is_any_full(&self) -> bool {
        let tenants = self.tenants.lock().unwrap_or_else(PoisonError::into_inner);
        tenants.values().filter_map(Weak::upgrade).any(|queue| queue.available_permits() == 0)
    }

    fn queue_of(&self, tenant: &TenantId) -> Arc<Semaphore> {
        let mut tenants = self.tenants.lock().unwrap_or_else(PoisonError::into_inner);
        tenants.get(tenant).and_then(Weak::upgrade).unwrap_or_else(|| {
            // Clients may choose the names of tenants, so those without calls are removed before the table grows.
            if tenants.len() == tenants.capacity() {
                tenants.retain(|_, queue| queue.strong_count() > 0);
            }
            let queue = Arc::new(Semaphore::new(self.turns));
            tenants.insert(tenant.clone(), Arc::downgrade(&queue));
            queue
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenants_without_calls_are_forgotten() {
        let queues = TenantQueues::new(1);
        (0..1_000).for_each(|number| drop(queues.queue_of(&TenantId::parse(&format!("t{number}")).unwrap())));
        assert!(queues.tenants.lock().unwrap().len() < 10);
    }
}
