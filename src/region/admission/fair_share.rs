//! Capacity that tenants share. How much a tenant may take depends on what is free, so that no tenant leaves the others
//! without any.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::base::hashing::KeyedHasher;
use crate::base::ids::TenantId;
use crate::base::limits;

/// Whether a tenant that has taken `own` of `most` places may take one more, while all tenants together have taken
/// `all`.
pub(crate) const fn has_room(most: usize, all: usize, own: usize) -> bool {
    own < most.saturating_sub(all).saturating_mul(limits::TENANT_SHARE_FACTOR)
}

/// A count for each tenant, and their sum.
#[derive(Debug, Default)]
pub(crate) struct TenantCounts {
    total: usize,
    by_tenant: HashMap<TenantId, usize, KeyedHasher>,
}

impl TenantCounts {
    pub(crate) const fn total(&self) -> usize {
        self.total
    }

    pub(crate) fn by_tenant(&self, tenant: &TenantId) -> usize {
        self.by_tenant.get(tenant).copied().unwrap_or_default()
    }

    pub(crate) fn add(&mut self, tenant: &TenantId) {
        self.total = self.total.saturating_add(1);
        match self.by_tenant.get_mut(tenant) {
            Some(count) => *count = count.saturating_add(1),
            None => drop(self.by_tenant.insert(tenant.clone(), 1)),
        }
    }

    pub(crate) fn remove(&mut self, tenant: &TenantId) {
        let Entry::Occupied(mut count) = self.by_tenant.entry(tenant.clone()) else { return };
        self.total = self.total.saturating_sub(1);
        if *count.get() <= 1 {
            count.remove();
        } else {
            *count.get_mut() = count.get().saturating_sub(1);
        }
    }
}

/// A semaphore with a fixed number of places, shared fairly between tenants.
#[derive(Debug)]
pub(crate) struct FairSemaphore {
    permits: usize,
    taken: Mutex<TenantCounts>,
}

/// A place. It is free again when this is dropped.
#[derive(Debug)]
pub(crate) struct FairPermit {
    semaphore: Arc<FairSemaphore>,
    tenant: TenantId,
}

impl FairSemaphore {
    pub(crate) fn new(most: usize) -> Arc<Self> {
        Arc::new(Self { permits: most, taken: Mutex::default() })
    }

    fn taken(&self) -> MutexGuard<'_, TenantCounts> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a place for a tenant. `None` if it has no room.
    pub(crate) fn try_acquire(self: &Arc<Self>, tenant: &TenantId) -> Option<FairPermit> {
        let mut taken = self.taken();
        if !has_room(self.permits, taken.total(), taken.by_tenant(tenant)) {
            return None;
        }
        taken.add(tenant);
        Some(FairPermit { semaphore: Arc::clone(self), tenant: tenant.clone() })
    }
}

impl Drop for FairPermit {
    fn drop(&mut self) {
        self.semaphore.taken().remove(&self.tenant);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tenant(name: &str) -> TenantId {
        TenantId::parse(name).unwrap()
    }

    /// Takes all places that a tenant can get.
    fn fill(places: &Arc<FairSemaphore>, name: &str) -> Vec<FairPermit> {
        std::iter::from_fn(|| places.try_acquire(&tenant(name))).collect()
    }

    #[test]
    fn a_tenant_that_takes_all_it_can_leaves_room_for_others() {
        let places = FairSemaphore::new(100);
        let first = fill(&places, "a");
        assert_eq!(first.len(), 80, "four times what is then free");
        let second = fill(&places, "b");
        assert_eq!(second.len(), 16);
        assert_eq!(fill(&places, "c").len(), 4, "a tenant without a place gets one as long as any is free");
        assert!(places.try_acquire(&tenant("a")).is_none());
        drop(first);
        assert_eq!(fill(&places, "c").len(), 68, "a share grows with what is free");
    }

    #[test]
    fn no_count_is_left_of_released_permits() {
        let places = FairSemaphore::new(10);
        drop((fill(&places, "a"), fill(&places, "b")));
        let counts = |places: &FairSemaphore| {
            let taken = places.taken();
            (taken.total(), taken.by_tenant.len())
        };
        assert_eq!(counts(&places), (0, 0));
        let one = places.try_acquire(&tenant("a"));
        let other = places.try_acquire(&tenant("a"));
        drop(one);
        assert_eq!(counts(&places), (1, 1));
        drop(other);
        assert_eq!(counts(&places), (0, 0));
    }

    #[test]
    fn no_permit_is_free_once_all_are_taken() {
        assert!(has_room(1, 0, 0) && !has_room(1, 1, 0) && !has_room(0, 0, 0) && !has_room(1, 2, 0));
    }
}
